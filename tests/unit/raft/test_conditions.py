"""What a manager concludes about a link from the gaps between a peer's messages."""

import pytest

from swarmlet.raft.conditions import Conditions

HEARTBEAT_SECONDS = 0.5


@pytest.mark.parametrize(
    ("stalls", "expected"),
    [([4.0], 0.0), ([4.0, 3.0], 0.0), ([4.0, 3.0, 2.0], 3.0)],
    ids=["one", "two", "three"],
)
def test_a_link_counts_as_stalling_only_from_its_third_stall_on(stalls, expected):
    conditions = Conditions()
    now = 100.0
    conditions.record_message("peer", 1, now, HEARTBEAT_SECONDS)

    for seconds in stalls:
        now += HEARTBEAT_SECONDS + seconds
        conditions.record_message("peer", 1, now, HEARTBEAT_SECONDS)

    assert conditions.stall_seconds(now) == expected
