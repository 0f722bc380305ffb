"""Detecting a lost leader: early if it closes the connection, otherwise after the election timeout."""

from collections.abc import Iterator

import pytest

from swarmlet.api import pb
from swarmlet.raft.state import LEADER
from tests.sim.harness.raft.scripted import Group, scripted


@pytest.fixture
def group() -> Iterator[Group]:
    with scripted("abc") as group:
        group.elect("a", "bc")
        group.talk("abc")
        group.lose()
        yield group


def let_pass(group: Group, seconds: float, names: str) -> None:
    """Time, in which only these managers hear each other."""
    end = group.now + seconds
    while group.now < end:
        group.talk(names, rounds=1)


def test_followers_elect_a_new_leader_before_the_timeout_when_the_leader_crashes(group: Group) -> None:
    group.crash("a")

    let_pass(group, group.settings.election_seconds_min - group.settings.heartbeat_seconds, "bc")

    assert LEADER in (group.core("b").state, group.core("c").state)


def test_a_leader_that_disconnects_from_one_follower_keeps_the_lead(group: Group) -> None:
    term = group.core("a").term
    group.core("b").peer_disconnected("a")

    let_pass(group, 3 * group.settings.election_seconds_max, "ac")
    for _ in range(20):
        group.talk("bc", rounds=1)
        group.talk("ac", rounds=1)

    assert group.core("a").state == LEADER
    assert {group.core(name).term for name in "abc"} == {term}


def test_a_leader_that_reconnects_soon_keeps_the_lead(group: Group) -> None:
    term = group.core("a").term
    for name in "bc":
        group.core(name).peer_disconnected("a")

    let_pass(group, 3 * group.settings.election_seconds_max, "abc")

    assert group.core("a").state == LEADER
    assert group.core("a").term == term


def test_missed_heartbeats_start_no_election_before_the_full_timeout(group: Group) -> None:
    term = group.core("a").term

    let_pass(group, group.settings.election_seconds_min - 0.15, "bc")

    assert group.core("b").term == group.core("c").term == term


def test_a_manager_learns_of_its_removal_through_reported_manager_addresses() -> None:
    with scripted("abc", members="ab") as group:
        group.elect("a", "b")
        group.talk("ab")
        group.change("a", pb.MembershipChange.REMOVE, "b")
        group.core("a").add_learner(pb.RaftMember(node_id="c", address="c"))
        group.talk("ac")
        group.change("a", pb.MembershipChange.ADD, "c")
        group.talk("ac")
        assert group.core("a").transfer_leadership("c")
        group.talk("ac")
        group.change("c", pb.MembershipChange.REMOVE, "a")
        group.talk("ac")
        group.crash("a")
        let_pass(group, 2 * group.settings.election_seconds_max, "bc")
        assert not group.core("b").was_removed

        group.core("b").reported_managers = [pb.ManagerAddress(node_id="c", address="c")]
        let_pass(group, 2 * group.settings.election_seconds_max, "bc")

        assert group.core("b").was_removed


def test_a_reported_address_does_not_replace_that_of_a_member(group: Group) -> None:
    group.core("b").reported_managers = [pb.ManagerAddress(node_id="c", address="outdated")]

    let_pass(group, 2 * group.settings.election_seconds_max, "b")

    assert group.core("b").peers == {"a": "a", "c": "c"}
