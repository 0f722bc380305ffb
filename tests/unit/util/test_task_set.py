"""Cancellation and errors in `TaskSet`, `run_to_completion` and `first_of`."""

import asyncio
import gc
import threading

import pytest

from swarmlet.util.task_set import TaskSet, cancel, first_of, run_to_completion

TIMEOUT_SECONDS = 30.0


async def test_run_to_completion_delays_cancellation_until_the_awaitable_ends() -> None:
    begun, go_on, done = threading.Event(), threading.Event(), threading.Event()

    def work() -> None:
        begun.set()
        go_on.wait(TIMEOUT_SECONDS)
        done.set()

    working = asyncio.create_task(run_to_completion(asyncio.to_thread(work)))
    await asyncio.to_thread(begun.wait, TIMEOUT_SECONDS)
    for _ in range(2):
        working.cancel()
        ended, _ = await asyncio.wait({working}, timeout=0.05)
        assert not ended
    go_on.set()

    with pytest.raises(asyncio.CancelledError):
        await working
    assert done.is_set()


async def test_run_to_completion_returns_the_result_or_raises_the_error() -> None:
    def fails() -> None:
        raise OSError(28, "disk full")

    assert await run_to_completion(asyncio.to_thread(lambda: 7)) == 7
    with pytest.raises(OSError, match="disk full"):
        await run_to_completion(asyncio.to_thread(fails))


async def test_cancel_waits_for_tasks_and_suppresses_their_errors() -> None:
    ended: list[str] = []

    async def work(name: str) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            ended.append(name)
            raise ValueError(name)

    background = TaskSet()
    background.spawn(work("a"))
    single = asyncio.create_task(work("b"))
    await asyncio.sleep(0)
    await background.cancel()
    await cancel(single, None)

    assert ended == ["a", "b"]
    assert not background.tasks


async def test_first_of_cancels_the_other_coroutines_when_one_ends() -> None:
    cancelled = asyncio.Event()

    async def wait_for_ever() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    async def fail() -> None:
        raise OSError(28, "disk full")

    (ended,) = await first_of(wait_for_ever(), fail())

    assert isinstance(ended.exception(), OSError)
    assert cancelled.is_set()


@pytest.mark.integration
async def test_work_that_fails_after_its_caller_was_cancelled_logs_no_traceback() -> None:
    reported, may_fail = [], asyncio.Event()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context["message"]))

    async def work() -> None:
        await may_fail.wait()
        raise OSError("the container has ended")

    caller = asyncio.create_task(run_to_completion(work()))
    await asyncio.sleep(0)
    caller.cancel()
    await asyncio.sleep(0)
    may_fail.set()
    await asyncio.wait([caller])
    del caller
    await asyncio.sleep(0)
    gc.collect()

    assert not reported
