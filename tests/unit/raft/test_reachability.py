"""Whom a manager takes for unreachable, and since when."""

from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.raft.reachability import Reachability
from tests.unit.raft.managers import eventually, managers


def a_contact(*connected: str, leader: str | None = "b") -> Reachability:
    """At 0 s, with the peers connected."""
    contact = Reachability(silence_seconds=2.0)
    contact.leader_is(leader, 0.0)
    for peer in connected:
        contact.connected(peer, 0.0)
    return contact


def test_peers_that_are_connected_are_reachable() -> None:
    assert a_contact("b", "c").unreachable({"b", "c"}, 100.0) == {}


def test_a_peer_that_never_responded_is_unreachable_since_startup() -> None:
    assert a_contact("b").unreachable({"b", "c"}, 5.0) == {"c": 5.0}


def test_a_peer_is_unreachable_since_its_connection_broke() -> None:
    contact = a_contact("b", "c")

    contact.disconnected("c", 10.0)

    assert contact.unreachable({"b", "c"}, 12.0) == {"c": 2.0}


def test_a_peer_that_reconnects_is_reachable_again() -> None:
    contact = a_contact("b", "c")
    contact.disconnected("c", 10.0)

    contact.connected("c", 12.0)

    assert contact.unreachable({"b", "c"}, 100.0) == {}


def test_a_connected_but_silent_peer_is_reachable_while_there_is_a_leader() -> None:
    contact = a_contact("b", "c")

    contact.record_contact("b", 99.0)

    assert contact.unreachable({"b", "c"}, 100.0) == {}


def test_without_a_leader_a_connected_but_silent_peer_is_unreachable() -> None:
    contact = a_contact("b", "c")
    contact.leader_is(None, 10.0)

    contact.record_contact("c", 14.0)

    assert contact.unreachable({"b", "c"}, 11.0) == {}
    assert contact.unreachable({"b", "c"}, 15.0) == {"b": 5.0}


def test_a_late_disconnect_does_not_reset_the_unreachable_time() -> None:
    contact = a_contact("b", "c")
    contact.leader_is(None, 10.0)
    contact.record_contact("c", 29.0)

    contact.disconnected("b", 23.0)

    assert contact.unreachable({"b", "c"}, 30.0) == {"b": 20.0}


@pytest.mark.integration
async def test_every_manager_sees_which_peers_stop_and_restart(tmp_path: Path) -> None:
    async with managers(tmp_path, "a", "b", "c") as group:
        leader = await group.leader()
        first, last = (m for m in group.running.values() if m is not leader)
        await eventually(lambda: not any(m.node.unreachable() for m in group.running.values()))

        await group.stop(leader.name)
        await eventually(lambda: all(set(m.node.unreachable()) == {leader.name} for m in (first, last)))
        await group.stop(first.name)
        await eventually(lambda: set(last.node.unreachable()) == {leader.name, first.name})
        await group.start(leader.name)

        await eventually(lambda: set(last.node.unreachable()) == {first.name})


def test_a_leader_that_other_peers_still_follow_is_reported_until_they_lose_it() -> None:
    contact = a_contact("c", "d")
    contact.leader_is(None, 10.0)

    contact.record_leader_of("c", "b", 10.2)
    assert contact.leader_of_others(10.3) == ("", []), "it may only not have noticed the loss yet"

    contact.record_leader_of("c", "b", 12.0)
    contact.record_leader_of("d", "", 12.0)
    assert contact.leader_of_others(12.5) == ("b", ["c"])
    assert contact.leader_of_others(15.0) == ("", [])

    contact.record_leader_of("c", "", 13.0)
    assert contact.leader_of_others(13.0) == ("", [])


def leaderless_since(seconds: float) -> Reachability:
    """With 3 s of silence allowed."""
    contact = a_contact("b", "c")
    contact.silence_seconds = 3.0
    contact.leader_is(None, seconds)
    return contact


@pytest.mark.parametrize(
    ("named_at", "now", "leader"),
    [(11.5, 12.0, ""), (11.625, 12.0, "b"), (20.0, 22.875, "b"), (20.0, 23.0, "")],
)
def test_a_peers_report_of_a_leader_is_ignored_if_too_early_or_too_old(named_at, now, leader):
    contact = leaderless_since(10.0)

    contact.record_leader_of("c", "b", named_at)

    assert contact.leader_of_others(now)[0] == leader


def test_the_leader_that_was_named_last_is_reported_with_its_followers_only():
    contact = leaderless_since(10.0)
    named = [("n7", "n8"), ("n6", "n1"), ("n5", "n3"), ("n2", "n3"), ("n3", "n3"), ("n9", "")]

    for number, (peer, leader) in enumerate(named):
        contact.record_leader_of(peer, pb.RaftMember(node_id=leader).node_id, 20.0 + number / 8)

    assert contact.leader_of_others(21.0) == ("n3", ["n2", "n5"])


def test_the_leaderless_time_runs_from_the_loss_of_a_leader_until_the_next_leader():
    contact = leaderless_since(10.0)
    contact.leader_is(None, 20.0)
    contact.record_leader_of("c", "b", 24.0)
    assert contact.leaderless_seconds(25.0) == 15.0

    contact.leader_is("b", 25.0)

    assert (contact.leaderless_seconds(26.0), contact.leader_of_others(26.0)) == (0.0, ("", []))


@pytest.mark.parametrize(("now", "expected"), [(4.0, {}), (4.125, {"b": 3.125})])
def test_a_peer_may_be_silent_for_exactly_the_allowed_time(now, expected):
    assert leaderless_since(1.0).unreachable({"b"}, now) == expected


@pytest.mark.parametrize(
    ("heard_at", "now", "expected"),
    [
        (1.5, 2.875, {}),
        (1.5, 3.0, {"c": 2.0}),
        (1.5, 3.5, {"c": 2.5}),
        (1.0, 1.5, {"c": 0.5}),
        (0.5, 1.5, {"c": 0.5}),
        (0.5, 0.75, {"c": 0.0}),
    ],
)
def test_a_peer_that_is_heard_after_its_connection_broke_gets_time_to_reconnect(heard_at, now, expected):
    contact = a_contact("c")
    contact.disconnected("c", 1.0)

    contact.record_contact("c", heard_at)

    assert contact.unreachable({"c"}, now) == expected


def test_unreachable_time_counts_only_from_the_first_round_on():
    contact = Reachability(silence_seconds=2.0)
    assert contact.unreachable({"b"}, 5.0) == {"b": 0.0}

    contact.leader_is("c", 6.0)
    contact.leader_is("c", 7.0)

    assert contact.unreachable({"b"}, 9.0) == {"b": 3.0}
