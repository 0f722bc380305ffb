"""Builds services with routes, and their tasks."""

from swarmlet.api import pb
from tests.builders import a_service, a_task

ROUTE = pb.Route(host="shop.test", target_port=8080)
CLOSED = pb.ClosedPorts(ports=[8080], listening=["80"])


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
