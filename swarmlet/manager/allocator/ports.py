"""Published ports: one ingress port per protocol in the whole cluster belongs to one service.

Called by the allocator. Ports that the user left open are taken from 30000-32767, the
lowest free one, and are kept across updates. The scheduler keeps host-mode ports from
clashing on a node.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from swarmlet.api import pb
from swarmlet.manager.allocator import AllocationError
from swarmlet.rules.port_targets import routed_ports

DYNAMIC_PORTS = range(30000, 32768)

_Port = tuple[int, int]
"""(protocol, published port)"""


def has_ports(service: pb.Service) -> bool:
    return service.endpoint.spec == service.spec.endpoint_spec and len(service.endpoint.ports) == len(
        service.spec.endpoint_spec.ports
    )


def assigned_ports(service: pb.Service, others: list[pb.Service]) -> list[pb.PortConfig]:
    """The ports that the service's spec asks for, all with a number. Raises AllocationError."""
    ports = []
    taken = {port: other for other in others for port in _ingress_ports(other.endpoint.ports)}
    requested_for = [port for each in (service, *others) for port in each.spec.endpoint_spec.ports]
    # What another service asks for by number is left to it, even before it has it.
    avoided = {*_ingress_ports(requested_for), *taken}
    # Host-mode ports: if one was an ingress port too, the routing mesh would take its connections.
    of_hosts = {(port.protocol, port.published_port) for port in requested_for}
    for requested in service.spec.endpoint_spec.ports:
        port = pb.PortConfig()
        port.CopyFrom(requested)
        ports.append(port)
        if requested.publish_mode != pb.PUBLISH_MODE_INGRESS:
            continue
        if not requested.published_port:
            port.published_port = _keep(requested, service.endpoint.ports, avoided) or _lowest_free(
                requested, avoided | of_hosts
            )
            avoided.add((port.protocol, port.published_port))
        holder = taken.get((port.protocol, port.published_port))
        if holder is not None:
            raise AllocationError(
                f"port '{port.published_port}' is already in use by service '{holder.spec.name}' "
                f"({holder.id}) as an ingress port"
            )
    return ports


def _ingress_ports(ports: Iterable[pb.PortConfig]) -> Iterator[_Port]:
    return ((p.protocol, p.published_port) for p in routed_ports(ports))


def _keep(requested: pb.PortConfig, held: Iterable[pb.PortConfig], avoided: set[_Port]) -> int:
    """The port that the service already had for the same target, so that it stays; 0: none."""
    for port in routed_ports(held):
        is_same = (port.name, port.protocol, port.target_port) == (
            requested.name,
            requested.protocol,
            requested.target_port,
        )
        is_free = (port.protocol, port.published_port) not in avoided
        if is_same and is_free and port.published_port in DYNAMIC_PORTS:
            return port.published_port
    return 0


def _lowest_free(requested: pb.PortConfig, avoided: set[_Port]) -> int:
    for number in DYNAMIC_PORTS:
        if (requested.protocol, number) not in avoided:
            return number
    raise AllocationError(
        f"no free published port for target port {requested.target_port}: {DYNAMIC_PORTS[0]} to "
        f"{DYNAMIC_PORTS[-1]} are all in use; choose a published port yourself or remove a service"
    )
