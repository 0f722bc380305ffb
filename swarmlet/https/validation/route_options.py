"""Checks the options of routes against the swarm: their secrets, login services and redirects."""

import re
from collections.abc import Iterator, Mapping

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.https.routes.options import REDIRECT
from swarmlet.https.routes.passwords import read_passwords
from swarmlet.rules.routes.spec import is_guarded, password_secrets, route_name, wildcard_of
from swarmlet.store.routes import all_routes, login_problem, route_for
from swarmlet.store.tables import Tables
from swarmlet.util.plurals import plural

PASSWORD_SECRETS_MAX = 100
"""Every router gets all of them at every change."""
_REDIRECTS_MAX = 10
_TRAEFIK_LABELS = {
    r"\.(basicauth|digestauth)\.": "basic-auth",
    r"\.forwardauth\.": "forward-auth",
    r"\.ip(allow|white)list\.": "allow",
    r"\.redirectregex\.": "redirect-to",
    r"\.middlewares\.[^.]+\.headers\.": "header",
    r"\.stripprefix": "strip-path",
    r"\.sticky": "sticky",
    r"\.server\.scheme$": "protocol",
}
"""The option that replaces a label."""


def check_options(view: Tables, spec: pb.ServiceSpec) -> None:
    """Validates the options of the spec's routes.

    Raises InvalidArgument or FailedPrecondition. Secrets are left to `check_passwords`.
    """
    routes = spec.endpoint_spec.routes
    current = view.services.by_name(spec.name) or pb.Service()
    # A login service that was removed later does not block other changes.
    accepted = [route.options.forward_auth for route in current.spec.endpoint_spec.routes]
    for route in routes:
        if route.options.forward_auth not in accepted and (problem := login_problem(view, route, spec)):
            raise InvalidArgument(f"route {route_name(route)}: {problem}")
    others = (routed.route for routed in all_routes(view) if routed.service.spec.name != spec.name)
    by_name = {route_name(route): route for route in (*others, *routes)}
    for route in routes:
        _check_redirect(route, by_name)


def check_passwords(view: Tables, spec: pb.ServiceSpec) -> None:
    """Raises InvalidArgument if a password secret that the routes gain is missing or malformed."""
    accepted = password_secrets((view.services.by_name(spec.name) or pb.Service()).spec)
    names = [name for name in password_secrets(spec) if name not in accepted]
    for name in names:
        secret = view.secrets.by_name(name)
        if secret is None:
            raise InvalidArgument(f"secret not found: {name}")
        read_passwords(name, secret.spec.data)
    if names and len({*names, *view.services.index_keys("password_secret")}) > PASSWORD_SECRETS_MAX:
        raise InvalidArgument(f"the routes of a swarm can use at most {PASSWORD_SECRETS_MAX} secrets")


def check_password_change(view: Tables, name: str, data: bytes | None) -> None:
    """Raises InvalidArgument if routes use the secret for passwords, and its new data is malformed."""
    if data is not None and view.services.count("password_secret", name):
        read_passwords(name, data)


def option_warnings(spec: pb.ServiceSpec) -> Iterator[str]:
    """Warns of routes that are more open than the user may think."""
    routes = spec.endpoint_spec.routes
    wildcards = {(route.host, route.target_port) for route in routes if is_guarded(route)}
    with_rules = {host for host, _ in wildcards}
    for route in routes:
        if route.host not in with_rules and (wildcard_of(route.host), route.target_port) in wildcards:
            yield f"the access rules of {wildcard_of(route.host)} do not apply to route {route_name(route)}"
    keys = (key.lower() for key in (*spec.labels, *spec.task_template.container_spec.labels))
    if routes and (labels := [key for key in keys if key.startswith("traefik.")]):
        options = [name for key, name in _TRAEFIK_LABELS.items() if any(re.search(key, k) for k in labels)]
        instead = f"the route {plural(len(options), 'option')} {', '.join(options)}"
        yield (
            f"the routes of {spec.name} ignore its traefik.* labels, so these protect nothing: "
            f"use {instead if options else 'route options such as basic-auth, forward-auth and allow'}"
        )
    guarded = {route.target_port: route for route in routes if is_guarded(route)}
    for port in spec.endpoint_spec.ports:
        if port.protocol == pb.PORT_PROTOCOL_TCP and port.target_port in guarded:
            yield (
                f"{spec.name} also publishes port {port.target_port}, where the access rules of "
                f"{route_name(guarded[port.target_port])} do not apply: remove the published port"
            )


def _check_redirect(start: pb.Route, by_name: Mapping[str, pb.Route]) -> None:
    """Raises InvalidArgument if the route's redirects form a loop."""
    route: pb.Route | None = start
    path = start.path
    for _ in range(_REDIRECTS_MAX):
        target = REDIRECT.fullmatch(route.options.redirect_to) if route is not None else None
        if route is None or target is None or target[3] not in (None, "80", "443"):
            return
        path = target[4] + path.removeprefix(route.path)
        route = route_for(target[2].removesuffix("."), path, by_name)
    raise InvalidArgument(f"route {route_name(start)} redirects to itself, directly or through other routes")
