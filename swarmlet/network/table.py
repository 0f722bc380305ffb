"""The interface between the agent and its node's networks: the endpoint table and its consumers."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import Protocol

from swarmlet.api import pb
from swarmlet.rules.services.port_targets import ipv6_address

SERVING = (
    pb.ENDPOINT_STATE_ACTIVE,
    pb.ENDPOINT_STATE_UNREACHABLE,
    pb.ENDPOINT_STATE_LOST,
    pb.ENDPOINT_STATE_NOT_READY,
)
"""The states of the tasks that the leader wants requests to go to."""
KEEPS_CONNECTIONS = (pb.ENDPOINT_STATE_DRAINING, pb.ENDPOINT_STATE_UNREACHABLE, pb.ENDPOINT_STATE_NOT_READY)
"""The states of the tasks that get no new connections, and keep those that they have."""


@dataclass(frozen=True)
class Verdicts:
    """What this node's own probes mean for its open connections. See `network.connections.rules`."""

    lost_servers: frozenset[str] = frozenset()
    """The ids of the tasks to which connections are to be reset."""
    lost_callers: frozenset[str] = frozenset()
    """The ids of the tasks, and of the nodes with their published ports, from which they are to be reset."""
    returns: Mapping[str, int] = field(default_factory=dict)
    """How often each node has come back after a silence. This node's own id stands for all others."""


@dataclass(frozen=True)
class EndpointTable:
    """What a node knows of the cluster's networks: its part of the table, as its manager last sent it.

    The agent's worker makes it from the dispatcher's assignments, and hands it over whole at every change. It
    is never changed afterwards.
    """

    services: Sequence[pb.ServiceEndpoints] = ()
    """With published ports, or on a network that the node has a task on."""
    networks: Mapping[str, pb.Network] = field(default_factory=dict)
    """By id: those that the node has a task on, and the ingress network."""
    nodes: Mapping[str, pb.NodeAddress] = field(default_factory=dict)
    """By id: where nodes, this one included, receive VXLAN packets. Only nodes that have the networks in
    their kernel are listed."""
    overlay_keys: pb.OverlayKeys | None = field(default=None, repr=False)
    """The keys of encrypted networks; None: not known (yet). Never stored on disk."""
    publish_ipv6: bool = False
    """Whether ports that are published on all addresses are published on those of IPv6 too."""
    overlay_filter: bool = False
    """Whether VXLAN packets are accepted only from the addresses of `nodes`."""
    nodes_without_overlays: Mapping[str, pb.NodeAddress] | None = None
    """By id: the other nodes. None in a table that release 0.10 or older has saved."""
    verdicts: Verdicts = Verdicts()
    """Added by the node itself. Never stored on disk."""

    @cached_property
    def publishing(self) -> Sequence[pb.ServiceEndpoints]:
        """The services that have published ports."""
        return [service for service in self.services if service.ports]

    @cached_property
    def ingress_id(self) -> str:
        """The ingress network's id; empty without one."""
        return next((network.id for network in self.networks.values() if network.spec.ingress), "")

    def needs_relay(self, endpoint: pb.TaskEndpoint) -> bool:
        """Whether the task serves published ports, but cannot be reached over the ingress network."""
        ingress = (network for network in endpoint.networks if network.network_id == self.ingress_id)
        if any(network.addresses for network in ingress):
            return endpoint.node_id not in self.nodes
        # A task from before the service's first port serves none, and has no addresses.
        return bool(endpoint.addresses)

    def may_be_proxied(self, service: pb.ServiceEndpoints) -> bool:
        """Whether some node's daemon, and not its kernel, may forward the service's published ports."""
        return self._has_proxying_node or any(map(self.needs_relay, service.endpoints))

    @cached_property
    def may_have_relays(self) -> bool:
        """Whether some node may listen on a relay, now or as soon as a port is published."""
        return self._has_proxying_node or any(map(self.may_be_proxied, self.publishing))

    def may_be_node(self, address: str) -> bool:
        """Whether packets from this IP address come from a node. An old table leaves that unknown."""
        ip = _parse_ip(address)
        return self.nodes_without_overlays is None or ip.is_loopback or ip in self.node_ips

    @cached_property
    def _has_proxying_node(self) -> bool:
        """Whether some node may forward all published ports in its daemon."""
        if self.nodes_without_overlays is None or self.nodes_without_overlays or not self.ingress_id:
            return True
        return not all(node.publishes_in_kernel for node in self.nodes.values())

    @cached_property
    def node_ips(self) -> set[IPv4Address | IPv6Address]:
        """All known addresses of all nodes."""
        node_ips = set()
        for node in (*self.nodes.values(), *(self.nodes_without_overlays or {}).values()):
            for address in (node.address, *node.other_addresses):
                # A node may advertise a name.
                with suppress(ValueError):
                    node_ips.add(_parse_ip(address))
        return node_ips

    def preserves_ipv6(self, ports: Iterable[pb.PortConfig]) -> bool:
        """Whether one of these ports has source=preserve and is published over IPv6."""
        preserving = (port for port in ports if port.source == pb.PORT_SOURCE_PRESERVE)
        return any(ipv6_address(port.host_ip, publish_ipv6=self.publish_ipv6) for port in preserving)


def _parse_ip(address: str) -> IPv4Address | IPv6Address:
    """Parses an IP address; an IPv4-mapped one becomes IPv4. Raises ValueError."""
    ip = ip_address(address)
    return ip.ipv4_mapped or ip if isinstance(ip, IPv6Address) else ip


class ServiceReader[T]:
    """Applies a function to the services of successive tables, and caches the results.

    The result for a service is kept for as long as the table has the same object, so that only changed
    services are read again.
    """

    def __init__(self, read_one: Callable[[pb.ServiceEndpoints], T]) -> None:
        self._read_one = read_one
        self._cache: dict[str, tuple[pb.ServiceEndpoints, T]] = {}

    def read(self, services: Iterable[pb.ServiceEndpoints]) -> list[T]:
        """Returns the result of `read_one` for each service, cached for those that have not changed."""
        before, self._cache = self._cache, {}
        results = []
        for service in services:
            cached_entry = before.get(service.service_id)
            if cached_entry is None or cached_entry[0] is not service:
                cached_entry = service, self._read_one(service)
            self._cache[service.service_id] = cached_entry
            results.append(cached_entry[1])
        return results


class ServiceProxy(Protocol):
    async def apply(self, table: EndpointTable) -> None:
        """Applies the whole endpoint table.

        Returns when no new connections go to tasks that left the table, and their open connections have ended
        or had 1.5 s to do so.
        """

    async def expose(
        self, task: pb.Task, addresses: Sequence[pb.EndpointAddress]
    ) -> Sequence[pb.EndpointAddress]:
        """Makes a running task reachable from every node, and returns where. Raises OSError.

        Publishes the `host_ports` on this node.
        """

    async def wait_for_requests(
        self, task: pb.Task, namespace: Path | None, addresses: Sequence[pb.EndpointAddress]
    ) -> None:
        """Returns when a draining task has no request in flight, or no other replica takes the new ones.

        Has no time limit. Returns at once if the task's connections cannot be observed.
        """

    async def withdraw(self, task_id: str) -> None:
        """Stops exposing the task, and unpublishes its host ports. Call it when the task has ended."""

    def errors(self) -> Sequence[str]:
        """What does not work at the moment, as messages for users."""

    async def diagnose(self, examination: pb.NetworkExamination) -> pb.NetworkReport:
        """Checks whether the networks are as the managers want them. The agent adds the examination's id and
        the time."""
