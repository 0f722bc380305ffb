"""What `route ls` and updates say about the tasks behind a route."""

from copy import deepcopy
from unittest.mock import Mock

import pytest

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.control.resources.routes import Routes, interruption_warnings, route_status
from tests.builders import a_cluster, a_node, a_service, a_task, make_store

ROUTE = pb.Route(host="shop.test", target_port=8080)
CLOSED = pb.ClosedPorts(ports=[8080], listening=["80"])
PROBLEM = "web.1: nothing accepts connections on port 8080 (the task listens on 80)"
START_FIRST = pb.UpdateConfig(parallelism=1, order=pb.UPDATE_ORDER_START_FIRST)


def routed(**fields):
    service = a_service(**fields)
    service.spec.endpoint_spec.routes.append(ROUTE)
    return service


def task_of(service, slot=1, state=pb.TASK_STATE_RUNNING, *, is_closed=False):
    task = a_task(service, slot, state)
    task.endpoint.spec.CopyFrom(service.spec.endpoint_spec)
    if is_closed:
        task.status.closed_ports.CopyFrom(CLOSED)
    return task


def status_of(service, *tasks):
    status = route_status(make_store(a_cluster(), service, *tasks).view, ROUTE, service)
    return status.running_tasks, status.problem


@pytest.mark.parametrize("state", [pb.TASK_STATE_STARTING, pb.TASK_STATE_RUNNING, pb.TASK_STATE_FAILED])
def test_a_task_with_a_closed_port_is_named_and_not_counted(state):
    service = routed()

    assert status_of(service, task_of(service, 1, state, is_closed=True), task_of(service, 2)) == (1, PROBLEM)


def test_a_failure_is_forgotten_once_its_slot_serves_or_the_service_has_changed():
    service = routed()
    failed = task_of(service, 1, pb.TASK_STATE_FAILED, is_closed=True)
    assert status_of(service, failed, task_of(service)) == (1, "")

    service.spec.task_template.container_spec.image = "mended"
    assert status_of(service, failed) == (0, "")


@pytest.mark.parametrize(("level", "is_named"), [(3, True), (FEATURE_LEVEL, False)])
async def test_a_node_that_does_not_check_the_ports_of_its_tasks_is_named(level, is_named):
    service, node = routed(), a_node("old")
    node.description.feature_level = level
    task = task_of(service)
    task.node_id = node.id
    control = Mock(store=make_store(a_cluster(), node, service, task))

    response = await Routes.list_routes(control, pb.ListRoutesRequest())

    assert (
        any(text.startswith("old does not check that tasks listen") for text in response.warnings) is is_named
    )


def warnings_of(service, *, image="image:2"):
    tasks = [task_of(service, slot + 1) for slot in range(service.spec.mode.replicated.replicas)]
    cluster, spec = a_cluster(), deepcopy(service.spec)
    cluster.feature_level = FEATURE_LEVEL
    spec.task_template.container_spec.image = image or spec.task_template.container_spec.image
    return interruption_warnings(make_store(cluster, service, *tasks).view, spec)


@pytest.mark.parametrize(
    ("fields", "cure"),
    [
        ({"replicas": 1}, "--update-order start-first"),
        ({"replicas": 3, "update_config": pb.UpdateConfig(parallelism=0)}, "--update-parallelism 1"),
        ({"replicas": 2, "update_config": pb.UpdateConfig(parallelism=2)}, "--update-parallelism 1"),
    ],
)
def test_an_update_that_stops_all_tasks_first_warns_with_the_cure(fields, cure):
    (warning,) = warnings_of(routed(**fields))

    assert warning.startswith("the update of web interrupts https://shop.test: ")
    assert cure in warning


def test_start_first_is_no_cure_for_a_task_with_a_pinned_volume():
    service = routed(replicas=1, update_config=START_FIRST)
    service.spec.task_template.container_spec.mounts.add(
        type=pb.MOUNT_TYPE_VOLUME, source="data", target="/d"
    )
    service.spec.task_template.placement.pin_volumes = True

    (warning,) = warnings_of(service)

    assert "must release volume data" in warning
    assert "start-first" not in warning


def test_an_update_that_interrupts_no_route_does_not_warn():
    assert not warnings_of(routed(replicas=2))
    assert not warnings_of(routed(replicas=1, update_config=START_FIRST))
    assert not warnings_of(routed(replicas=1), image="")
    assert not warnings_of(routed(replicas=3, update_config=pb.UpdateConfig(), canary={"tasks": 1}))
    assert not warnings_of(a_service(replicas=1))
