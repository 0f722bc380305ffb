"""The name of a stored route, and the port at which a task serves it. Pure."""

from collections.abc import Iterable, Sequence

from swarmlet.api import pb


def wildcard_of(host: str) -> str:
    """The wildcard that covers a host name; for a wildcard, that is itself."""
    return "*." + host.partition(".")[2]


def route_name(route: pb.Route) -> str:
    """Returns HOST[/PATH], the part of a route that only one service may have."""
    return route.host + route.path


def route_text(route: pb.Route) -> str:
    """Returns the route as users write it, HOST[/PATH]:PORT, without the options."""
    return route_name(route) if route.options.redirect_to else f"{route_name(route)}:{route.target_port}"


def is_guarded(route: pb.Route) -> bool:
    """Whether the route has access rules that refuse some clients."""
    options = route.options
    return bool(options.basic_auth or options.allow or options.HasField("forward_auth"))


def password_secrets(spec: pb.ServiceSpec) -> list[str]:
    """Returns the names of the secrets that have the passwords of the service's routes."""
    return sorted({route.options.basic_auth for route in spec.endpoint_spec.routes} - {""})


def in_order(routes: Iterable[pb.Route]) -> list[pb.Route]:
    """Sorts routes as they are stored, so that their order makes no difference between specs."""
    return sorted(routes, key=lambda route: (route.host, route.path))


def target_ports(routes: Iterable[pb.Route]) -> set[int]:
    """Returns the task ports that the routes lead to. Redirects have none."""
    return {route.target_port for route in routes if route.target_port}


def target_in_task(route: pb.Route, task_routes: Sequence[pb.Route]) -> int | None:
    """Returns the port at which a task created with `task_routes` serves `route`; None if it does not.

    If an update has changed the route's port, the task keeps serving at the old port until it is replaced.
    """
    if route.target_port in target_ports(task_routes):
        return route.target_port
    earlier = next((old.target_port for old in task_routes if route_name(old) == route_name(route)), 0)
    return earlier if earlier and route.target_port else None


def target_in_endpoint(route: pb.Route, endpoint: pb.TaskEndpoint) -> int | None:
    """Returns the port at which a task of the endpoint table serves the route, as `target_in_task` does."""
    if not endpoint.HasField("own_routes"):
        return route.target_port
    return target_in_task(route, endpoint.own_routes.routes)
