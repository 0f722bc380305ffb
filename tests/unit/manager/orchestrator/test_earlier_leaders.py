"""A replacement that was begun without a record ends like any other."""

import pytest

from swarmlet.api import pb
from tests.unit.manager.rollouts import a_web, is_completed, settled


def drop_records(cluster):
    """Leaves the tasks as a leader of 0.11 would have, and elects a new one."""

    def drop(tx):
        for task in cluster.tasks():
            with tx.edit(task) as changed:
                changed.ClearField("replaces")

    cluster.commit(drop)
    cluster.change_leader()


@pytest.mark.parametrize("order", [pb.UPDATE_ORDER_STOP_FIRST, pb.UPDATE_ORDER_START_FIRST])
def test_an_update_completes_from_any_step_that_was_stored_without_records(order):
    with settled(a_web(3, order=order)) as cluster:
        cluster.update_service(image="sluggish:2")

        for _ in range(10):
            cluster.run(2)
            drop_records(cluster)
        cluster.run(60, until=is_completed(cluster))

        assert cluster.images() == ["sluggish:2"] * 3


def test_a_drain_retries_a_failed_successor_that_had_no_record():
    service = a_web(1, image="slow start:1", order=pb.UPDATE_ORDER_START_FIRST)
    service.spec.disruption_budget.max_unavailable = 0
    with settled(service) as cluster:
        (old,) = cluster.running()
        cluster.set_node(cluster.view.nodes.get(old.node_id), availability=pb.NODE_AVAILABILITY_DRAIN)
        cluster.run(5)
        (successor,) = (task for task in cluster.wanted() if task.id != old.id)
        drop_records(cluster)
        cluster.report(successor, pb.TASK_STATE_FAILED)

        cluster.run(60)

        (task,) = cluster.serving()
        assert (task.replaces.task_id, task.replaces.cause, task.replaces.attempt) == (
            old.id,
            pb.REPLACEMENT_CAUSE_DRAIN,
            2,
        )
