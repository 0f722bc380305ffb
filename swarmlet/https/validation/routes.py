"""Validation of routes, and the rules that keep the router's name and ports free."""

from collections import Counter
from collections.abc import Collection

from swarmlet.api import networks, pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.api.modes import is_job
from swarmlet.https.routes.parsing import canonical_route
from swarmlet.https.validation.route_options import check_options
from swarmlet.rules.routes.router import ENTRY_POINTS, ROUTER_NAME
from swarmlet.rules.routes.spec import in_order, route_name
from swarmlet.store.routes import route_conflict, router_service
from swarmlet.store.tables import Tables

ROUTES_PER_SERVICE_MAX = 100
"""Every task has a copy of them."""
OPTIONS_BYTES_MAX = 64 * 1024
"""Of all routes of a service, for the same reason."""
ROUTES_MAX = 1_000
"""Traefik takes a second or so for each change of that many, and tasks wait for it before they stop."""


def canonicalize_routes(spec: pb.ServiceSpec) -> None:
    """Brings the spec's routes into their stored form. Raises InvalidArgument."""
    spec_routes = spec.endpoint_spec.routes
    if not spec_routes:
        return
    if len(spec_routes) > ROUTES_PER_SERVICE_MAX:
        raise InvalidArgument(f"a service can have at most {ROUTES_PER_SERVICE_MAX} routes")
    if is_job(spec.mode):
        raise InvalidArgument("jobs cannot have routes: their tasks end")
    if sum(route.options.ByteSize() for route in spec_routes) > OPTIONS_BYTES_MAX:
        raise InvalidArgument(f"the options of a service's routes can have {OPTIONS_BYTES_MAX} bytes in all")
    routes = in_order(map(canonical_route, spec_routes))
    name, count = Counter(map(route_name, routes)).most_common(1)[0]
    if count > 1:
        raise InvalidArgument(f"route {name} is given {count} times")
    del spec_routes[:]
    spec_routes.extend(routes)


def check_routes(view: Tables, spec: pb.ServiceSpec, moving: Collection[str] = ()) -> None:
    """Raises InvalidArgument or FailedPrecondition if the spec's routes or ports collide with others'."""
    current = view.services.by_name(spec.name)
    if spec.endpoint_spec.is_router or (current is None and spec.name == ROUTER_NAME):
        raise InvalidArgument(f"the swarm makes {ROUTER_NAME} itself, with the first route")
    before = pb.ServiceSpec() if current is None else current.spec
    port = _router_port(view, spec, before)
    if not (port or spec.endpoint_spec.routes):
        return
    routed = [service for service in view.services.find("routed", True) if service.spec.name != spec.name]
    if not spec.endpoint_spec.routes:
        if routed:
            raise InvalidArgument(
                f"port '{port}' is already in use by the routes of service '{routed[0].spec.name}': "
                "give this service a route instead, or publish another port"
            )
        return
    if conflict := route_conflict(view, spec, moving):
        raise InvalidArgument(conflict)
    check_options(view, spec)
    if sum(len(other.endpoint_spec.routes) for other in (spec, *(s.spec for s in routed))) > ROUTES_MAX:
        raise InvalidArgument(f"a swarm can have at most {ROUTES_MAX} routes")
    for attachment in spec.task_template.networks:
        network = view.networks.get(attachment.target) or view.networks.by_name(attachment.target)
        if network is not None and networks.driver_of(network.spec) in ("host", "null"):
            raise InvalidArgument(f"routes cannot reach tasks on the network {network.spec.name}")
    _check_router_can_run(view, spec, before)


def _check_router_can_run(view: Tables, spec: pb.ServiceSpec, before: pb.ServiceSpec) -> None:
    """Raises a SwarmletError if a service has the router's name or publishes one of its ports."""
    if view.services.by_name(ROUTER_NAME) is not None and router_service(view) is None:
        raise FailedPrecondition(
            f"routes need the service name {ROUTER_NAME}: remove the service that has it"
        )
    # Others' ports are in the way only of a service's first route.
    numbers = () if before.endpoint_spec.routes else ENTRY_POINTS.values()
    services = (
        other for number in numbers for other in view.services.find("port", (pb.PORT_PROTOCOL_TCP, number))
    )
    for other in (spec, *(service.spec for service in services if service.spec.name != spec.name)):
        if not other.endpoint_spec.is_router and (port := _router_port(view, other)):
            raise InvalidArgument(
                f"routes need port '{port}', which is already in use by service '{other.name}': "
                "remove that published port first"
            )


def _router_port(view: Tables, spec: pb.ServiceSpec, before: pb.ServiceSpec | None = None) -> int:
    """A port of the router that the spec publishes, and `before` does not; 0: none.

    Ports in host mode count only while the router is on all nodes; else the scheduler keeps them apart.
    """
    has_constraints = bool((view.cluster() or pb.Cluster()).spec.router.constraints)
    for port in spec.endpoint_spec.ports:
        is_elsewhere = has_constraints and port.publish_mode == pb.PUBLISH_MODE_HOST
        is_same = port.protocol == pb.PORT_PROTOCOL_TCP and port.published_port in ENTRY_POINTS.values()
        if is_same and not is_elsewhere and (before is None or port not in before.endpoint_spec.ports):
            return port.published_port
    return 0
