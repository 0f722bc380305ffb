"""Whether a service's published ports are free in the cluster.

A routed (ingress) port is taken in the whole cluster, a host port only on its node: services may share it,
and the scheduler keeps them apart.
"""

from collections.abc import Collection, Iterable, Iterator

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.networks import ENCRYPTED_DATA_PATH_PORT, VXLAN_PORT, vxlan_id, vxlan_port
from swarmlet.control.validation.admission import AdmissionChecks
from swarmlet.store.tables import Tables
from swarmlet.transport.addresses import ALTERNATE_PORT, split_address, tls_ports

type _Port = tuple[int, int]


def check_ports(
    view: Tables,
    spec: pb.ServiceSpec,
    checks: AdmissionChecks,
    current: pb.Service,
    *,
    moving: Collection[str] = (),
) -> None:
    """Raises a SwarmletError if another service or the swarm uses a port or route that the service gains."""
    for check in checks.service_endpoint:
        check(view, spec, moving)
    _check_own_ports(view, _gained(spec, current, pb.PUBLISH_MODE_INGRESS) - _accepted_earlier(current))
    # The router comes and goes with the routes, whose own check keeps its ports free.
    others = (
        other for other in port_rivals(view, spec, current.id) if not other.spec.endpoint_spec.is_router
    )
    if conflict := port_conflict(spec, current, others):
        raise InvalidArgument(conflict)


def port_rivals(view: Tables, spec: pb.ServiceSpec, service_id: str) -> list[pb.Service]:
    """Returns the other services that have or request the number of one of the spec's published ports."""
    keys = ((port.protocol, port.published_port) for port in spec.endpoint_spec.ports)
    rivals = {other.id: other for key in keys for other in view.services.find("port", key)}
    return [other for other in rivals.values() if other.id != service_id]


def port_conflict(spec: pb.ServiceSpec, current: pb.Service, others: Iterable[pb.Service]) -> str:
    """Says which port that the service gains with `spec` one of the others has; empty if all are free."""
    routed = _gained(spec, current, pb.PUBLISH_MODE_INGRESS)
    on_host = _gained(spec, current, pb.PUBLISH_MODE_HOST)
    for holder in others:
        for port in (*holder.spec.endpoint_spec.ports, *_chosen_ports(holder)):
            key = (port.protocol, port.published_port)
            is_on_host = port.publish_mode == pb.PUBLISH_MODE_HOST
            if key in routed or (key in on_host and not is_on_host):
                kind = "a host-published port" if is_on_host else "an ingress port"
                return (
                    f"port '{port.published_port}' is already in use "
                    f"by service '{holder.spec.name}' ({holder.id}) as {kind}"
                )
    return ""


def _gained(spec: pb.ServiceSpec, current: pb.Service, mode: pb.PublishMode.ValueType) -> set[_Port]:
    """Returns the spec's ports in that mode which the service does not publish yet."""
    present = (*current.spec.endpoint_spec.ports, *_chosen_ports(current))
    return _ports(spec.endpoint_spec.ports, mode) - _ports(present, mode)


def _accepted_earlier(service: pb.Service) -> set[_Port]:
    """Returns the managers' alternate port if the previous spec publishes it, as version 0.1 allowed."""
    ports = _ports(service.previous_spec.endpoint_spec.ports, pb.PUBLISH_MODE_INGRESS)
    return ports & {(pb.PORT_PROTOCOL_TCP, ALTERNATE_PORT)}


def _chosen_ports(service: pb.Service) -> Iterator[pb.PortConfig]:
    """Returns the ports that the cluster chose, without those that an update is about to free."""
    left_open = {
        (p.protocol, p.target_port) for p in service.spec.endpoint_spec.ports if not p.published_port
    }
    return (p for p in service.endpoint.ports if (p.protocol, p.target_port) in left_open)


def _check_own_ports(view: Tables, routed: set[_Port]) -> None:
    """Refuses the ports that managers and overlays use: an ingress port is taken on every host."""
    protocols = {protocol for protocol, _ in routed}
    if pb.PORT_PROTOCOL_UDP in protocols:
        overlays = {vxlan_port(network) for network in view.networks if vxlan_id(network)}
        overlays |= {cluster.data_path_port or VXLAN_PORT for cluster in view.clusters}
        for port in overlays | {ENCRYPTED_DATA_PATH_PORT}:
            if (pb.PORT_PROTOCOL_UDP, port) in routed:
                raise InvalidArgument(
                    f"port '{port}' is already in use by the cluster's overlay networks; publish another one"
                )
    if pb.PORT_PROTOCOL_TCP not in protocols:
        return
    for node in view.nodes.find("manager", True):
        _, cluster_port = split_address(node.manager_status.addr)
        join_ports = tls_ports(cluster_port)
        for port in (cluster_port, *join_ports):
            if (pb.PORT_PROTOCOL_TCP, port) in routed:
                name = node.description.hostname or node.id
                # Workers listen on the join port too.
                way_out = "" if port == join_ports[0] else ", or this one with mode=host on other nodes"
                raise InvalidArgument(
                    f"port '{port}' is already in use by manager '{name}'; publish another one{way_out}"
                )


def _ports(ports: Iterable[pb.PortConfig], mode: pb.PublishMode.ValueType) -> set[_Port]:
    """Returns (protocol, published port) of the ports in that mode that have a fixed number."""
    return {(p.protocol, p.published_port) for p in ports if p.published_port and p.publish_mode == mode}
