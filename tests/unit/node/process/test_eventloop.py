"""What is tuned around the daemon's event loop."""

from __future__ import annotations

import asyncio
import gc
import sys
import weakref

import pytest

from swarmlet.node.process import eventloop
from swarmlet.node.process.eventloop import short_collections


class Knot:
    """Refers to itself, so only the garbage collector finds it."""

    def __init__(self) -> None:
        self.own = self


def test_what_has_survived_a_collection_is_not_looked_at_again_until_its_time(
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
def test_a_daemon_with_few_objects_collects_what_has_survived_a_collection(monkeypatch, generation) -> None:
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
