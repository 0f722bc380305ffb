"""Balancers prefer ready tasks, and fail open. Names do not wait for readiness."""

from ipaddress import IPv4Address

import pytest

from swarmlet.api import pb
from swarmlet.network.connections.rules import NodePath, Silence, judge
from swarmlet.network.desired_state import _on_networks
from swarmlet.network.ingress.routing_mesh import ingress_ports
from swarmlet.network.proxy.backends import routes_of
from tests.unit.network.endpoints import make_endpoint, make_service

READY, NOT_READY, STALLED = pb.READINESS_READY, pb.READINESS_NOT_READY, pb.READINESS_STALLED


def service_with(*readiness):
    service = make_service(
        *(make_endpoint(f"t{n}", f"node{n}", f"10.0.1.1{n}") for n in range(len(readiness)))
    )
    service.ports.add(published_port=8080, target_port=80)
    for endpoint, value in zip(service.endpoints, readiness, strict=True):
        endpoint.readiness = value
        endpoint.addresses.add(target_port=80, address=endpoint.node_id, port=80)
    return service


def active(service, ejected=None):
    endpoints = judge({}, ejected or {}, service).service.endpoints
    return [endpoint.slot for endpoint in endpoints if endpoint.state == pb.ENDPOINT_STATE_ACTIVE]


@pytest.mark.parametrize(
    ("readiness", "used"),
    [
        ((READY, NOT_READY, NOT_READY), [0]),
        ((NOT_READY, NOT_READY), [0, 1]),
        ((READY, STALLED), [0]),
        ((READY, STALLED, STALLED, NOT_READY), [0, 1, 2]),
    ],
    ids=["ready first", "fails open", "frozen", "overloaded"],
)
def test_new_connections_prefer_ready_tasks_and_fail_open(readiness, used):
    assert active(service_with(*readiness)) == used


def test_a_ready_task_behind_a_broken_path_does_not_count_as_available():
    assert active(service_with(READY, NOT_READY), {NodePath("node0"): Silence.SHORT}) == [1]


def test_a_task_that_still_answers_on_a_down_node_serves_until_its_stand_in_is_ready():
    service = service_with(READY, NOT_READY)
    service.endpoints[0].state, service.endpoints[0].absence = (
        pb.ENDPOINT_STATE_STARTING,
        pb.ABSENCE_MAY_SERVE,
    )
    assert active(service) == [0]

    service.endpoints[1].readiness = READY

    assert active(service) == [1]


def test_a_task_that_is_not_ready_keeps_its_connections_and_its_names():
    service = judge({}, {}, service_with(READY, NOT_READY)).service
    ready, unready = IPv4Address("10.0.1.10"), IPv4Address("10.0.1.11")

    (network,) = _on_networks(service, without_ipv6=True)
    (forward,) = ingress_ports([service], "n1").values()
    (route,) = routes_of(service).values()

    assert (network.served[0].active, network.served[0].draining) == ((ready,), (unready,))
    assert (forward.targets, forward.draining) == (((ready, 80),), ((unready, 80),))
    assert [[backend.task_id for backend in kind] for kind in (route.active, route.draining)] == [
        ["t0"],
        ["t1"],
    ]
    assert len(network.named.tasks) == 2


def test_a_node_is_believed_only_about_its_own_crashed_or_readdressed_tasks():
    service = service_with(READY, READY, READY)
    new_address = pb.EndpointAddress(target_port=80, address="elsewhere", port=80)
    crashes = {"node0": pb.CrashNotice(ended_task_ids=["t0", "t1"]), "node2": pb.CrashNotice()}
    for task_id in ("t1", "t2"):
        crashes["node2"].readdressed.add(task_id=task_id, addresses=[new_address])

    (route,) = routes_of(judge({}, {}, service, crashes).service).values()

    assert [backend.host for backend in route.active] == ["node1", "elsewhere"]
    assert service == service_with(READY, READY, READY)
