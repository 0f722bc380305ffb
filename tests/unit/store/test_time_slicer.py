"""Long computations leave the event loop to others in between."""

import asyncio
from functools import partial

import pytest

from swarmlet.store.time_slicer import SHARED_SECONDS, TimeSlicer


async def test_callbacks_run_in_order_and_yield_to_the_event_loop_between_slices(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = 0.0
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: now)
    done: list[int] = []

    def piece(number: int) -> int:
        nonlocal now
        now += 0.6 * SHARED_SECONDS
        done.append(number)
        return number

    slicer = TimeSlicer()
    requested = asyncio.gather(*(slicer.run(partial(piece, number)) for number in range(6)))
    done_by_turn = []
    while not requested.done():
        done_by_turn.append(len(done))
        await asyncio.sleep(0)

    assert await requested == done == list(range(6))
    assert sorted(set(done_by_turn)) == [0, 2, 4, 6]


async def test_callbacks_scheduled_by_a_callback_are_time_sliced_too(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = 0.0
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: now)
    done = 0

    def piece() -> None:
        nonlocal now, done
        now += SHARED_SECONDS
        done += 1

    def ask_for_more() -> None:
        for _ in range(4):
            slicer.soon(piece)

    slicer = TimeSlicer()
    slicer.soon(ask_for_more)
    done_by_turn = []
    while done < 4:
        await asyncio.sleep(0)
        done_by_turn.append(done)

    assert done_by_turn == [1, 2, 3, 4]


async def test_a_callbacks_exception_reaches_only_its_own_caller() -> None:
    slicer = TimeSlicer()

    def fail() -> int:
        raise ValueError("of this piece")

    results = await asyncio.gather(slicer.run(fail), slicer.run(lambda: 2), return_exceptions=True)

    assert [str(result) for result in results] == ["of this piece", "2"]


async def test_a_failing_callback_does_not_block_later_ones() -> None:
    slicer = TimeSlicer()

    def fail() -> None:
        raise ValueError("a defect")

    slicer.soon(fail)
    async with asyncio.timeout(10):
        assert await slicer.run(lambda: 2) == 2


async def test_the_callback_of_a_cancelled_caller_is_skipped() -> None:
    slicer = TimeSlicer()
    done: list[int] = []
    gone, there = (asyncio.create_task(slicer.run(partial(done.append, i))) for i in range(2))
    await asyncio.sleep(0)
    gone.cancel()
    await there

    assert done == [1]
