"""Queries about routes, for control, the dispatcher, the dashboard and the leader's controllers."""

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.rules.routes.router import ROUTER_NAME
from swarmlet.rules.routes.spec import is_guarded, route_name, target_ports, wildcard_of
from swarmlet.rules.services.updates import last_good_spec
from swarmlet.store.tables import Tables

if TYPE_CHECKING:
    from swarmlet.store.watch import ObjectChange


class ServiceRoute(NamedTuple):
    route: pb.Route
    service: pb.Service


def all_routes(view: Tables) -> list[ServiceRoute]:
    """Returns the routes of all services, sorted by host and path."""
    services = view.services.find("routed", True)
    entries = (ServiceRoute(route, owner) for owner in services for route in owner.spec.endpoint_spec.routes)
    return sorted(entries, key=lambda entry: (entry.route.host, entry.route.path))


def routed_hosts(view: Tables) -> list[str]:
    """The names that have a route, sorted; in lower case and ASCII."""
    return sorted(view.services.index_keys("route_host"))


def route_for(host: str, path: str, by_name: Mapping[str, pb.Route]) -> pb.Route | None:
    """Returns the route that a request takes: that with the longest path, or else a wildcard's."""
    segments = path.split("/")
    paths = ["/".join(segments[:length]) for length in range(len(segments), 0, -1)]
    if not any(route.host == host for route in by_name.values()):
        host = wildcard_of(host)
    names = (host + prefix for prefix in paths)
    return next(filter(None, map(by_name.get, names)), None)


def routes_of_task(service: pb.Service, task: pb.Task) -> Sequence[pb.Route]:
    """Returns the routes by which `target_in_task` finds the task's port for each route of its service.

    A task from before an update serves a route at its earlier port, but routers apply the present access
    rules. If those differ from the rules that guarded this port, the earlier route is left out.
    """
    routes, ports = service.spec.endpoint_spec.routes, target_ports(task.endpoint.spec.routes)
    if target_ports(routes) <= ports:
        return task.endpoint.spec.routes
    # Names and rules may have changed since the task was created, since that replaces no task.
    last_good = last_good_spec(service).endpoint_spec.routes
    served = last_good if target_ports(last_good) <= ports else task.endpoint.spec.routes
    earlier = {
        route_name(route): route
        for route in (*served, *service.previous_spec.endpoint_spec.routes)
        if route.target_port in ports
    }
    present = {route_name(route): route for route in routes}
    opened = {
        (route_name(successor), guarded.target_port)
        for guarded in filter(is_guarded, earlier.values())
        if (successor := route_for(guarded.host, guarded.path, present))
        and _access_rules(successor) != _access_rules(guarded)
    }
    safe = [route for name, route in earlier.items() if (name, route.target_port) not in opened]
    # Other routes may lead to the remaining ports.
    return [*safe, *(pb.Route(target_port=port) for port in sorted(ports - target_ports(safe)))]


def _access_rules(route: pb.Route) -> object:
    options = route.options
    return set(options.allow), options.basic_auth, options.forward_auth


def changes_routes(change: ObjectChange) -> bool:
    """Whether a service has gained or lost a route."""
    return isinstance(change.current, pb.Service) and _routes_of(change.old) != _routes_of(change.new)


def route_conflict(view: Tables, spec: pb.ServiceSpec, moving: Collection[str] = ()) -> str:
    """Names a route that the spec would gain, and that another service has; empty if there is none.

    The routes in `moving` may be those of another service of the same stack.
    """
    stack = spec.labels.get(STACK_LABEL)
    for name in map(route_name, spec.endpoint_spec.routes):
        holders = view.services.find("route", name)
        if any(holder.spec.name == spec.name for holder in holders):
            continue
        for holder in holders:
            if not (name in moving and stack and holder.spec.labels.get(STACK_LABEL) == stack):
                return f"route {name} is already in use by service {holder.spec.name}"
    return ""


def login_problem(view: Tables, route: pb.Route, owner: pb.ServiceSpec) -> str:
    """Says why routers cannot ask the login service of a route of `owner`; empty if they can, or need not."""
    auth = route.options.forward_auth
    if not auth.service:
        return ""
    login = pb.Service(spec=owner) if auth.service == owner.name else view.services.by_name(auth.service)
    if login is None:
        return f"its login service {auth.service} does not exist"
    if auth.port not in target_ports(login.spec.endpoint_spec.routes):
        return f"its login service {auth.service} needs a route of its own to port {auth.port}"
    return ""


def router_service(view: Tables) -> pb.Service | None:
    service = view.services.by_name(ROUTER_NAME)
    return service if service is not None and service.spec.endpoint_spec.is_router else None


def _routes_of(service: object) -> list[pb.Route]:
    return list(service.spec.endpoint_spec.routes) if isinstance(service, pb.Service) else []
