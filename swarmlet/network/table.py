"""The interface between the agent and its node's networks: the endpoint table and its consumers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Generic, Protocol, TypeVar

from swarmlet.api import pb
from swarmlet.rules.services.port_targets import ipv6_address

T = TypeVar("T")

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
    their kernel are listed, and only they receive the list."""
    overlay_keys: pb.OverlayKeys | None = field(default=None, repr=False)
    """The keys of encrypted networks; None: not known (yet). Never stored on disk."""
    publish_ipv6: bool = False
    """Whether ports that are published on all addresses are published on those of IPv6 too."""
    overlay_filter: bool = False
    """Whether VXLAN packets are accepted only from the addresses of `nodes`."""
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

    def preserves_ipv6(self, ports: Iterable[pb.PortConfig]) -> bool:
        """Whether one of these ports has source=preserve and is published over IPv6."""
        preserving = (port for port in ports if port.source == pb.PORT_SOURCE_PRESERVE)
        return any(ipv6_address(port.host_ip, publish_ipv6=self.publish_ipv6) for port in preserving)


class ServiceReader(Generic[T]):
    """Applies a function to the services of successive tables, and caches the results.

    The result for a service is kept for as long as the table has the same object, so that only changed
    services are read again.
    """

    def __init__(self, read_one: Callable[[pb.ServiceEndpoints], T]) -> None:
        self._read_one = read_one
        self._known: dict[str, tuple[pb.ServiceEndpoints, T]] = {}

    def read(self, services: Iterable[pb.ServiceEndpoints]) -> list[T]:
        """Returns the result of `read_one` for each service, cached for those that have not changed."""
        before, self._known = self._known, {}
        found = []
        for service in services:
            known = before.get(service.service_id)
            if known is None or known[0] is not service:
                known = service, self._read_one(service)
            self._known[service.service_id] = known
            found.append(known[1])
        return found


class ServiceProxy(Protocol):
    async def apply(self, table: EndpointTable) -> None:
        """Applies the whole endpoint table.

        Returns when no new connections go to tasks that left the table, and their open connections have ended
        or had 1.5 s to do so.
        """

    async def expose(
        self, task_id: str, addresses: Sequence[pb.EndpointAddress]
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
