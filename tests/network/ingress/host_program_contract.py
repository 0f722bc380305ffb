"""Tests of ports that a host's programs use already, for both nftables and IPVS."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import IPv4Address
from typing import cast

import pytest

from swarmlet.api import pb
from swarmlet.network.ingress import published_ports
from swarmlet.network.ingress.backend import PortBackend
from swarmlet.network.ingress.published_ports import PublishedPorts, probe_published
from swarmlet.network.ingress.reservation import Reservation
from swarmlet.network.ingress.routing_mesh import Attach
from swarmlet.network.proxy.server import PortProxy
from swarmlet.network.table import EndpointTable
from tests.network.mesh import NETWORK_ID, TARGET, Mesh, serving_mesh
from tests.network.namespace_hosts import Client, can_make_namespaces

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]

DUALSTACK, IPV4, LOOPBACK, FREE = 8083, 8082, 8084, 8080
PROGRAM = f"""
import select, socket, sys
servers = [
    socket.create_server(("::", {DUALSTACK}), family=socket.AF_INET6, dualstack_ipv6=True),
    socket.create_server(("0.0.0.0", {IPV4})),
    socket.create_server(("127.0.0.1", {LOOPBACK})),
]
print(flush=True)
while sys.stdin not in (ready := select.select([sys.stdin, *servers], [], [])[0]):
    with ready[0].accept()[0] as client:
        client.recv(100)
        client.sendall(b"host -\\n")
"""


@contextmanager
def programs(built: Mesh) -> Iterator[None]:
    pipe = subprocess.PIPE
    start = lambda: subprocess.Popen([sys.executable, "-Sc", PROGRAM], stdin=pipe, stdout=pipe)  # noqa: E731
    with built.nodes["one"].host.run(start) as process:
        assert process.stdout is not None and process.stdout.readline()
        yield


def table_of(built: Mesh, node_id: str) -> EndpointTable:
    ports = [pb.PortConfig(published_port=n, target_port=TARGET) for n in (DUALSTACK, IPV4, LOOPBACK, FREE)]
    service = pb.ServiceEndpoints(service_id="web", ports=ports)
    endpoint = service.endpoints.add(task_id="red", node_id="two", state=pb.ENDPOINT_STATE_ACTIVE)
    endpoint.networks.add(network_id=NETWORK_ID, addresses=[f"{built.tasks['red'].address}/24"])
    own = pb.NodeAddress(ingress_address=str(built.nodes["one"].address))
    ingress = pb.Network(id=NETWORK_ID, spec=pb.NetworkSpec(ingress=True))
    ingress.ipam_options.configs.add(subnet=str(built.nodes["one"].address.network))
    nodes = {node_id: own, "two": pb.NodeAddress()}
    return EndpointTable([service], {NETWORK_ID: ingress}, nodes, publish_ipv6=True)


async def publish(built: Mesh, *, was_served: bool) -> tuple[list[str], pb.NetworkReport]:
    """Does what node one's daemon does from its start. Returns its problems, and its probes."""
    host = built.nodes["one"].host
    node_id = host.namespace.path.name
    table = table_of(built, node_id)
    ports = PublishedPorts(node_id, cast(Attach, None), PortProxy("0.0.0.0"), Reservation())
    await ports.start()
    try:
        await ports.resume(table if was_served else None)
        await ports.apply(table)
        await ports.sync(table, verify=was_served)
        address = IPv4Address(host.address)
        examination = pb.NetworkExamination(service_id="web")
        report = await probe_published(table, ports, examination, node_id=node_id, address=address)
        return ports.reservation.problems, report
    finally:
        ports.reservation.close()
        await ports.ipv6.close()


def on_node_one(built: Mesh, *, was_served: bool) -> tuple[list[str], pb.NetworkReport]:
    host = built.nodes["one"].host

    def run() -> tuple[list[str], pb.NetworkReport]:
        return asyncio.run(publish(built, was_served=was_served))

    return host.run(run)


def who_answers(built: Mesh) -> list[str]:
    address, local = built.address_of("one"), Client(built.nodes["one"].host)
    outside = [built.client.send_request(address, number)[0] for number in (DUALSTACK, IPV4, FREE)]
    return [*outside, local.send_request("127.0.0.1", LOOPBACK)[0]]


def test_host_programs_keep_their_clients_unless_the_node_published_their_ports_earlier(backend, monkeypatch):
    async def choose_backend(_: str) -> tuple[PortBackend, str]:
        return backend, ""

    monkeypatch.setattr(published_ports, "choose_backend", choose_backend)
    with serving_mesh(backend) as built, programs(built):
        monkeypatch.setattr(published_ports, "Ingress", lambda *_, **__: built.nodes["one"].ingress)

        problems, report = on_node_one(built, was_served=False)

        assert who_answers(built) == ["host", "host", "red", "host"]
        assert [probe.answered for probe in report.ports] == [False, False, False, True]
        assert all("in use on the host by python" in probe.error for probe in report.ports[:3])
        assert len(problems) == 3

        problems, _ = on_node_one(built, was_served=True)

        assert who_answers(built) == ["red"] * 4
        assert problems[0].startswith(f"published port {IPV4}/tcp takes the clients of python")
