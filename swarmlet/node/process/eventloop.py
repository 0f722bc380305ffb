"""The daemon's event loop and what is tuned around it for many small calls.

Used by `daemon.run` alone: simulations and the command line have loops of their own.
"""

import asyncio
import gc
import sys
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from time import monotonic

import uvloop

from swarmlet.node.process.memory import tune_allocator

_SWITCH_SECONDS = 0.001
_THRESHOLDS = (5000, 1, 3)
"""GC thresholds: most of a transaction's objects die before a collection, and survivors get frozen."""
_COLLECT_SECONDS = 30.0
_SURVIVORS_MAX = 20_000
"""More survivors than this are frozen; examining this many takes about 10 ms. A small swarm has fewer."""
_THAW_SECONDS = 6 * 3600.0
_THAW_GROWTH = 1.5


def run(main: Coroutine[object, object, None]) -> None:
    """Runs `main` as `asyncio.run` does, on uvloop and with the daemon's interpreter settings."""
    # gRPC's and the journal's threads have a little to do at every write, and wait that long for the
    # interpreter's lock when the loop is busy.
    sys.setswitchinterval(_SWITCH_SECONDS)
    tune_allocator()
    with short_collections(), asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.get_loop().call_soon(_collect_periodically)
        runner.run(main)


def _collect_periodically() -> None:
    """Runs the garbage collector, and schedules its next run.

    Python collects by the number of objects, but a few in a cycle can hold megabytes, or a connection.
    """
    gc.collect()
    asyncio.get_running_loop().call_later(_COLLECT_SECONDS, _collect_periodically)


def _count_survivors() -> int:
    """Returns the number of objects in the garbage collector's oldest generation."""
    # Within one call, so that no other thread runs while the list exists. A thread that is building a tuple
    # gets a SystemError if the list refers to that.
    return sum(map(len, map(gc.get_objects, [2])))


@contextmanager
def short_collections() -> Iterator[None]:
    """Runs the garbage collector over long-lived objects only every few hours.

    A full collection takes 50 ms for 100,000 objects, during which no heartbeat is sent or read,
    and a cluster's state is several hundred thousand permanent objects. Garbage cycles among them
    are collected when the number of objects has grown by half since the last full collection.
    """
    thaw_at = monotonic() + _THAW_SECONDS
    # Imports leave half a MiB of garbage, such as classes that decorators have replaced. The rest stays.
    gc.collect()
    gc.freeze()
    frozen_count = gc.get_freeze_count()
    enough = 1
    """The lowest generation whose collection was thorough enough to freeze the objects that survived it."""

    def freeze_survivors(phase: str, info: dict[str, int]) -> None:
        nonlocal thaw_at, frozen_count, enough
        if phase != "stop" or info["generation"] < enough:
            return
        if monotonic() >= thaw_at:
            thaw_at = monotonic() + _THAW_SECONDS
            if gc.get_freeze_count() > _THAW_GROWTH * frozen_count:
                frozen_count, enough = 0, 2
                gc.unfreeze()
                return
        if _count_survivors() > _SURVIVORS_MAX:
            gc.freeze()
            frozen_count, enough = frozen_count or gc.get_freeze_count(), 1

    thresholds = gc.get_threshold()
    gc.callbacks.append(freeze_survivors)
    gc.set_threshold(*_THRESHOLDS)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(freeze_survivors)
        gc.unfreeze()
