"""Published ports: one ingress port per protocol in the whole cluster belongs to one service.

Called by the allocator. Ports that the user left open are taken from 30000-32767, the
lowest free one, and are kept across updates. The scheduler keeps host-mode ports from
clashing on a node.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain

from swarmlet.api import pb
from swarmlet.control.validation.ports import port_rivals
from swarmlet.manager.allocator import AllocationError
from swarmlet.rules.services.port_targets import mesh_ports
from swarmlet.store.tables import Tables

DYNAMIC_PORTS = range(30000, 32768)

type _Port = tuple[int, int]
"""(protocol, published port)"""


def has_ports(service: pb.Service, spec: pb.EndpointSpec) -> bool:
    """Whether the service's ports are allocated for this endpoint spec."""
    return service.endpoint.spec == spec and len(service.endpoint.ports) == len(spec.ports)


def competitors(view: Tables, service: pb.Service) -> list[pb.Service]:
    """Returns the services that may compete for this one's ports: all, if it needs a dynamic port."""
    if all(port.published_port for port in service.spec.endpoint_spec.ports):
        return port_rivals(view, service.spec, service.id)
    return [other for other in view.services if other.id != service.id]


def assigned_ports(service: pb.Service, others: list[pb.Service]) -> list[pb.PortConfig]:
    """The ports that the service's spec asks for, all with a number. Raises AllocationError."""
    ports = []
    taken = {port: other for other in others for port in _ingress_ports(other.endpoint.ports)}
    all_requested = [port for owner in (service, *others) for port in owner.spec.endpoint_spec.ports]
    # What another service asks for by number is left to it, even before it has it.
    avoided = {*_ingress_ports(all_requested), *taken}
    # Host-mode ports: if one was an ingress port too, the routing mesh would take its connections.
    host_ports = {(port.protocol, port.published_port) for port in all_requested}
    held = _dynamic_ports(service.endpoint.ports)
    # A range continues the search where its previous port was found.
    unsearched: dict[int, Iterator[int]] = defaultdict(lambda: iter(DYNAMIC_PORTS))
    for requested in service.spec.endpoint_spec.ports:
        port = pb.PortConfig()
        port.CopyFrom(requested)
        ports.append(port)
        if requested.publish_mode != pb.PUBLISH_MODE_INGRESS:
            continue
        if not requested.published_port:
            held_numbers = held.get((port.name, port.protocol, port.target_port), [])
            unused = (
                number for number in unsearched[port.protocol] if (port.protocol, number) not in host_ports
            )
            port.published_port = _first_free(requested, chain(held_numbers, unused), avoided)
            avoided.add((port.protocol, port.published_port))
        holder = taken.get((port.protocol, port.published_port))
        if holder is not None:
            raise AllocationError(
                f"port '{port.published_port}' is already in use by service '{holder.spec.name}' "
                f"({holder.id}) as an ingress port"
            )
    return ports


def _ingress_ports(ports: Iterable[pb.PortConfig]) -> Iterator[_Port]:
    return ((p.protocol, p.published_port) for p in mesh_ports(ports))


def _dynamic_ports(held: Iterable[pb.PortConfig]) -> dict[tuple[str, int, int], list[int]]:
    """Returns the numbers that a service can keep, by the port's name, protocol and target."""
    numbers: dict[tuple[str, int, int], list[int]] = defaultdict(list)
    for port in mesh_ports(held):
        if port.published_port in DYNAMIC_PORTS:
            numbers[port.name, port.protocol, port.target_port].append(port.published_port)
    return numbers


def _first_free(requested: pb.PortConfig, candidates: Iterable[int], avoided: set[_Port]) -> int:
    for number in candidates:
        if (requested.protocol, number) not in avoided:
            return number
    raise AllocationError(
        f"no free published port for target port {requested.target_port}: {DYNAMIC_PORTS[0]} to "
        f"{DYNAMIC_PORTS[-1]} are all in use; choose a published port yourself or remove a service"
    )
