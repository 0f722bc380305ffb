"""The data plane's threads."""

import threading

from swarmlet.network import threads


def test_calls_do_not_block_each_other_and_idle_threads_exit(monkeypatch):
    monkeypatch.setattr(threads, "IDLE_SECONDS", 0.001)
    pool, together = threads.CachedThreadPool(), threading.Barrier(40)

    def meet():
        together.wait(20)
        return threading.current_thread()

    for future in [pool.submit(meet) for _ in range(40)]:
        future.result().join(20)
        assert not future.result().is_alive()
    assert isinstance(pool.submit(int, "x").exception(20), ValueError)
