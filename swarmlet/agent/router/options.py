"""Translates the options of routes, and trusted proxies, into Traefik's routers and middlewares.

Traefik drops a router whose middleware is missing or invalid, and a shorter route then gets its requests.
So a route whose secret or login service is missing keeps a valid router, which responds 503.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from swarmlet.api import pb
from swarmlet.api.routes.older_nodes import is_guarded, real_routes
from swarmlet.api.routes.router import AGENT_ENTRY_POINT, AGENT_PORT
from swarmlet.api.routes.spec import PATH_LENGTH_MAX, route_name
from swarmlet.network.table import EndpointTable

PRIORITY_STEP: Final = 4
"""Between the priorities of routes. A route also uses the one above its own, and the one below."""
UNAVAILABLE: Final = "route:unavailable"
"""A service without servers."""
REFUSE: Final = {"ipAllowList": {"sourceRange": ["255.255.255.255/32"]}}
"""A middleware that responds 403, since no client has this address."""
USER_HEADER: Final = "X-Forwarded-User"

_PRIORITY_ABOVE_ROUTES: Final = PRIORITY_STEP * (PATH_LENGTH_MAX + 2)
_PASSWORDS: Final = "passwords:"
_RECORD: Final = "agent:options"
_SLASH: Final = r"(/|\\|%2f|%5c)"
# Traefik lets a trusted proxy set these, and most proxies pass on what their client has sent.
_FORGEABLE: Final = ("X-Forwarded-Host", "X-Forwarded-Method", "X-Forwarded-Prefix", "X-Forwarded-Uri")

Json = dict[str, Any]


@dataclass(frozen=True)
class Access:
    """What decides about requests, besides the routes themselves."""

    passwords: Mapping[str, str] = field(default_factory=dict, repr=False)
    """As in RoutePasswords."""
    trusted_proxies: Sequence[str] = ()
    keeps_paths: bool = False
    """Traefik does not resolve "." and ".." in paths before it chooses a route."""


class OptionTranslator:
    """Adds routes to the sections `routers` and `middlewares` of one configuration."""

    def __init__(self, table: EndpointTable, access: Access, routers: Json, middlewares: Json) -> None:
        self._access = access
        self._routers = routers
        self._middlewares = middlewares
        # The requests of a route that is moving may go to another service, which must not decide on logins.
        owners = Counter(route_name(route) for service in table.services for route in real_routes(service))
        self._routes_to = {
            (service.service_name, route.target_port): route
            for service in table.services
            for route in reversed(real_routes(service))
            if owners[route_name(route)] == 1
        }
        self._from_proxy = " || ".join(f"ClientIP(`{each}`)" for each in access.trusted_proxies)

    def add_route(self, route: pb.Route, host_rule: str, plain: Json) -> None:
        """Adds the routers of a route. `plain` is the one that it would have without options and proxies."""
        name = traefik_name(route)
        direct = self._routers[name] = self._with_options(route, plain, proxies=())
        if is_guarded(route):
            self._refuse_spellings(route, host_rule, plain)
        if self._from_proxy:
            self._add_proxied(name, direct, self._with_options(route, plain, self._access.trusted_proxies))

    def _add_proxied(self, name: str, direct: Json, proxied: Json) -> None:
        """Adds routers for the requests of trusted proxies: on HTTPS if they differ, and on HTTP."""
        if not self._from_proxy:
            return
        rule = f"{proxied['rule']} && ({self._from_proxy})"
        if proxied != direct:
            self._routers[f"{name}:proxied"] = proxied | {"rule": rule, "priority": direct["priority"] + 1}
        # The proxy has ended TLS. A redirect to HTTPS would bring the client back here.
        self._routers[f"{name}:http"] = {key: value for key, value in proxied.items() if key != "tls"} | {
            "entryPoints": ["http"],
            "rule": f"{rule} && HeaderRegexp(`X-Forwarded-Proto`, `^(https|wss)$`)",
        }

    def _with_options(self, route: pb.Route, plain: Json, proxies: Sequence[str]) -> Json:
        """Returns the router for requests that come through `proxies`; without any, directly."""
        options, name = route.options, traefik_name(route)
        login = self._routes_to.get((options.forward_auth.service, options.forward_auth.port))
        passwords = self._access.passwords.get(options.basic_auth)
        if (options.basic_auth and not passwords) or (options.HasField("forward_auth") and login is None):
            return plain | {"service": UNAVAILABLE}
        chain: Json = {}
        if options.headers:
            chain[f"{name}:headers"] = {"headers": {"customResponseHeaders": dict(options.headers)}}
        if options.allow:
            # The client is the last address in X-Forwarded-For that is not a trusted proxy.
            strategy = {"ipStrategy": {"excludedIPs": list(proxies)}} if proxies else {}
            key = f"{name}:allow-proxied" if proxies else f"{name}:allow"
            chain[key] = {"ipAllowList": {"sourceRange": list(options.allow)} | strategy}
        if passwords:
            settings = {"realm": "Restricted", "removeHeader": True, "headerField": USER_HEADER}
            chain[_PASSWORDS + options.basic_auth] = {
                "basicAuth": {"users": passwords.split("\n")} | settings
            }
        if login is not None and options.HasField("forward_auth"):
            if proxies:
                chain["login:reset"] = {"headers": {"customRequestHeaders": dict.fromkeys(_FORGEABLE, "")}}
            chain[f"{name}:login"] = self._forward_auth(options.forward_auth, login)
        if options.redirect_to:
            chain[f"{name}:redirect"] = _redirect(route)
        if options.strip_path:
            chain[f"{name}:strip"] = {"stripPrefix": {"prefixes": [route.path]}}
        self._middlewares.update(chain)
        return plain | {"middlewares": [*chain, *plain["middlewares"]]}

    def _forward_auth(self, auth: pb.ForwardAuth, login: pb.Route) -> Json:
        """Returns the middleware that asks the tasks behind the route `login`.

        It takes a single URL. That leads back to the router, which balances and retries.
        """
        name, prefix = f"login:{auth.service}:{auth.port}", f"/login/{auth.service}/{auth.port}"
        headers = {"Host": login.host.lstrip("*."), "X-Forwarded-Prefix": ""}
        chain = {
            f"{name}:strip": {"stripPrefix": {"prefixes": [prefix]}},
            f"{name}:headers": {"headers": {"customRequestHeaders": headers}},
        }
        self._middlewares.update(chain)
        self._routers[name] = {
            "entryPoints": [AGENT_ENTRY_POINT],
            "rule": f"PathPrefix(`{prefix}/`)",
            "middlewares": [*chain, "retry"],
            "service": traefik_name(login),
        }
        settings = {
            "address": f"http://127.0.0.1:{AGENT_PORT}{prefix}{auth.path or '/'}",
            # The entry point has removed these headers from the requests of all but trusted proxies.
            "trustForwardHeader": True,
            "preserveLocationHeader": True,
        }
        return {
            "forwardAuth": settings | ({"authResponseHeaders": list(auth.headers)} if auth.headers else {})
        }

    def _refuse_spellings(self, route: pb.Route, host_rule: str, plain: Json) -> None:
        """Adds routers that refuse what servers may read as a guarded path, but Traefik does not.

        Examples are /ADMIN, /;x/admin and /x/..%2Fadmin, which another route would serve without the guard.
        """
        # Dots lead out of any route of the name, also a longer one.
        refused = {f"{route.host}:dots": (f"{_SLASH}[.][.]?({_SLASH}|;)", _PRIORITY_ABOVE_ROUTES)}
        if route.path:
            # Servlet containers drop the parameters of each segment, and then the empty segments.
            separator = f"((;[^/]*)?{_SLASH})+"
            segments = "".join(separator + re.escape(each) for each in route.path.split("/")[1:])
            refused[f"{traefik_name(route)}:spellings"] = (
                f"^{segments}({_SLASH}|;|$)",
                plain["priority"] - 1,
            )
        self._middlewares["refuse"] = REFUSE
        for name, (pattern, priority) in refused.items():
            router = self._routers[name] = plain | {
                "rule": f"{host_rule} && PathRegexp(`(?i){pattern}`)",
                "priority": priority,
                "middlewares": ["refuse"],
                "service": UNAVAILABLE,
            }
            self._add_proxied(name, router, router)


def traefik_name(route: pb.Route) -> str:
    """Returns the name of a route's service. Those of its routers are the same, or continue with a colon."""
    # Traefik reads "@" as the beginning of a provider's name.
    return route_name(route).replace("@", "%40")


def recorded_routes(table: EndpointTable) -> Json:
    """Returns an unused middleware that records which routes with options the table has."""
    routes = (route for service in table.services for route in service.routes if route.HasField("options"))
    digest = hashlib.sha256(b"".join(sorted(route.SerializeToString(deterministic=True) for route in routes)))
    return {_RECORD: {"headers": {"customRequestHeaders": {"Digest": digest.hexdigest()}}}}


def passwords_in(text: bytes, table: EndpointTable) -> dict[str, str]:
    """Returns the passwords that a configuration was made with.

    Raises LookupError if it has other options than `table`: a table from the disk may lack the newest guard.
    """
    middlewares = json.loads(text)["http"]["middlewares"]
    if _RECORD in middlewares and middlewares[_RECORD] != recorded_routes(table)[_RECORD]:
        raise LookupError("the table has other options than the router")
    return {
        name.removeprefix(_PASSWORDS): "\n".join(middleware["basicAuth"]["users"])
        for name, middleware in middlewares.items()
        if "basicAuth" in middleware
    }


def _redirect(route: pb.Route) -> Json:
    pattern = f"^https?://[^/?]+{re.escape(route.path)}([/?].*)?$"
    replacement = route.options.redirect_to.replace("$", "$$") + "${1}"
    return {"redirectRegex": {"regex": pattern, "replacement": replacement, "permanent": True}}
