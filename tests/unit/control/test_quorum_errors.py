"""A new cluster is not advised while the managers that answer would be a majority."""

import pytest

from swarmlet.api import pb
from swarmlet.control.quorum_errors import QuorumLost, no_leader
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
def test_forcing_is_advised_only_if_too_few_answer(members, refusing, is_advised):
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
def test_the_error_has_the_cause_and_the_clock(cause, words):
    said = no_leader(alone("abc", "b", cause), Tables(), is_uncertain=False).message

    assert words in said and "the clock of a shows 1970-01-01 00:01 UTC" in said
