"""The thread for blocking calls: in order, with their errors, and finished before it stops."""

import asyncio
import sys
import threading

import pytest

from swarmlet.raft.worker import Worker


async def test_calls_run_one_after_the_other_in_a_thread_of_their_own() -> None:
    worker = Worker("test")
    done: list[int] = []

    await asyncio.gather(*(worker.run(lambda n=n: done.append(n)) for n in range(20)))  # type: ignore[misc]

    assert done == list(range(20))
    assert await worker.run(threading.get_ident) != threading.get_ident()
    await worker.stop()


async def test_a_calls_exception_reaches_the_caller_and_the_next_call_runs() -> None:
    worker = Worker("test")

    def fail() -> None:
        raise OSError("no space left")

    with pytest.raises(OSError, match="no space left"):
        await worker.run(fail)

    assert await worker.run(lambda: 1) == 1
    await worker.stop()


async def test_stop_waits_for_a_call_whose_caller_was_cancelled() -> None:
    worker = Worker("test")
    go_on, done = threading.Event(), threading.Event()

    def call() -> None:
        go_on.wait(10)
        done.set()

    waiting = asyncio.ensure_future(worker.run(call))
    await asyncio.sleep(0)
    waiting.cancel()
    await asyncio.gather(waiting, return_exceptions=True)
    stopping = asyncio.ensure_future(worker.stop())
    go_on.set()
    await stopping

    assert done.is_set()


async def test_begin_passes_the_calls_error_or_none_to_its_callback() -> None:
    worker = Worker("test")
    errors: list[BaseException | None] = []

    worker.begin(lambda: 1, errors.append)
    worker.begin(sys.exit, errors.append)
    await worker.stop()

    assert [type(error) for error in errors] == [type(None), SystemExit]


async def test_the_worker_is_a_daemon_thread() -> None:
    worker = Worker("test")

    thread = await worker.run(threading.current_thread)
    await worker.stop()

    assert thread.daemon


def test_calls_are_finished_although_their_loop_has_closed() -> None:
    closed, done = threading.Event(), threading.Event()

    async def begin() -> Worker:
        worker = Worker("test")
        for call in (closed.wait, done.set):
            worker.begin(call, lambda _: None)
        return worker

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        worker = runner.run(begin())
    closed.set()
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(worker.stop())

    assert done.is_set()
