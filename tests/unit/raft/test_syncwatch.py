"""Periodic reports of how long the running disk sync has taken."""

import pytest

from swarmlet.raft.syncwatch import SyncWatch
from tests.unit.raft.driven_node import stepped_loop


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        (["sync_begins", 1.75], []),
        (["sync_begins", 6.0], [(1, 2.5), (1, 5.0)]),
        (["sync_begins", 2.0, "sync_ends", 9.0], []),
        (["sync_begins", 3.0, "stop", 9.0], [(1, 2.5)]),
        (["sync_begins", 1.0, "sync_ends", 1.0, "sync_begins", 5.0], [(2, 2.5), (2, 5.0)]),
        (["sync_begins", "sync_ends", 9.0, "sync_begins", 2.5], [(2, 2.5)]),
        (["stop", 9.0], []),
    ],
)
def test_a_running_sync_is_reported_periodically_from_its_start(steps, expected):
    ticks = []
    with stepped_loop() as loop:
        watch = loop.build(lambda: SyncWatch(2.5, clock=loop.time, tick=lambda *tick: ticks.append(tick)))

        for step in steps:
            if isinstance(step, str):
                getattr(watch, step)()
            else:
                loop.wait(step)

    assert ticks == expected
