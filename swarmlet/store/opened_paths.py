"""The paths that lose their access rules when services change."""

from collections.abc import Iterator, Mapping

from swarmlet.api import pb
from swarmlet.rules.routes.spec import is_guarded, route_name, wildcard_of
from swarmlet.store.routes import all_routes, route_for
from swarmlet.store.tables import Tables


def opened_paths(view: Tables, change: pb.PreviewLossesRequest) -> Iterator[pb.Loss]:
    """Yields a loss for each routed path that the change leaves reachable without its access rules."""
    if not any(_has_new_routes(view, spec) for spec in change.specs):
        return
    changed = {spec.name for spec in change.specs}
    before, after, old_owners, new_owners = {}, {}, {}, {}
    for route, owner in all_routes(view):
        name = route_name(route)
        before[name], old_owners[name] = route, owner.spec.name
        if owner.spec.name not in changed and owner.id not in change.removed_service_ids:
            after[name], new_owners[name] = route, owner.spec.name
    if not any(map(is_guarded, before.values())):
        return
    for spec in change.specs:
        for route in spec.endpoint_spec.routes:
            after[route_name(route)], new_owners[route_name(route)] = route, spec.name
    for host, path in _affected_paths(before, after):
        name = host + path
        old, new = (route_for(host, path, routes) for routes in (before, after))
        if old is None or new is None or not is_guarded(old) or is_guarded(new) or new.options.redirect_to:
            continue
        service, former_owner = new_owners[route_name(new)], old_owners[route_name(old)]
        # A route that keeps its name is the same page, also if it moves to another service.
        is_renamed = view.services.by_name(service) is None and former_owner not in new_owners.values()
        if service == former_owner or is_renamed or route_name(new) == route_name(old):
            through = "" if route_name(new) == name else f", through the route {route_name(new)}"
            text = f"route {name} loses its access rules, and is open to everybody{through}"
            yield pb.Loss(kind=pb.LOSS_KIND_PATH_OPENS, service=service, text=text)


def _affected_paths(before: Mapping[str, pb.Route], after: Mapping[str, pb.Route]) -> list[tuple[str, str]]:
    """Returns the hosts and paths whose requests may take another route, or one with other options.

    A wildcard only matches names without a route, so a name's first route takes all its paths from it.
    """
    routes = {**before, **after}
    changed = [route for name, route in routes.items() if before.get(name) != after.get(name)]
    old_hosts = {route.host for route in before.values()}
    new_hosts = {route.host for route in after.values()}
    wildcards = [route for route in routes.values() if route.host.startswith("*.")]
    paths = {(route.host, route.path) for route in changed}
    for host in old_hosts ^ new_hosts:
        paths.update((host, route.path) for route in wildcards if route.host == wildcard_of(host))
    return sorted(paths)


def _has_new_routes(view: Tables, spec: pb.ServiceSpec) -> bool:
    current = view.services.by_name(spec.name) or pb.Service()
    return spec.endpoint_spec.routes != current.spec.endpoint_spec.routes
