"""A new cluster is not advised while the managers that answer would be a majority."""

import pytest

from swarmlet.api import pb
from swarmlet.api.wire import ELECTION_TICKS_MAX, TICK_NS
from swarmlet.control.serving.quorum_errors import (
    QuorumLost,
    describe_offset,
    election_timeout_advice,
    no_leader,
)
from swarmlet.node.manager.membership import left_behind_warning
from swarmlet.node.manager.quorum_warnings import manager_leave_warning
from swarmlet.store.tables import Tables
from tests.unit.control.fakes import FakeConsensus


def alone(members, refusing, cause=pb.REFUSAL_CAUSE_EXPIRED):
    raft = FakeConsensus("a", members)
    raft.lost = dict.fromkeys(members[1:], 20.0)
    raft.elect(None)
    refusals = [pb.PeerRefusal(node_id=each, cause=cause, clock_seconds=100) for each in refusing]
    raft.conditions = lambda: pb.RaftConditions(refusals=refusals)
    return raft


@pytest.mark.parametrize(
    ("members", "refusing", "is_advised"),
    [("abc", "bc", False), ("abc", "b", False), ("abc", "", True), ("abcde", "b", True)],
)
def test_force_new_cluster_is_advised_only_if_no_majority_responds(members, refusing, is_advised):
    raft = alone(members, refusing)

    error = no_leader(raft, Tables(), is_uncertain=False)

    assert isinstance(error, QuorumLost)
    for said in (error.message, manager_leave_warning(raft, str), left_behind_warning(raft, "no answer")):
        assert ("--force-new-cluster" in said) == is_advised


@pytest.mark.parametrize(
    ("cause", "words"),
    [
        (pb.REFUSAL_CAUSE_EXPIRED, "b answers, but its certificate has expired"),
        (pb.REFUSAL_CAUSE_NOT_YET_VALID, "b answers, but its certificate is not valid yet"),
        (pb.REFUSAL_CAUSE_BY_PEER, "b answers, but refuses a"),
    ],
)
def test_the_error_names_the_cause_of_a_peers_refusal_and_the_local_time(cause, words):
    said = no_leader(alone("abc", "b", cause), Tables(), is_uncertain=False).message

    assert words in said and "the clock of a shows 1970-01-01 00:01 UTC" in said


@pytest.mark.parametrize(
    ("members", "lost", "remedy"),
    [
        ("ab", "b", "bring it back, or, if it is lost"),
        ("abc", "bc", "bring one of them back, or, if they are lost"),
        ("abcde", "bcde", "bring 2 of them back, or, if they are lost"),
        ("abc", "b", "the others are enough to elect a leader"),
    ],
)
def test_the_error_says_how_many_managers_must_return_and_where_to_force_a_new_cluster(members, lost, remedy):
    raft = alone(members, "")
    raft.lost = dict.fromkeys(lost, 20.0)

    said = no_leader(raft, Tables(), is_uncertain=False, is_told_elsewhere=True).message

    assert remedy in said
    assert ('--force-new-cluster" on manager a' in said) == remedy.startswith("bring")


@pytest.mark.parametrize(("seconds", "advice"), [(1, "5s"), (4, "8s")])
def test_a_longer_election_timeout_is_advised_up_to_the_maximum(seconds, advice):
    longest = ELECTION_TICKS_MAX * TICK_NS / 1e9

    assert election_timeout_advice(seconds).endswith(f'--election-timeout {advice}"')
    assert election_timeout_advice(longest - 1).endswith(f' {longest:g}s"')
    assert election_timeout_advice(longest) == ""


def test_a_clock_offset_is_rounded_to_the_nearest_minute():
    assert [describe_offset(each) for each in (299, -299)] == ["5 min ahead of", "5 min behind"]
