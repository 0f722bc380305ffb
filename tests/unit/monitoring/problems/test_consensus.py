"""Slow disks and repeated elections are problems that name the manager and what to change."""

from swarmlet.api import pb
from swarmlet.monitoring.problems.consensus import conditions_row, consensus_problems
from swarmlet.monitoring.view_model import NO_STANDING, ViewModel

NAMES = {"a": "manager1", "b": "manager2"}


def problems(timeout_seconds=1.0, **fields):
    conditions = pb.RaftConditions(configured_timeout_seconds=timeout_seconds, **fields)
    return list(consensus_problems(conditions_row(conditions), NAMES))


def test_two_slow_syncs_or_elections_are_no_problem():
    disk = pb.SlowDisk(node_id="a", slow_syncs=2, longest_seconds=3)

    assert not problems(slow_disks=[disk], silent_leader_ids=["a", "b"])


def test_a_disk_that_is_slow_repeatedly_or_hangs_is_named():
    slow, hanging = problems(
        slow_disks=[
            pb.SlowDisk(node_id="a", slow_syncs=3, longest_seconds=0.72),
            pb.SlowDisk(node_id="b", slow_syncs=1, longest_seconds=40),
            pb.SlowDisk(node_id="removed", slow_syncs=9, longest_seconds=2),
        ]
    )

    assert slow.title == "The disk of manager manager1 is slow"
    assert "3 syncs of its Raft log took over 0.5 s, the longest 0.7 s" in slow.reason
    assert "--state-dir" in slow.advice
    assert hanging.title == "The disk of manager manager2 is slow"


def test_repeated_elections_name_the_leaders_and_a_longer_timeout():
    (problem,) = problems(silent_leader_ids=["b", "a", "b"])

    assert "3 times: manager2 (2), manager1 (1)" in problem.reason
    assert '"swarmlet swarm update --election-timeout 5s"' in problem.advice


def test_no_timeout_is_advised_that_would_be_refused():
    (longer,) = problems(8.0, silent_leader_ids=["a"] * 3)
    (longest,) = problems(10.0, silent_leader_ids=["a"] * 3)

    assert "--election-timeout 10s" in longer.advice
    assert "--election-timeout" not in longest.advice


def test_repeated_elections_appear_in_the_swarms_problem_list():
    row = conditions_row(pb.RaftConditions(silent_leader_ids=["a"] * 3))
    view_model = ViewModel({**NO_STANDING, "leader": "a", **row})

    view_model.changes(0.0)

    assert [problem.id for problem in view_model.problems] == ["elections"]
