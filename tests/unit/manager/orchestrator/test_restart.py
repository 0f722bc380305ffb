"""Restarts of ended tasks in a cluster: conditions, delays and attempts."""

from datetime import timedelta

import pytest

from swarmlet.api import pb
from tests.builders import NOW, a_node, a_service
from tests.unit.manager.harness import Cluster

SECOND = 1_000_000_000


def a_policy(**fields: object) -> pb.TaskSpec:
    return pb.TaskSpec(restart_policy=pb.RestartPolicy(**fields))  # type: ignore[arg-type]


def test_a_failed_task_is_replaced_in_its_slot_after_the_delay() -> None:
    with Cluster(a_node(), a_service("web", replicas=2)) as cluster:
        cluster.run(1)
        victim = cluster.running()[0]

        cluster.report(victim, pb.TASK_STATE_FAILED)
        cluster.run(4.5)
        assert len(cluster.running()) == 1
        cluster.run(1)

        assert [t.slot for t in cluster.running()] == [1, 2]
        assert victim.id not in [t.id for t in cluster.running()]


def test_the_replacement_is_prepared_during_the_restart_delay() -> None:
    with Cluster(a_node(), a_service("web")) as cluster:
        cluster.run(1)

        cluster.report(cluster.running()[0], pb.TASK_STATE_FAILED)
        cluster.run(2)

        (follower,) = cluster.wanted()
        assert follower.desired_state == pb.TASK_STATE_READY
        assert follower.status.state == pb.TASK_STATE_READY


def test_without_a_delay_the_replacement_runs_at_once() -> None:
    template = a_policy(delay_ns=0)
    with Cluster(a_node(), a_service("web", task_template=template)) as cluster:
        cluster.run(1)

        cluster.report(cluster.running()[0], pb.TASK_STATE_FAILED)
        cluster.settle()

        (follower,) = cluster.wanted()
        assert follower.desired_state == pb.TASK_STATE_RUNNING


@pytest.mark.parametrize(
    ("condition", "end", "is_followed"),
    [
        (pb.RESTART_CONDITION_ANY, pb.TASK_STATE_COMPLETE, True),
        (pb.RESTART_CONDITION_ANY, pb.TASK_STATE_FAILED, True),
        (pb.RESTART_CONDITION_ON_FAILURE, pb.TASK_STATE_COMPLETE, False),
        (pb.RESTART_CONDITION_ON_FAILURE, pb.TASK_STATE_FAILED, True),
        (pb.RESTART_CONDITION_ON_FAILURE, pb.TASK_STATE_REJECTED, True),
        (pb.RESTART_CONDITION_NONE, pb.TASK_STATE_COMPLETE, False),
        (pb.RESTART_CONDITION_NONE, pb.TASK_STATE_FAILED, False),
    ],
)
def test_the_restart_condition_decides_whether_a_task_is_replaced(
    condition: pb.RestartCondition.ValueType, end: pb.TaskState.ValueType, is_followed: bool
) -> None:
    with Cluster(a_node(), a_service("web", task_template=a_policy(condition=condition))) as cluster:
        cluster.run(1)

        cluster.report(cluster.running()[0], end)
        cluster.run(10)

        assert len(cluster.running()) == (1 if is_followed else 0)
        assert {t.slot for t in cluster.tasks()} == {1}


def test_a_new_leader_does_not_restart_an_abandoned_slot() -> None:
    template = a_policy(condition=pb.RESTART_CONDITION_NONE)
    with Cluster(a_node(), a_service("web", replicas=2, task_template=template)) as cluster:
        cluster.run(1)
        cluster.report(cluster.running()[0], pb.TASK_STATE_FAILED)
        cluster.run(1)

        cluster.change_leader()
        cluster.run(60)

        assert len(cluster.tasks()) == 2
        assert len(cluster.running()) == 1


def test_restarts_stop_after_max_attempts() -> None:
    template = a_policy(max_attempts=3, delay_ns=SECOND)
    service = a_service("web", task_template=template)
    service.spec.task_template.container_spec.image = "crash"
    with Cluster(a_node(), service) as cluster:
        cluster.run(60)

        assert len(cluster.tasks()) == 4
        assert cluster.wanted() == []


def test_the_count_of_attempts_survives_leader_changes() -> None:
    template = a_policy(max_attempts=3, delay_ns=SECOND)
    service = a_service("web", task_template=template)
    service.spec.task_template.container_spec.image = "crash"
    with Cluster(a_node(), service) as cluster:
        for _ in range(20):
            cluster.change_leader()
            cluster.run(1)

        assert len(cluster.tasks()) == 4


def test_attempts_outside_the_window_do_not_count() -> None:
    template = a_policy(max_attempts=2, delay_ns=SECOND, window_ns=30 * SECOND)
    service = a_service("web", task_template=template)
    service.spec.task_template.container_spec.image = "flaky"
    with Cluster(a_node(), service) as cluster:
        cluster.run(200)

        assert len(cluster.running()) == 1


def test_attempts_within_the_window_count() -> None:
    template = a_policy(max_attempts=2, delay_ns=SECOND, window_ns=300 * SECOND)
    service = a_service("web", task_template=template)
    service.spec.task_template.container_spec.image = "flaky"
    with Cluster(a_node(), service) as cluster:
        cluster.run(200)

        assert cluster.wanted() == []
        assert len(cluster.tasks()) == 3


def test_attempts_are_remembered_however_often_the_tasks_nodes_are_drained() -> None:
    template = a_policy(max_attempts=1, delay_ns=0)
    with Cluster(a_node("a"), a_node("b"), a_service("web", task_template=template)) as cluster:
        cluster.run(1)
        cluster.report(cluster.running()[0], pb.TASK_STATE_FAILED)
        for _ in range(8):
            cluster.run(5)
            node = cluster.view.nodes.get(cluster.running()[0].node_id)
            cluster.set_node(node, availability=pb.NODE_AVAILABILITY_DRAIN)
            cluster.run(5)
            cluster.set_node(node, availability=pb.NODE_AVAILABILITY_ACTIVE)

        cluster.report(cluster.running()[0], pb.TASK_STATE_FAILED)
        cluster.run(5)

        assert cluster.wanted() == []


def test_a_new_revision_has_attempts_of_its_own() -> None:
    template = a_policy(max_attempts=1, delay_ns=0)
    service = a_service("web", task_template=template)
    service.spec.task_template.container_spec.image = "crash"
    with Cluster(a_node(), service) as cluster:
        cluster.run(10)
        assert cluster.wanted() == []

        cluster.update_service(image="image:2")
        cluster.run(10)

        assert cluster.images() == ["image:2"]


def test_a_task_that_fails_during_preparation_does_not_restart_in_a_tight_loop() -> None:
    service = a_service("web")
    service.spec.task_template.container_spec.image = "missing"
    with Cluster(a_node(), service) as cluster:
        made: set[str] = set()
        cluster.checks.append(lambda c: made.update(t.id for t in c.view.tasks))

        cluster.run(60)

        # One every five seconds of delay.
        assert 10 <= len(made) <= 14


def test_the_restart_delay_survives_a_leader_change() -> None:
    with Cluster(a_node(), a_service("web")) as cluster:
        cluster.run(1)
        cluster.report(cluster.running()[0], pb.TASK_STATE_FAILED)
        cluster.run(3)

        cluster.change_leader()
        cluster.run(1)
        assert cluster.running() == []
        cluster.run(1.5)

        assert len(cluster.running()) == 1


def test_a_clock_that_was_set_back_does_not_hold_up_a_start_for_long() -> None:
    with Cluster(a_node(), a_service("web")) as cluster:
        cluster.set_clock(NOW + timedelta(hours=1))
        cluster.run(1)
        cluster.report(cluster.running()[0], pb.TASK_STATE_FAILED)
        cluster.settle()

        cluster.set_clock(NOW)
        cluster.change_leader()
        cluster.run(5)

        assert len(cluster.running()) == 1


def test_losing_a_node_does_not_count_as_a_restart_attempt() -> None:
    node_a, node_b = a_node("a"), a_node("b")
    template = a_policy(max_attempts=1, delay_ns=0)
    with Cluster(node_a, node_b, a_service("web", task_template=template)) as cluster:
        for _ in range(4):
            cluster.run(5)
            (task,) = cluster.running()
            node = cluster.view.nodes.get(task.node_id)
            cluster.unreachable.add(node.id)
            cluster.set_node(node, state=pb.NODE_STATE_DOWN)
            cluster.run(5)
            cluster.unreachable.clear()
            cluster.set_node(node, state=pb.NODE_STATE_READY)

        cluster.run(5)
        assert len(cluster.running()) == 1


def waits(cluster: Cluster, count: int) -> list[float]:
    """For how many seconds the slot was without a started task, time after time."""
    found = []
    for _ in range(count):
        cluster.run(1000, until=lambda: cluster.wanted()[0].desired_state == pb.TASK_STATE_READY)
        since = cluster.now
        cluster.run(1000, until=lambda: cluster.wanted()[0].desired_state == pb.TASK_STATE_RUNNING)
        found.append(round((cluster.now - since).total_seconds(), 1))
    return found


@pytest.mark.parametrize(
    ("delay", "longest", "expected"),
    [(5, 60, [5, 10, 20, 40, 60, 60]), (0, 3, [2, 3, 3]), (5, 0, [5, 5, 5]), (5, 2, [5, 5, 5])],
)
def test_the_restart_delay_grows_up_to_the_max_delay(delay: int, longest: int, expected: list[float]) -> None:
    template = a_policy(delay_ns=delay * SECOND, max_delay_ns=longest * SECOND)
    template.container_spec.image = "crash"
    with Cluster(a_node(), a_service("web", task_template=template)) as cluster:
        assert waits(cluster, len(expected)) == expected


def test_the_backoff_survives_a_leader_change() -> None:
    template = a_policy(delay_ns=SECOND, max_delay_ns=3600 * SECOND)
    template.container_spec.image = "crash"
    with Cluster(a_node(), a_service("web", task_template=template)) as cluster:
        # More restarts than old tasks are kept.
        assert waits(cluster, 8)[-1] == 128

        cluster.change_leader()

        assert waits(cluster, 2) == [256, 512]


def test_the_backoff_is_reset_once_a_task_has_run_for_the_max_delay() -> None:
    template = a_policy(delay_ns=SECOND, max_delay_ns=60 * SECOND)
    with Cluster(a_node(), a_service("web", task_template=template)) as cluster:
        cluster.run(1)
        for _ in range(4):
            cluster.report(cluster.running()[0], pb.TASK_STATE_FAILED)
            cluster.run(100, until=lambda: bool(cluster.running()))
        assert cluster.running()[0].restarts == 4

        cluster.run(61)
        cluster.report(cluster.running()[0], pb.TASK_STATE_FAILED)

        assert waits(cluster, 1) == [1]
