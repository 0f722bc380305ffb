"""How a leader adds and removes managers, when it refuses to, and how long it tries."""

import pytest

from swarmlet.api.errors import FailedPrecondition, NotLeader, Unavailable, UnknownOutcome
from swarmlet.raft.membership import fault_tolerance_warning, keeps_majority
from tests.unit.raft.driven_node import confirms, confirms_no_entry, leading, member, started


@pytest.fixture
def leader():
    with leading() as n2:
        yield n2


@pytest.mark.parametrize(
    ("remaining", "needed"), [("a", 1), ("ab", 2), ("abc", 2), ("abcd", 3), ("abcdefg", 4)]
)
def test_a_removal_needs_a_reachable_majority_of_the_remaining_managers(remaining, needed):
    for count in range(len(remaining) + 1):
        reached = frozenset(remaining[:count] + "xy")

        assert keeps_majority(frozenset(remaining), reached) == (count >= needed)


@pytest.mark.parametrize(
    ("managers", "warning"),
    [
        (1, "only one manager is left"),
        (2, "only two managers are left"),
        (3, ""),
        (4, "4 managers are left, which tolerate the failure of 1, as 3 would"),
        (5, ""),
        (6, "6 managers are left, which tolerate the failure of 2, as 5 would"),
        (10, "10 managers are left, which tolerate the failure of 4, as 9 would"),
    ],
)
def test_a_single_manager_or_an_even_number_of_managers_gets_a_warning(managers, warning):
    assert fault_tolerance_warning(managers).partition(":")[0] == warning


def test_a_new_manager_becomes_a_voter_as_soon_as_it_has_caught_up(leader):
    leader.answers["n4"] = confirms_no_entry
    adding = leader.call(leader.node.add_member(member("n4")))
    leader.node.on_connected("n4")
    leader.wait(0.125)
    assert "n4" not in leader.core.members

    leader.answers["n4"] = confirms
    leader.wait(0.1875)

    assert adding.result() is None
    assert leader.node.members[-1] == member("n4")
    assert leader.core.match_index == {"n1": 6, "n3": 6, "n4": 6}


def test_a_demoted_manager_that_has_moved_is_promoted_at_its_new_address(leader):
    leader.call(leader.node.remove_member("n3")).result()
    leader.hear("n3", sender_address="n3", request_vote={"pre_vote": True})
    assert leader.take("removed", "n3")

    leader.call(leader.node.add_member(member("n3", "moved")))

    assert leader.peer_changes[-1]["n3"] == "moved"


@pytest.mark.parametrize(
    ("connects", "seconds", "reason"),
    [(False, 10, "cannot reach the new manager at there"), (True, 45, "brought up to date within 45 s")],
)
def test_a_new_manager_is_abandoned_sooner_if_it_was_never_reached(leader, connects, seconds, reason):
    adding = leader.call(leader.node.add_member(member("n4", "there")))
    if connects:
        leader.node.on_connected("n4")
    leader.wait(1.0)
    leader.node.on_disconnected("n4")

    leader.wait(seconds - 1.125)
    assert not adding.done()
    leader.wait(0.25)

    with pytest.raises(Unavailable, match=reason):
        adding.result()
    assert [peers.get("n4") for peers in leader.peer_changes] == [None, "there", None]


def test_adding_a_member_fails_when_the_leadership_is_lost(leader):
    adding = leader.call(leader.node.add_member(member("n4")))

    leader.hear_leader("n1", term=3)
    leader.wait(0.0625)

    assert isinstance(adding.exception(), NotLeader)


@pytest.mark.parametrize(("address", "entries"), [("n1", 5), ("elsewhere", 6), ("there", 6)])
def test_a_member_gets_a_new_address_also_while_another_one_is_down(leader, address, entries):
    del leader.answers["n3"]
    leader.wait(2.0)

    assert leader.call(leader.node.add_member(member("n1", address))).result() is None

    assert (leader.core.members["n1"], leader.node.log_entries) == (address, entries)


@pytest.mark.parametrize(("gone", "left"), [("n1", "n3"), ("n3", "n1")])
def test_removing_an_unresponsive_manager_is_idempotent_and_drops_its_peer(leader, gone, left):
    del leader.answers[gone]
    leader.wait(2.0)

    for _ in range(2):
        assert leader.call(leader.node.remove_member(gone)).result() is None

    assert leader.peer_changes[-1] == {left: left}
    assert leader.core.match_index == {left: 6}


@pytest.mark.parametrize(("name", "reason"), [("n2", "cannot remove itself"), ("n1", "loss of quorum")])
def test_the_leader_and_a_manager_that_the_majority_needs_are_not_removed(leader, name, reason):
    del leader.answers["n3"]
    leader.wait(2.0)

    with pytest.raises(FailedPrecondition, match=reason):
        leader.call(leader.node.remove_member(name)).result()
    assert len(leader.node.members) == 3


def test_a_follower_refuses_even_no_op_membership_changes():
    with started() as n2:
        for call in (n2.node.add_member(member("n1")), n2.node.remove_member("n9")):
            assert isinstance(n2.call(call).exception(), NotLeader)


def test_a_membership_change_waits_until_the_pending_one_is_committed(leader):
    leader.answers = {"n1": confirms_no_entry}
    first = leader.call(leader.node.add_member(member("n3", "there")))
    second = leader.call(leader.node.remove_member("n3"))
    leader.wait(10.125)
    assert isinstance(first.exception(), UnknownOutcome)
    assert not second.done()

    leader.answers = {"n1": confirms}
    leader.wait(0.1875)

    assert second.result() is None
    assert leader.node.members == [member("n1"), member("n2")]
