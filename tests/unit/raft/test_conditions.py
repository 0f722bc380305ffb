"""Tracking recent link stalls, slow disk syncs and lost leaders."""

from itertools import accumulate

import pytest

from swarmlet.api import pb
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


def record_gaps(conditions, peer, gaps, terms=(1000, 1000, 1000, 1000, 1000)):
    """Records messages from 0 s on, and asks after each, as a manager does. Returns the last answer."""
    for now, term in zip(accumulate([0.0, *gaps]), terms, strict=False):
        conditions.record_message(peer, pb.RaftMessage(term=term).term, now, HEARTBEAT_SECONDS)
        seconds = conditions.stall_seconds(now)
    return seconds


@pytest.mark.parametrize(
    ("gaps", "expected"), [([1.25] * 3, 0.0), ([1.375] * 3, 0.875), ([2.5, 9.5, 4.5, 3.5], 4.0)]
)
def test_a_stall_is_a_heartbeat_gap_of_more_than_two_and_a_half_intervals(gaps, expected):
    assert record_gaps(Conditions(), "peer", gaps) == expected


@pytest.mark.parametrize("terms", [(1, 2, 3, 4), (4, 3, 2, 1)])
def test_a_heartbeat_gap_between_terms_is_not_a_stall(terms):
    assert record_gaps(Conditions(), "peer", [2.0] * 3, terms) == 0.0


def test_the_reported_stall_is_that_of_the_worst_link():
    conditions = Conditions()
    record_gaps(conditions, "worse", [3.5] * 3)

    assert record_gaps(conditions, "better", [2.5] * 3) == 3.0
    assert conditions.report(11.0).stall_seconds == 3.0


def test_stalls_expire_after_a_minute_and_are_recomputed_once_a_second():
    conditions = Conditions()
    record_gaps(conditions, "peer", [2.0] * 3)

    assert [conditions.stall_seconds(now) for now in (62.0, 62.875, 63.0)] == [1.5, 1.5, 0.0]


def test_the_reported_sync_time_is_the_longest_of_the_last_fifteen_seconds():
    conditions = Conditions()
    conditions.record_sync("n1", 1, 3.0, 100.0)
    conditions.record_sync("n1", 2, 2.0, 101.0)

    seconds = [conditions.sync_seconds("n1", now) for now in (101.0, 115.0, 115.5, 116.5)]

    assert seconds == [3.0, 3.0, 2.0, 0.0]
    assert conditions.sync_seconds("n2", 101.0) == 0.0


def test_each_sync_of_half_a_second_or_more_is_reported_once():
    conditions = Conditions()
    conditions.record_sync("fast", 1, 0.49, 1.0)
    notices = [(1001, 0.5), (1002, 1.0), (1002, 2.0), (1, 0.75), (2, 0.75), (3, 0.49)]

    for now, (number, seconds) in enumerate(notices, 1):
        conditions.record_sync("slow", pb.SyncNotice(number=number).number, seconds, now)

    expected = pb.SlowDisk(node_id="slow", slow_syncs=4, longest_seconds=2.0, seconds_ago=15.0)
    assert list(conditions.report(20.0).slow_disks) == [expected]


@pytest.mark.parametrize(("now", "count"), [(1599.0, 256), (1600.0, 256), (1600.5, 0)])
def test_the_last_256_slow_syncs_and_elections_are_reported_for_ten_minutes(now, count):
    conditions = Conditions()
    for number in range(300):
        conditions.record_sync("n1", number, 1.0, 1000.0)
        conditions.record_lost_leader("n1", 1000.0)

    report = conditions.report(now)

    assert sum(disk.slow_syncs for disk in report.slow_disks) == count
    assert report.silent_leader_ids == ["n1"] * count
