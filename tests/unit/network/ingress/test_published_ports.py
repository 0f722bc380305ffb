"""Whether the kernel or the proxy publishes a port, and when tasks need return paths."""

import socket
from collections.abc import Iterable
from ipaddress import IPv4Address
from typing import cast
from unittest.mock import AsyncMock, Mock, call

import pytest

from swarmlet.api import pb
from swarmlet.network.ingress import published_ports as module
from swarmlet.network.ingress.backend import Forwards, PortBackend
from swarmlet.network.ingress.nftables import NFTABLES
from swarmlet.network.ingress.published_ports import return_addresses
from swarmlet.network.ingress.reservation import Reservation
from swarmlet.network.ingress.routing_mesh import Attach, IngressNetwork, ingress_ports
from swarmlet.network.proxy.server import PortProxy
from swarmlet.network.table import EndpointTable
from tests.unit.network.endpoints import make_network, make_service, make_table

ASKS = pb.PortConfig(published_port=8080, target_port=80, source=pb.PORT_SOURCE_PRESERVE)
PLAIN = pb.PortConfig(published_port=8081, target_port=80)
LOCAL = "127.93.0.1"
"""An address of this machine that no other program uses."""


@pytest.mark.parametrize(("ports", "needed"), [([PLAIN], False), ([PLAIN, ASKS], True)])
def test_return_paths_exist_before_a_source_preserving_service_has_a_task(
    ports: list[pb.PortConfig], needed: bool
) -> None:
    services = [pb.ServiceEndpoints(ports=[PLAIN]), pb.ServiceEndpoints(ports=ports)]

    assert (return_addresses(EndpointTable(services)) is not None) == needed


class Embedded:
    """Remembers which services this process publishes."""

    firewall = None

    def __init__(self) -> None:
        self.published: list[str] = []

    async def apply(self, table: EndpointTable) -> None:
        self.published = [service.service_id for service in table.services]


@pytest.mark.parametrize(("why_not", "published"), [("", []), ("no nftables", ["web"])])
async def test_the_embedded_proxy_publishes_ports_only_if_the_kernel_cannot(
    monkeypatch: pytest.MonkeyPatch, why_not: str, published: list[str]
) -> None:
    async def choose_backend(desired) -> tuple[PortBackend | None, str]:
        return None if why_not else NFTABLES, why_not

    monkeypatch.setattr(module, "Ingress", lambda *_, **__: "the kernel's")
    monkeypatch.setattr(module, "choose_backend", choose_backend)
    embedded = Embedded()
    ports = module.PublishedPorts("here", cast(Attach, None), cast(PortProxy, embedded), Reservation())

    await ports.start()
    await ports.apply(EndpointTable([pb.ServiceEndpoints(service_id="web", ports=[PLAIN])]))

    assert embedded.published == published
    await ports.apply(EndpointTable())


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
async def test_no_program_on_the_host_gets_a_port_that_the_kernel_publishes(
    monkeypatch: pytest.MonkeyPatch, kind: socket.SocketKind
) -> None:
    async def choose_backend(desired) -> tuple[PortBackend, str]:
        return NFTABLES, ""

    monkeypatch.setattr(module, "Ingress", lambda *_, **__: "the kernel's")
    monkeypatch.setattr(module, "choose_backend", choose_backend)
    ports = module.PublishedPorts("here", cast(Attach, None), cast(PortProxy, Embedded()), Reservation())
    await ports.start()
    with socket.socket(socket.AF_INET, kind) as program:
        program.bind((LOCAL, 0))
        address = program.getsockname()
    protocol = pb.PORT_PROTOCOL_TCP if kind is socket.SOCK_STREAM else pb.PORT_PROTOCOL_UDP
    port = pb.PortConfig(protocol=protocol, published_port=address[1], target_port=80, host_ip=LOCAL)

    await ports.apply(EndpointTable([pb.ServiceEndpoints(service_id="web", ports=[port])]))

    with socket.socket(socket.AF_INET, kind) as program:
        program.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, int(kind is socket.SOCK_STREAM))
        with pytest.raises(OSError, match="Address already in use"):
            program.bind(address)
        await ports.apply(EndpointTable())
        program.bind(address)


class Kernel:
    """Remembers what it publishes."""

    published: Forwards

    async def sync(self, network: IngressNetwork | None, ports: Forwards, **_: bool) -> int:
        self.published = ports
        return 0


async def test_a_change_to_one_service_does_not_reread_all_services(monkeypatch: pytest.MonkeyPatch) -> None:
    kernel, read = Kernel(), []

    def read_ports(services: Iterable[pb.ServiceEndpoints], network_id: str) -> Forwards:
        services = list(services)
        read.extend(service.service_id for service in services)
        return ingress_ports(services, network_id)

    async def choose_backend(desired) -> tuple[PortBackend, str]:
        return NFTABLES, ""

    monkeypatch.setattr(module, "Ingress", lambda *_, **__: kernel)
    monkeypatch.setattr(module, "choose_backend", choose_backend)
    monkeypatch.setattr(module, "ingress_ports", read_ports)
    ports = module.PublishedPorts("here", cast(Attach, None), cast(PortProxy, Embedded()), Reservation())
    await ports.start()
    web = pb.ServiceEndpoints(service_id="web", ports=[PLAIN])
    api = pb.ServiceEndpoints(service_id="api", ports=[ASKS])
    changed = pb.ServiceEndpoints(service_id="api", ports=[pb.PortConfig(published_port=1, target_port=80)])

    await ports.reservation.resume([PLAIN, ASKS, *changed.ports])
    await ports.sync(EndpointTable([web, api]), verify=False)
    await ports.sync(EndpointTable([web, api]), verify=True)
    await ports.sync(EndpointTable([web, changed]), verify=False)

    assert read == ["web", "api", "api"]
    assert kernel.published.keys() == {"8081/tcp", "1/tcp"}

    await ports.sync(EndpointTable([web], {"n1": make_network(ingress=True)}), verify=False)

    assert read == ["web", "api", "api", "web"]


async def test_a_node_behind_nat_probes_its_ports_at_a_local_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    requested: list[tuple[str, int]] = []

    async def nobody_refuses(_: object, at: Iterable[tuple[str, int]]) -> list[OSError]:
        requested.extend(at)
        return []

    monkeypatch.setattr(module, "refusals", nobody_refuses)
    ports = Mock(
        uses_kernel=True, embedded=PortProxy("127.0.0.1"), ipv6=AsyncMock(), reservation=Reservation()
    )
    table = EndpointTable([pb.ServiceEndpoints(service_id="web", ports=[PLAIN])])

    report = await module.probe_published(
        table, ports, pb.NetworkExamination(), node_id="here", address=IPv4Address("192.0.2.1")
    )

    assert requested == [("127.0.0.1", 8081)]
    assert [probe.answered for probe in report.ports] == [True]


@pytest.mark.parametrize("is_leaving", [False, True])
async def test_ports_stay_published_for_the_next_daemon_unless_the_node_leaves(
    monkeypatch: pytest.MonkeyPatch, is_leaving: bool
) -> None:
    kernel, embedded, reservation = Mock(remove=AsyncMock()), AsyncMock(), Mock(check=AsyncMock())
    monkeypatch.setattr(module, "Ingress", lambda *_, **__: kernel)
    monkeypatch.setattr(module, "choose_backend", AsyncMock(return_value=(NFTABLES, "")))
    ports = module.PublishedPorts("here", cast(Attach, None), embedded, reservation)
    ports.ipv6 = AsyncMock()
    await ports.start()

    await (ports.remove if is_leaving else ports.close)()

    ports.ipv6.close.assert_awaited_once()
    assert (kernel.remove.called, kernel.close.called) == (is_leaving, not is_leaving)
    assert embedded.method_calls[-1:] == [call.apply(EndpointTable()) if is_leaving else call.close()]
    assert reservation.method_calls == (
        [call.replace(()), call.check(verify=False)] if is_leaving else [call.close()]
    )


@pytest.mark.parametrize(("address", "is_used"), [("10.0.1.7/24", True), ("10.255.0.7/16", False)])
def test_an_address_from_a_removed_ingress_network_is_not_used(address: str, is_used: bool) -> None:
    network = make_network()
    network.spec.ingress = True
    nodes = {"here": pb.NodeAddress(node_id="here", ingress_address=address)}
    table = EndpointTable([pb.ServiceEndpoints(ports=[ASKS])], {network.id: network}, nodes)

    assert bool(module.own_attachment(table, "here")) == bool(return_addresses(table)) == is_used


async def test_an_sctp_port_without_a_task_does_not_count_as_answered() -> None:
    service = make_service()
    service.ports.add(protocol=pb.PORT_PROTOCOL_SCTP, published_port=3868, target_port=3868)
    ports = Mock(uses_kernel=True, embedded=PortProxy(LOCAL), ipv6=AsyncMock(), reservation=Reservation())
    table, examination = make_table(service, ingress=True), pb.NetworkExamination(service_id="s1")

    report = await module.probe_published(
        table, ports, examination, node_id="here", address=IPv4Address(LOCAL)
    )

    assert [(probe.answered, probe.error) for probe in report.ports] == [(False, "no task serves it")]
