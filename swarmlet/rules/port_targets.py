"""The target ports of a task, and when a change of published ports requires a new task. Pure.

Shared by all that have to come to the same result: the managers, which replace tasks and tell nodes where
requests go; the nodes, which may be told by an older manager; and the command line, which waits for both.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from swarmlet.api import pb
from swarmlet.rules.routes.spec import target_ports

ALL_IPV6 = "::"
IN_USE_ON_HOST = "in use on the host by"
"""In the error of a port that a program of the host has. Commands recognise such errors by it."""
_NOWHERE = "192.0.0.8"
"""The IPv4 dummy address (RFC 7600), which no host has."""


def routed_ports(ports: Iterable[pb.PortConfig]) -> list[pb.PortConfig]:
    """Those that every node publishes, once they have a number."""
    return [p for p in ports if p.publish_mode == pb.PUBLISH_MODE_INGRESS and p.published_port]


def in_use_by(program: str) -> str:
    return f"{IN_USE_ON_HOST} {program}"


def is_ipv6_only(port: pb.PortConfig) -> bool:
    return ":" in port.host_ip


def ipv6_address(host_ip: str, *, publish_ipv6: bool) -> str:
    """Where a port with this `host_ip` is published over IPv6, by the swarm's setting; empty: nowhere."""
    if ":" in host_ip:
        return host_ip
    return ALL_IPV6 if publish_ipv6 and not host_ip else ""


def hide_ipv6_addresses(service: pb.ServiceEndpoints) -> None:
    """Prepares an entry for nodes: older versions fail on an IPv6 address, and must not publish the port."""
    for port in filter(is_ipv6_only, service.ports):
        service.ipv6_ports.append(port)
        port.host_ip = _NOWHERE


def with_ipv6_addresses(service: pb.ServiceEndpoints) -> pb.ServiceEndpoints:
    """The entry as it was before `hide_ipv6_addresses`."""
    if not service.ipv6_ports:
        return service
    addresses = {(port.protocol, port.published_port): port.host_ip for port in service.ipv6_ports}
    restored = pb.ServiceEndpoints()
    restored.CopyFrom(service)
    restored.ClearField("ipv6_ports")
    for port in restored.ports:
        port.host_ip = addresses.get((port.protocol, port.published_port), port.host_ip)
    return restored


def targets_in_task(own: Iterable[pb.PortConfig]) -> Callable[[pb.PortConfig], int | None]:
    """Makes a function that says where a task serves a port that its service publishes now; None: nowhere.

    `own` are the ports that the task was made with, perhaps thousands, of which only this call reads all.
    A published port is looked up by its target, whatever the task published that as. If the task does not
    have the target, an update gives the published port another one: until the task is replaced, it goes on
    at the old one.
    """
    ingress = [p for p in own if p.publish_mode == pb.PUBLISH_MODE_INGRESS]
    targets = {(p.protocol, p.target_port) for p in ingress}
    by_number = {(p.protocol, p.published_port): p.target_port for p in reversed(ingress)}

    def target(published: pb.PortConfig) -> int | None:
        if (published.protocol, published.target_port) in targets:
            return published.target_port
        return by_number.get((published.protocol, published.published_port))

    return target


def with_targets(
    service: pb.ServiceEndpoints,
) -> Iterator[tuple[pb.TaskEndpoint, Callable[[pb.PortConfig], int | None]]]:
    """The service's tasks, each with its `targets_in_task`."""
    # Nearly all tasks have the service's own ports.
    shared = targets_in_task(service.ports)
    for endpoint in service.endpoints:
        yield endpoint, targets_in_task(endpoint.ports) if endpoint.ports else shared


def serves(own: pb.EndpointSpec, desired: pb.EndpointSpec) -> bool:
    """Whether a task that was made for `own` can stay when its service publishes `desired`.

    What an ingress port is published as, and that one is published no more, is the business of the
    nodes, and so are the names of routes; a port in host mode belongs to the container.
    """
    if own == desired:
        return True
    if desired.routes and not target_ports(desired.routes) <= target_ports(own.routes):
        return False
    return _targets(desired) <= _targets(own) and _on_host(desired) == _on_host(own)


def ports_of_task(spec: pb.EndpointSpec) -> list[object]:
    """All that `serves` compares, in a fixed order."""
    return [sorted(_targets(spec)), sorted(_on_host(spec)), sorted(target_ports(spec.routes))]


def _targets(spec: pb.EndpointSpec) -> set[tuple[int, int]]:
    return {(p.protocol, p.target_port) for p in spec.ports if p.publish_mode == pb.PUBLISH_MODE_INGRESS}


def _on_host(spec: pb.EndpointSpec) -> set[tuple[int, int, int, str]]:
    return {
        (p.protocol, p.target_port, p.published_port, p.host_ip)
        for p in spec.ports
        if p.publish_mode == pb.PUBLISH_MODE_HOST
    }
