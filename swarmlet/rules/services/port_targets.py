"""The target ports of a task, and when a change of published ports requires a new task. Pure.

Three parties must come to the same result: the managers, which replace tasks and send the endpoint table; the
nodes, which apply it; and the command line, which waits for both.
"""

from collections.abc import Callable, Iterable, Iterator

from swarmlet.api import pb
from swarmlet.rules.routes.spec import target_ports

ALL_IPV6 = "::"
IN_USE_ON_HOST = "in use on the host by"
"""Part of the error for a port that a program on the host has bound. Commands match on this text."""


def mesh_ports(ports: Iterable[pb.PortConfig]) -> list[pb.PortConfig]:
    """Returns the ingress ports that have been assigned a published port number."""
    return [port for port in ports if port.publish_mode == pb.PUBLISH_MODE_INGRESS and port.published_port]


def in_use_by(program: str) -> str:
    """Returns the error text for a port that this program of the host has bound."""
    return f"{IN_USE_ON_HOST} {program}"


def is_ipv6_only(port: pb.PortConfig) -> bool:
    return ":" in port.host_ip


def ipv6_address(host_ip: str, *, publish_ipv6: bool) -> str:
    """Returns the IPv6 address on which a port with this `host_ip` is published; empty if there is none."""
    if ":" in host_ip:
        return host_ip
    return ALL_IPV6 if publish_ipv6 and not host_ip else ""


def targets_in_task(task_ports: Iterable[pb.PortConfig]) -> Callable[[pb.PortConfig], int | None]:
    """Returns a function that maps a service's published port to the task's target port, or to None.

    The task was created with `task_ports`. There may be thousands, so they are indexed once. A
    port is first looked up by its target, whichever published number the task had for that target. If the
    task lacks the target, an update has changed it: the task keeps serving the published port at the old
    target until the task is replaced.
    """
    ingress = [port for port in task_ports if port.publish_mode == pb.PUBLISH_MODE_INGRESS]
    targets = {(port.protocol, port.target_port) for port in ingress}
    by_number = {(port.protocol, port.published_port): port.target_port for port in reversed(ingress)}

    def target(published: pb.PortConfig) -> int | None:
        if (published.protocol, published.target_port) in targets:
            return published.target_port
        return by_number.get((published.protocol, published.published_port))

    return target


def with_targets(
    service: pb.ServiceEndpoints,
) -> Iterator[tuple[pb.TaskEndpoint, Callable[[pb.PortConfig], int | None]]]:
    """Yields each task's endpoint, with a function that maps a published port to that task's target port."""
    # Nearly all tasks have the service's own ports.
    shared = targets_in_task(service.ports)
    for endpoint in service.endpoints:
        yield endpoint, targets_in_task(endpoint.ports) if endpoint.ports else shared


def serves(task_endpoint: pb.EndpointSpec, desired: pb.EndpointSpec) -> bool:
    """Whether a task that was made for `task_endpoint` can stay when its service publishes `desired`.

    Nodes can renumber or remove a published ingress port, and change the names of routes, without a new task.
    A port in host mode belongs to the container.
    """
    if task_endpoint == desired:
        return True
    if desired.routes and not target_ports(desired.routes) <= target_ports(task_endpoint.routes):
        return False
    return _targets(desired) <= _targets(task_endpoint) and _on_host(desired) == _on_host(task_endpoint)


def ports_of_task(spec: pb.EndpointSpec) -> list[object]:
    """Returns the sorted ingress targets, host-mode ports and route targets: all that `serves` compares."""
    return [sorted(_targets(spec)), sorted(_on_host(spec)), sorted(target_ports(spec.routes))]


def _targets(spec: pb.EndpointSpec) -> set[tuple[int, int]]:
    """Returns the protocol and target port of each ingress port."""
    return {
        (port.protocol, port.target_port)
        for port in spec.ports
        if port.publish_mode == pb.PUBLISH_MODE_INGRESS
    }


def _on_host(spec: pb.EndpointSpec) -> set[tuple[int, int, int, str]]:
    """Returns the protocol, target port, published port and address of each host-mode port."""
    return {
        (port.protocol, port.target_port, port.published_port, port.host_ip)
        for port in spec.ports
        if port.publish_mode == pb.PUBLISH_MODE_HOST
    }
