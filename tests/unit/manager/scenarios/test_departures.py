"""Where tasks go while a node's daemon restarts, and when it is drained or its host shuts down."""

import pytest

from swarmlet.api import pb
from tests.builders import a_global_service, a_node
from tests.unit.manager.harness import Cluster
from tests.unit.manager.rollouts import a_web

SHUTDOWN = pb.Departure(is_shutdown=True)


def all_on(node: pb.Node, service: pb.Service) -> Cluster:
    """Another node joins after the service has started."""
    cluster = Cluster(node, service)
    cluster.run(30)
    cluster.add(a_node("other"))
    cluster.run(30)
    return cluster


def test_a_restarting_node_keeps_its_tasks_and_gets_no_new_ones() -> None:
    node = a_node("n")
    with all_on(node, a_web(1)) as cluster:
        (before,) = cluster.running()

        cluster.set_node(node, departure=pb.Departure(restart_grace_ns=60 * 10**9))
        second = a_web(4)
        second.id = second.spec.name = "second"
        cluster.add(second)
        cluster.run(30)

        assert [task.id for task in cluster.running()] == [before.id]
        assert [task.node_id == node.id for task in cluster.running("second")] == [False] * 4


@pytest.mark.parametrize(("replicas", "fewest", "most"), [(2, 2, 4), (1, 0, 1)])
@pytest.mark.parametrize(
    "change",
    [{"departure": SHUTDOWN}, {"availability": pb.NODE_AVAILABILITY_DRAIN}],
    ids=["shutdown", "drain"],
)
def test_replicas_that_leave_a_node_start_elsewhere_first_but_a_single_one_never_runs_twice(
    replicas: int, fewest: int, most: int, change: dict
) -> None:
    node = a_node("n")
    with all_on(node, a_web(replicas)) as cluster:
        counts: list[int] = []

        cluster.set_node(node, **change)
        for _ in range(300):
            cluster.run(0.05)
            counts.append(sum(task.status.state == pb.TASK_STATE_RUNNING for task in cluster.tasks()))

        assert fewest <= min(counts) <= max(counts) <= most
        assert [task.node_id == node.id for task in cluster.running()] == [False] * replicas


def test_a_global_task_ends_at_a_shutdown_and_is_back_after_the_boot() -> None:
    node = a_node("n")
    with all_on(node, a_global_service("web")) as cluster:
        cluster.set_node(node, departure=SHUTDOWN)
        cluster.run(30)
        assert len(cluster.running()) == 1

        cluster.set_node(node, departure=pb.Departure())
        cluster.run(30)
        assert len(cluster.running()) == 2
