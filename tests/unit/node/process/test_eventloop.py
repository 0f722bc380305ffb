"""What is tuned around the daemon's event loop."""

import asyncio
import gc
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from swarmlet.node.process import eventloop
from swarmlet.node.process.eventloop import short_collections

pytestmark = pytest.mark.integration


class Knot:
    """Refers to itself, so only the garbage collector finds it."""

    def __init__(self) -> None:
        self.own = self


def test_survivors_of_a_garbage_collection_stay_frozen_until_the_thaw_interval_has_passed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = 0.0
    monkeypatch.setattr(eventloop, "monotonic", lambda: now)
    monkeypatch.setattr(eventloop, "_THAW_GROWTH", 0.0)
    with short_collections():
        knot = Knot()
        found = weakref.ref(knot)
        knot.many = [[] for _ in range(50_000)]
        gc.collect(1)
        del knot

        gc.collect()
        assert found() is not None

        now = eventloop._THAW_SECONDS
        gc.collect(1)
        gc.collect(1)
        assert found() is not None
        gc.collect()
        assert found() is None

    assert gc.get_freeze_count() == 0


@pytest.mark.parametrize("generation", [1, 2])
def test_a_daemon_with_few_objects_also_collects_survivors_of_an_earlier_collection(
    monkeypatch, generation
) -> None:
    monkeypatch.setattr(eventloop, "_COLLECT_SECONDS", 0.001)
    monkeypatch.setattr(eventloop, "tune_allocator", lambda: None)
    monkeypatch.setattr(eventloop, "_SWITCH_SECONDS", sys.getswitchinterval())

    async def main() -> None:
        knot, collected = Knot(), asyncio.Event()
        weakref.finalize(knot, collected.set)
        gc.collect(generation)
        del knot
        await asyncio.wait_for(collected.wait(), 10)

    eventloop.run(main())


def test_counting_the_survivors_does_not_disturb_a_thread_that_builds_a_tuple() -> None:
    """Python raises SystemError if it has to resize a tuple to which another thread has a reference."""
    began, may_end = threading.Event(), threading.Event()

    def items():
        began.set()
        may_end.wait()
        yield 1

    with short_collections(), ThreadPoolExecutor(1) as pool:
        building = pool.submit(tuple, items())
        began.wait()

        def switch_threads(_frame, event, function) -> None:
            if event == "c_return" and function is gc.get_objects:
                may_end.set()
                wait([building])

        sys.setprofile(switch_threads)
        try:
            gc.collect(1)
        finally:
            sys.setprofile(None)
            may_end.set()

        assert building.result() == (1,)
