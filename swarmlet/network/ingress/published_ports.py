"""Published ports of a node that has the cluster's networks in its kernel.

The kernel publishes what it can (`ingress.routing_mesh`), and this process the IPv6 side of those ports
(`ingress.ipv6_ports`). Services with a task on a node without the ingress network go through this process, as
they do on such nodes. A port that a program of the host has stays that program's (`ingress.reservation`).
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Interface, ip_network

import structlog

from swarmlet.api import networks, pb
from swarmlet.api.errors import NotFound, SwarmletError
from swarmlet.network.balancer.factory import AUTO
from swarmlet.network.ingress.backend import Forward, Forwards
from swarmlet.network.ingress.ipv6_ports import Ipv6Ports
from swarmlet.network.ingress.namespace import Names
from swarmlet.network.ingress.reservation import HostPort, Reservation
from swarmlet.network.ingress.routing_mesh import (
    Attach,
    Ingress,
    IngressNetwork,
    choose_backend,
    ingress_ports,
)
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.proxy.backends import ANYWHERE, PublishedPort
from swarmlet.network.proxy.port_probes import (
    NOBODY,
    PROBES_MAX,
    from_here,
    is_here,
    note_refusal,
    probe_ports,
    refusals,
)
from swarmlet.network.proxy.server import PortProxy
from swarmlet.network.table import SERVING, EndpointTable, ServiceReader
from swarmlet.network.traffic import Traffic
from swarmlet.network.watch import NamespaceWatch
from swarmlet.rules.services.port_targets import in_use_by, is_ipv6_only, mesh_ports

NO_PLACE = "the node has no address on the ingress network yet"
_REMEDY = "stop that, or publish another port, or only on an address that it does not use (host_ip)"
_UNCHECKED = "the node does not publish it yet"

log = structlog.get_logger(__name__)


class PublishedPorts:
    """Publishes this node's ports, in the kernel where possible, and otherwise through the proxy.

    Run only one `sync` at a time. `apply` and `repair_host` may run at any time.
    """

    def __init__(self, node_id: str, attach: Attach, embedded: PortProxy, reservation: Reservation) -> None:
        """`attach`: as for `Ingress`. `embedded`: the proxy for ports that the kernel does not publish."""
        self.embedded = embedded
        self.ipv6 = Ipv6Ports(Names.of(node_id).namespace, embedded.firewall)
        self._node_id = node_id
        self._attach = attach
        self._ingress: Ingress | None = None
        self._ingress_id: str | None = None
        self._forwards: ServiceReader[Forwards]
        """Reads what services publish, with their tasks' addresses on that network."""
        self.reservation = reservation

    @property
    def uses_kernel(self) -> bool:
        """Whether the kernel publishes ports; otherwise this process publishes all of them."""
        return self._ingress is not None

    @property
    def namespace(self) -> Namespace | None:
        """The ingress namespace, if there is one; see `Ingress.namespace`."""
        return None if self._ingress is None else self._ingress.namespace

    @property
    def has_waiting_ports(self) -> bool:
        """Whether a port could not be bound. No event announces that it has become free."""
        return not self.reservation.is_complete or bool(self.ipv6.errors())

    def watches(self) -> list[NamespaceWatch]:
        return [] if self._ingress is None else [self._ingress.host_watch, self._ingress.inner_watch]

    async def repair_host(self) -> int:
        """Repairs the host's side of the ingress, which `sync` does not check. Returns the repair count."""
        return 0 if self._ingress is None else await self._ingress.repair_host()

    async def run[T](self, work: Callable[[], T]) -> T:
        """Runs a short function in the ingress namespace. Raises NotFound if there is no namespace."""
        if self.namespace is None:
            raise NotFound("the ingress namespace does not exist")
        return await self.namespace.run(work)

    async def start(self, balancer: str = AUTO) -> None:
        """Chooses the kernel's back end, or the proxy if none works. Raises PermissionError without root."""
        backend, reason = await choose_backend(balancer)
        if backend is None:
            log.warning("the kernel cannot publish ports; the daemon does", reason=reason)
            return
        self._ingress = Ingress(self._node_id, self._attach, backend=backend)
        log.info("the kernel publishes ports", backend=backend.name, reason=reason)

    async def resume(self, table: EndpointTable | None) -> None:
        """Restores the previous daemon's port reservations, and serves IPv6 clients until the first `sync`.

        `table` is that daemon's last table, if it has run since the host was booted.
        """
        if self._ingress is None:
            return
        await self.reservation.resume(_mesh_ports_of(in_kernel(table or EndpointTable())))
        if table is not None:
            with suppress(SwarmletError, OSError):
                await self._sync_ipv6(table, in_kernel(table), verify=False)

    async def sync(self, table: EndpointTable, *, verify: bool) -> int:
        """Updates what the kernel publishes. Returns the number of repairs.

        Raises SwarmletError or OSError if the kernel refuses.
        """
        if self._ingress is None:
            return 0
        ingress_id = table.ingress_id
        if ingress_id != self._ingress_id:
            self._ingress_id = ingress_id
            self._forwards = ServiceReader(lambda service: ingress_ports([service], ingress_id))
        services = in_kernel(table)
        await self.reservation.check(verify=verify)
        forwards = self._forwards.read(services)
        ports = {
            key: port for by_port in forwards for key, port in by_port.items() if self._may_publish(port)
        }
        try:
            return await self._ingress.sync(own_attachment(table, self._node_id), ports, verify=verify)
        finally:
            await self._sync_ipv6(table, services, verify=verify)

    def _may_publish(self, port: Forward) -> bool:
        """Whether the reservation of host ports lets the kernel publish this port."""
        # SCTP cannot be reserved on most hosts: their kernels have no sockets for it.
        reserved = HostPort(port.protocol, port.number, str(port.host_address or ANYWHERE))
        return port.protocol == "sctp" or reserved in self.reservation.published

    async def _sync_ipv6(
        self, table: EndpointTable, services: list[pb.ServiceEndpoints], *, verify: bool
    ) -> None:
        attachment = own_attachment(table, self._node_id)
        withheld = self.reservation.withheld()
        await self.ipv6.sync(replace(table, services=services), attachment, verify=verify, withheld=withheld)

    def errors(self) -> list[str]:
        """Why this process cannot serve some ports at the moment."""
        return [*self.embedded.errors(), *self.ipv6.errors()]

    async def apply(self, table: EndpointTable) -> None:
        """Updates the ports that this process publishes. Returns as `ServiceProxy.apply`."""
        kernel = {service.service_id: service for service in in_kernel(table)} if self.uses_kernel else {}
        rest = [service for service in table.publishing if service.service_id not in kernel]
        # The table with which a node boots is empty, and must not end what is known of the host's programs.
        if table.services or table.nodes or self.reservation.desired:
            # First, since this process may have to listen on a port that the kernel published until now.
            self.reservation.replace(_mesh_ports_of(kernel.values()))
        await self.embedded.apply(replace(table, services=rest))

    async def traffic(self, table: EndpointTable) -> Mapping[tuple[str, str], Traffic]:
        """The traffic of the ports that the kernel publishes, by service and port. Raises BalancerFailed."""
        if self._ingress is None:
            return {}
        return await self._ingress.traffic(
            {
                str(PublishedPort(port.protocol, port.published_port)): service.service_name
                for service in in_kernel(table)
                for port in mesh_ports(service.ports)
            }
        )

    async def remove(self) -> None:
        """Stops publishing any ports."""
        self.reservation.replace(())
        await self.reservation.check(verify=False)
        await self.embedded.apply(EndpointTable())
        await self.ipv6.close()
        if self._ingress is not None:
            await self._ingress.remove()

    async def close(self) -> None:
        """Stops serving. What the kernel publishes stays, for a successor to take over."""
        self.reservation.close()
        await self.ipv6.close()
        if self._ingress is not None:
            self._ingress.close()
        await self.embedded.close()


async def probe_published(
    table: EndpointTable,
    ports: PublishedPorts,
    examination: pb.NetworkExamination,
    *,
    node_id: str,
    address: IPv4Address,
) -> pb.NetworkReport:
    """Probes published ports on this node, as `proxy.port_probes.probe_ports`. `address`: the node's own.

    The report is empty if the examination is about other networks only.
    """
    service_id = examination.service_id
    if not service_id and table.ingress_id not in ("", *examination.network_ids):
        return pb.NetworkReport()
    services = [service for service in in_kernel(table) if service_id in ("", service.service_id)]
    has_place = own_attachment(table, node_id) is not None
    forwards = ingress_ports(services, table.ingress_id) if has_place else {}
    anywhere = from_here(str(address))
    withheld = ports.reservation.withheld()

    async def probe_port(port: pb.PortConfig, probe: pb.PortProbe) -> None:
        await probe_over_ipv4(port, probe)
        if probe.answered or probe.is_elsewhere:
            await ports.ipv6.probe(port, probe)

    async def probe_over_ipv4(port: pb.PortConfig, probe: pb.PortProbe) -> None:
        requested = anywhere if port.host_ip in ("", ANYWHERE) else port.host_ip
        probe.is_elsewhere = is_ipv6_only(port) or not is_here(requested)
        if probe.is_elsewhere:
            return
        if str(PublishedPort(port.protocol, port.published_port)) in withheld:
            # A request would be answered, but by the program.
            program = ports.reservation.program_with(port)
            probe.error = f"it is {in_use_by(program)}; {_REMEDY}" if program else _UNCHECKED
            return
        forward = forwards.get(str(PublishedPort(port.protocol, port.published_port)))
        count = len(forward.targets) if forward is not None else 0
        # The kernel balances round robin: this reaches each task once.
        attempts = min(count or 1, PROBES_MAX)
        refused = await refusals(port.protocol, [(requested, port.published_port)] * attempts)
        probe.answered = not refused and (count > 0 or port.protocol == pb.PORT_PROTOCOL_TCP)
        if refused and count:
            note_refusal(probe, refused[0])
        elif not probe.answered:
            probe.error = NOBODY if has_place else NO_PLACE

    by_daemon = await ports.embedded.diagnose(pb.NetworkExamination(service_id=service_id))
    by_kernel = await probe_ports(services if ports.uses_kernel else [], service_id, probe_port)
    return pb.NetworkReport(
        asked_ports=True,
        ports=[*by_daemon.ports, *by_kernel.ports],
        ports_left_out=by_daemon.ports_left_out + by_kernel.ports_left_out,
    )


def own_attachment(table: EndpointTable, node_id: str) -> IngressNetwork | None:
    """Returns the node's own address on the ingress network, or None if it has none."""
    local_node = table.nodes.get(node_id)
    addresses = _ingress_addresses(table, [] if local_node is None else [local_node])
    return IngressNetwork(table.ingress_id, addresses[0]) if addresses else None


def in_kernel(table: EndpointTable) -> list[pb.ServiceEndpoints]:
    """The services with published ports whose tasks are all reached over the ingress network."""
    return [
        service
        for service in table.publishing
        if not any(table.needs_relay(endpoint) for endpoint in service.endpoints if endpoint.state in SERVING)
    ]


def return_addresses(table: EndpointTable) -> list[IPv4Address] | None:
    """The nodes' own addresses on the ingress network; None if no service preserves its clients' addresses.

    If one service does, all tasks get return routes: this node may learn which tasks serve that service only
    when other nodes already send them clients.
    """
    ports = (port for service in table.publishing for port in service.ports)
    if all(port.source != pb.PORT_SOURCE_PRESERVE for port in ports):
        return None
    return sorted(address.ip for address in _ingress_addresses(table, table.nodes.values()))


def _ingress_addresses(table: EndpointTable, nodes: Iterable[pb.NodeAddress]) -> list[IPv4Interface]:
    """Returns the nodes' addresses on the ingress network.

    A node keeps its address from a removed ingress network until the leader has given it one on the new one.
    """
    network = table.networks.get(table.ingress_id)
    if network is None:
        return []
    subnets = [ip_network(config.subnet) for config in networks.ipam_configs(network) if config.subnet]
    addresses = (IPv4Interface(node.ingress_address) for node in nodes if node.ingress_address)
    return [address for address in addresses if any(address.ip in subnet for subnet in subnets)]


def _mesh_ports_of(services: Iterable[pb.ServiceEndpoints]) -> list[pb.PortConfig]:
    return [port for service in services for port in mesh_ports(service.ports)]
