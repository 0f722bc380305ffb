"""Translates the options of routes, and trusted proxies, into Traefik's routers and middlewares.

Traefik drops a router whose middleware is missing or invalid, and a shorter route then gets its requests.
So a route whose secret or login service is missing keeps a valid router, which responds 503.
"""

import hashlib
import json
import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from swarmlet.api import pb
from swarmlet.https.agent.user_headers import (
    PASS,
    PASS_PATH,
    PASS_ROUTER,
    USER_HEADER,
    any_spelling,
    removing,
    user_headers,
)
from swarmlet.https.routes.parsing import PATH_LENGTH_MAX
from swarmlet.network.table import EndpointTable
from swarmlet.rules.routes.router import AGENT_ENTRY_POINT, AGENT_PORT
from swarmlet.rules.routes.spec import is_guarded, route_name

PRIORITY_STEP: Final = 4
"""The step between route priorities. A route also uses three priorities above its own, and one below."""
UNAVAILABLE: Final = "route:unavailable"
"""A service without servers."""
REFUSE: Final = {"ipAllowList": {"sourceRange": ["255.255.255.255/32"]}}
"""A middleware that responds 403, since no client has this address."""

_PRIORITY_ABOVE_ROUTES: Final = PRIORITY_STEP * (PATH_LENGTH_MAX + 2)
_PASSWORDS: Final = "passwords:"
_RECORD: Final = "agent:options"
_SLASH: Final = r"(/|\\|%2f|%5c)"
_PARAMETERS: Final = "(;|%3b)"
_SEGMENT_END: Final = rf"\s*({_SLASH}|{_PARAMETERS}|%3f|%23|\x00|$)"
"""Matches the end of a path segment, also for servers that trim a path, or decode it before splitting it."""
_ROOT: Final = {"redirectRegex": {"regex": "^(https?://[^/?]*)[^?]*", "replacement": "${1}/"}}
"""A middleware that lets only the target / pass, with its query."""
# Traefik lets a trusted proxy set these, and most proxies pass on what their client has sent.
_FORGEABLE: Final = ("X-Forwarded-Host", "X-Forwarded-Method", "X-Forwarded-Prefix", "X-Forwarded-Uri")

type Json = dict[str, Any]


@dataclass(frozen=True)
class Access:
    """The settings, other than the routes themselves, that decide whether a request may pass."""

    passwords: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The contents of the password files by secret name, as in `RoutePasswords`."""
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
        owners = Counter(route_name(route) for service in table.services for route in service.routes)
        self._routes_to = {
            (service.service_name, route.target_port): route
            for service in table.services
            for route in reversed(service.routes)
            if owners[route_name(route)] == 1
        }
        self._user_headers: defaultdict[str, set[str]] = defaultdict(set)
        self._beside_guards: set[str] = set()
        for routes in (service.routes for service in table.services):
            guards = sum(map(is_guarded, routes))
            self._beside_guards |= {route_name(route) for route in routes if guards > is_guarded(route)}
            # A task cannot tell through which of its routes a request has come.
            names = {name for route in routes for name in user_headers(route)}
            for route in routes:
                self._user_headers[route_name(route)] |= names
        self._from_proxy = " || ".join(f"ClientIP(`{proxy}`)" for proxy in access.trusted_proxies)

    def add_route(self, route: pb.Route, host_rule: str, plain: Json) -> None:
        """Adds to the configuration all Traefik routers and middlewares that implement the route.

        `host_rule` matches the route's host. `plain` is its Traefik router without options and trusted
        proxies.
        """
        name = traefik_name(route)
        direct = self._routers[name] = self._with_options(route, plain, proxies=())
        if is_guarded(route):
            self._refuse_spellings(route, host_rule, plain)
        if route.options.strip_path:
            self._add_final_slash(route, host_rule, plain)
        proxies = self._access.trusted_proxies
        proxied = self._with_options(route, plain, proxies) if proxies else direct
        self._add_proxied(name, direct, proxied)
        if not route.path and route_name(route) in self._beside_guards:
            self._middlewares["root"] = _ROOT
            root = self._routers[f"{name}:root"] = _only_root(direct)
            self._add_proxied(f"{name}:root", root, _only_root(proxied))

    def _add_proxied(self, name: str, direct: Json, proxied: Json) -> None:
        """Adds copies of the Traefik router `proxied` for requests from trusted proxies, if there are any.

        One copy serves HTTP requests whose TLS a proxy has terminated. Another serves HTTPS, unless `proxied`
        equals `direct`, the router called `name` that serves all other clients.
        """
        if not self._from_proxy:
            return
        if proxied != direct:
            rule = f"{proxied['rule']} && ({self._from_proxy})"
            self._routers[f"{name}:proxied"] = proxied | {"rule": rule, "priority": direct["priority"] + 1}
        # The proxy has terminated TLS, so a redirect to HTTPS would bring the client back here. The entry
        # point has removed X-Forwarded-Proto from the requests of all but trusted proxies.
        self._routers[f"{name}:http"] = {key: value for key, value in proxied.items() if key != "tls"} | {
            "entryPoints": ["http"],
            "rule": f"{proxied['rule']} && HeaderRegexp(`X-Forwarded-Proto`, `^(https|wss)$`)",
        }

    def _with_options(self, route: pb.Route, plain: Json, proxies: Sequence[str]) -> Json:
        """Registers middlewares for the route's options, and returns the Traefik router `plain` with them.

        `proxies` are the address ranges that the requests come through; empty for direct requests. If the
        route's passwords or login service are missing, the returned router responds 503.
        """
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
        # The login service sees the headers that it then replaces.
        if names := self._user_headers[route_name(route)] - set(options.forward_auth.headers):
            chain |= removing(names, f"http://127.0.0.1:{AGENT_PORT}{PASS_PATH}")
            self._routers["agent:pass"], self._middlewares["pass"] = PASS_ROUTER, PASS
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
        """Returns a forwardAuth middleware that has the service behind the route `login` authorize requests.

        The middleware accepts only one URL. So this also adds an internal Traefik router for that URL, which
        balances and retries.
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
        # Traefik removes what matches from the request, and copies what matches from the response.
        copied = {"authResponseHeadersRegex": any_spelling(auth.headers)} if auth.headers else {}
        return {"forwardAuth": settings | copied}

    def _add_final_slash(self, route: pb.Route, host_rule: str, plain: Json) -> None:
        """Redirects /app to /app/, below which the page's relative links lie."""
        name = f"{traefik_name(route)}:slash"
        self._middlewares[name] = {"redirectRegex": {"regex": "^[^?]*", "replacement": f"{route.path}/"}}
        router = self._routers[name] = plain | {
            # Clients of WebSockets follow no redirects.
            "rule": f"{host_rule} && Path(`{route.path}`) && Method(`GET`) && !HeaderRegexp(`Upgrade`, `.`)",
            "priority": plain["priority"] + 2,
            "middlewares": [name],
        }
        self._add_proxied(name, router, router)

    def _refuse_spellings(self, route: pb.Route, host_rule: str, plain: Json) -> None:
        """Adds routers that refuse what servers may read as a guarded path, but Traefik does not.

        Examples are /ADMIN, /;x/admin and /x/..%2Fadmin, which another route would serve without the guard.
        """
        # Dot segments can lead out of any route of this host, even a route with a longer path.
        refused = {f"{route.host}:dots": (f"{_SLASH}[.][.]?{_SEGMENT_END}", _PRIORITY_ABOVE_ROUTES)}
        if route.path:
            # Servlet containers drop the parameters of each segment, and then the empty segments.
            separator = f"(({_PARAMETERS}[^/]*)?{_SLASH})+"
            segments = "".join(separator + re.escape(segment) for segment in route.path.split("/")[1:])
            # Traefik decodes neither of these two characters.
            segments = segments.replace("@", "(@|%40)").replace(r"\+", r"(\+|%2b)")
            refused[f"{traefik_name(route)}:spellings"] = (
                # Parsers of URLs take the x of //x/admin for a host.
                f"^(//+[^/]+)?{segments}{_SEGMENT_END}",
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
    """Returns the name of the route's service in Traefik's configuration: HOST[/PATH], with "@" escaped.

    The names of the route's Traefik routers are the same, or continue with a colon.
    """
    # Traefik reads "@" as the beginning of a provider's name.
    return route_name(route).replace("@", "%40")


def recorded_routes(table: EndpointTable) -> Json:
    """Returns a Traefik middleware, keyed by name, that holds a digest of the table's routes with options.

    No router uses it: `passwords_in` reads it to check that a configuration matches a table.
    """
    routes = (route for service in table.services for route in service.routes if route.HasField("options"))
    digest = hashlib.sha256(b"".join(sorted(route.SerializeToString(deterministic=True) for route in routes)))
    return {_RECORD: {"headers": {"customRequestHeaders": {"Digest": digest.hexdigest()}}}}


def passwords_in(text: bytes, table: EndpointTable) -> dict[str, str]:
    """Returns the basic-auth `user:hash` lines in the Traefik configuration `text`, by secret name.

    Raises LookupError if its route options differ from `table`'s: a saved table may lack the newest guard.
    """
    middlewares = json.loads(text)["http"]["middlewares"]
    if _RECORD in middlewares and middlewares[_RECORD] != recorded_routes(table)[_RECORD]:
        raise LookupError("the table has other options than the router")
    return {
        name.removeprefix(_PASSWORDS): "\n".join(middleware["basicAuth"]["users"])
        for name, middleware in middlewares.items()
        if "basicAuth" in middleware
    }


def _only_root(router: Json) -> Json:
    """Returns a higher-priority copy of the Traefik router for the path /, which redirects disguised targets.

    Before 3.7.13, Traefik routes a target like x:http://host/admin as the path /, and then sends its rest.
    """
    return router | {
        "rule": f"{router['rule']} && PathRegexp(`^/?$`)",
        "priority": router["priority"] + 2,
        "middlewares": ["root", *router["middlewares"]],
    }


def _redirect(route: pb.Route) -> Json:
    """Returns the middleware that redirects permanently to the route's `redirect_to`."""
    pattern = f"^https?://[^/?]+{re.escape(route.path)}([/?].*)?$"
    replacement = route.options.redirect_to.replace("$", "$$") + "${1}"
    return {"redirectRegex": {"regex": pattern, "replacement": replacement, "permanent": True}}
