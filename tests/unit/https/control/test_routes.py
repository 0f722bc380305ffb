"""What `route ls` says about the tasks behind a route."""

import pytest

from swarmlet.api import pb
from swarmlet.https.control.routes import route_status
from tests.builders import a_cluster, make_store
from tests.unit.https.control.routed_services import ROUTE, routed, task_of

PROBLEM = "web.1: nothing accepts connections on port 8080 (the task listens on 80)"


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
