"""The quorum warnings of a manager that is about to leave."""

import pytest

from swarmlet.node.manager.quorum_warnings import manager_leave_warning
from tests.unit.control.fakes import FakeConsensus


def warning(members, lost="", *, has_leader=True):
    raft = FakeConsensus("a", members)
    raft.lost = dict.fromkeys(lost, 10.0)
    raft.elect("a" if has_leader else None)
    return manager_leave_warning(raft, str.upper)


@pytest.mark.parametrize(("members", "lost"), [("ab", ""), ("abc", ""), ("abcd", "d"), ("abcde", "e")])
def test_no_quorum_loss_is_predicted_if_the_other_managers_keep_a_majority(members, lost):
    said = warning(members, lost)

    assert '"swarmlet node demote a"' in said and "the swarm goes on" in said
    assert "inaccessible" not in said and "force-new-cluster" not in said


def test_a_manager_needed_for_the_quorum_is_advised_to_demote_the_lost_manager():
    said = warning("abc", "c")

    assert "cannot reach C" in said and "leaves 1 managers out of 3" in said and "inaccessible" in said
    assert '"swarmlet node demote c"' in said and "force-new-cluster" not in said


def test_without_a_leader_the_warning_advises_force_new_cluster_instead_of_demotion():
    said = warning("ab", "b", has_leader=False)

    assert "--force-new-cluster" in said and "demote b" not in said
