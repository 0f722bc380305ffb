"""Tasks that fit nowhere cost nothing, until room may have come free."""

import asyncio
from copy import deepcopy
from unittest import mock

import pytest

from swarmlet.api import pb
from swarmlet.manager.scheduler import scheduler
from swarmlet.manager.scheduler.trial import try_placement
from tests.builders import GIB, a_node, a_service
from tests.unit.manager.harness import Cluster


def a_large(name):
    return a_service(
        name, replicas=1, task_template={"resources": {"reservations": {"memory_bytes": 3 * GIB}}}
    )


def a_host(name):
    node = a_node(name)
    node.description.resources.memory_bytes = 4 * GIB
    return node


@pytest.fixture
def cluster():
    with Cluster(a_host("a"), a_large("first")) as cluster:
        cluster.run(10)
        cluster.add(a_large("second"))
        cluster.run(10)
        yield cluster


def states_of(cluster, name):
    return [task.status.state for task in cluster.view.tasks.find("service", cluster.service(name).id)]


@pytest.mark.parametrize("has_new_token", [False, True])
def test_a_new_task_does_not_plan_them_again(cluster, has_new_token):
    def rotate_token(tx):
        with tx.edit(tx.view.cluster()) as changed:
            changed.join_tokens.worker = "new"

    if has_new_token:
        cluster.commit(rotate_token)

    with mock.patch.object(scheduler, "_place", wraps=scheduler._place) as place:
        cluster.add(a_service("small", replicas=1))
        cluster.run(10)

    assert {task.service_name for call in place.call_args_list for task in call.args[1]} == {"small"}


def test_they_take_the_room_of_a_task_that_ends(cluster):
    assert states_of(cluster, "second") == [pb.TASK_STATE_PENDING]

    cluster.commit(lambda tx: tx.delete(pb.Service, cluster.service("first").id))
    cluster.run(10)

    assert states_of(cluster, "second") == [pb.TASK_STATE_RUNNING]


def test_they_go_to_a_new_node(cluster):
    cluster.add(a_host("b"))
    cluster.run(10)

    assert states_of(cluster, "second") == [pb.TASK_STATE_RUNNING]


def test_a_preview_sees_that_a_lower_reservation_makes_room():
    with Cluster(a_host("a"), a_large("first")) as cluster:
        cluster.run(10)
        waiting = a_large("second")
        # The scheduler tries it before the other service has made room.
        waiting.id = "0" * 25
        cluster.add(waiting)
        cluster.run(10)
        lower = deepcopy(cluster.service("first").spec)
        lower.task_template.resources.reservations.memory_bytes = GIB // 2
        request = pb.PreviewServicesRequest(specs=[lower, cluster.service("second").spec])

        assert asyncio.run(try_placement(cluster.view, request, cluster.now)) == {"first": [], "second": []}
