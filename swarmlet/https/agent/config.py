"""Translates the endpoint table into Traefik's dynamic configuration.

Host names and paths go into Traefik's rules unescaped: control accepts no characters that are special there.
The options of routes and trusted proxies are translated in `options`.
"""

import functools
import hashlib
import json
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from operator import itemgetter
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from swarmlet.api import pb
from swarmlet.https.agent.options import (
    PRIORITY_STEP,
    REFUSE,
    UNAVAILABLE,
    Access,
    OptionTranslator,
    recorded_routes,
    traefik_name,
)
from swarmlet.https.router.traffic import HOOK_PATH
from swarmlet.network.table import EndpointTable
from swarmlet.rules.routes.router import AGENT_ENTRY_POINT, CHALLENGE_PORT
from swarmlet.rules.routes.spec import is_guarded, route_name, target_in_endpoint, wildcard_of

CHALLENGE_PATH: Final = "/.well-known/acme-challenge/"
THUMBPRINT_HEADER: Final = "Swarmlet-Thumbprint"
"""Carries the ACME thumbprint. The router adds it, so the responder needs no state, even after a restart."""
MARKER_STATUS: Final = 418
"""The status with which Traefik's no-op service responds to a request for the marker path."""
PRIORITY_MAX: Final = 1_000_000
"""A router priority that is higher than the priority of every route."""

_MIDDLEWARES: Final = {
    "to-https": {"redirectScheme": {"scheme": "https", "permanent": True}},
    # Covers a crash of a task or of its node. Traefik retries only requests that it has not begun to send.
    "retry": {"retry": {"attempts": 3}},
}
# The router closes idle connections before servers do (2 s is common), which would fail a request in flight.
# The short timeout also distinguishes a draining task's last request from an idle keep-alive connection.
_TRANSPORT: Final = {
    "forwardingTimeouts": {"dialTimeout": "2s", "idleConnTimeout": "1s"},
    # This is Traefik's default. A named transport would otherwise get Go's default, which is 2.
    "maxIdleConnsPerHost": 200,
}

type Json = dict[str, Any]
type Tasks = list[tuple[pb.TaskEndpoint, str]]
# No client trusts the certificate, so its dates do not matter. The end means "no expiry" (RFC 5280, 4.1.2.5).
_NOT_BEFORE, _NOT_AFTER = datetime(2020, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)


@dataclass(frozen=True)
class TraefikConfig:
    text: bytes = field(repr=False)
    """JSON, which is YAML too. It has private keys."""
    marker: str
    """A path on the agent's entry point that only this configuration has."""
    draining: frozenset[str]
    """The addresses of tasks that are about to stop."""


def traefik_config(
    table: EndpointTable,
    certificates: Mapping[str, pb.KeyPair],
    thumbprint: str,
    access: Access = Access(),
) -> TraefikConfig:
    """Builds Traefik's dynamic configuration for all routes of the table.

    `thumbprint` is the ACME account's, for challenges. `access` has the trusted proxies and the passwords.
    """
    ingress_id = table.ingress_id
    routers: Json = {}
    services: Json = {}
    middlewares: Json = _MIDDLEWARES | recorded_routes(table)
    transports: Json = {"tasks": _TRANSPORT}
    options = OptionTranslator(table, access, routers, middlewares)
    hosts = _host_rules(route.host for service in table.services for route in service.routes)
    for route, service_name, tasks in _serving_services(table):
        name = traefik_name(route)
        options.add_route(route, hosts[route.host], _router(route, hosts[route.host], name))
        services[name] = _route_balancer(route, service_name, tasks, transports)
    # One rule for all names: Traefik builds every rule again at every change.
    is_routed = _any_host(hosts)
    if hosts:
        routers["http:redirect"] = _on_http(is_routed, 1, "to-https", "noop@internal")
        services[UNAVAILABLE] = _balancer([])
        _add_hooks(routers, services)
        if access.keeps_paths:
            _refuse_dot_segments(routers, middlewares)
    if hosts and thumbprint:
        rule = f"PathPrefix(`{CHALLENGE_PATH}`) && {is_routed}"
        challenge = routers["http:challenge"] = _on_http(rule, PRIORITY_MAX, "thumbprint", "acme:challenge")
        # A proxy in front may redirect the certificate authority to HTTPS.
        routers["https:challenge"] = challenge | {"entryPoints": ["https"], "tls": {}}
        middlewares["thumbprint"] = {"headers": {"customRequestHeaders": {THUMBPRINT_HEADER: thumbprint}}}
        services["acme:challenge"] = _balancer([f"http://127.0.0.1:{CHALLENGE_PORT}"])
    http = {"routers": routers, "middlewares": middlewares, "serversTransports": transports}
    # Traefik refuses the whole file for an empty section.
    config: Json = {"http": http | ({"services": services} if services else {})}
    marker = "/" + hashlib.sha256(_dump([config, sorted(certificates)])).hexdigest()
    routers["agent:marker"] = {
        "entryPoints": [AGENT_ENTRY_POINT],
        "rule": f"Path(`{marker}`)",
        "service": "noop@internal",
    }
    config["tls"] = {"stores": {"default": {"defaultCertificate": _files(default_certificate())}}}
    if certificates:
        config["tls"]["certificates"] = list(map(_files, certificates.values()))
    draining = (
        address
        for entry in table.services
        for _, address in _tasks(entry, pb.ENDPOINT_STATE_DRAINING, ingress_id)
    )
    return TraefikConfig(_dump(config), marker, frozenset(draining))


def credentials_in(text: bytes) -> tuple[dict[str, pb.KeyPair], str]:
    """Returns the certificates and the thumbprint that a configuration was made with.

    Raises ValueError or LookupError if `traefik_config` has not made it.
    """
    config = json.loads(text)
    certificates = {
        files["certFile"]: pb.KeyPair(chain_pem=files["certFile"], key_pem=files["keyFile"].encode())
        for files in config["tls"].get("certificates", ())
    }
    middleware = config["http"]["middlewares"].get("thumbprint")
    thumbprint = middleware["headers"]["customRequestHeaders"][THUMBPRINT_HEADER] if middleware else ""
    return certificates, thumbprint


def _tasks(
    service: pb.ServiceEndpoints, state: pb.EndpointState.ValueType, ingress_id: str
) -> Iterator[tuple[pb.TaskEndpoint, str]]:
    """The tasks in that state, each with its IPv4 address on the ingress network."""
    for endpoint in service.endpoints:
        for network in endpoint.networks if endpoint.state == state else ():
            if network.network_id == ingress_id:
                yield endpoint, network.addresses[0].partition("/")[0]


def _host_rules(hosts: Iterable[str]) -> dict[str, str]:
    """Maps each host name or wildcard to the Traefik rule that matches its requests.

    A wildcard gets no request for a name with routes of its own, whatever its path: else it would serve
    what the guards of these routes refuse.
    """
    rules = {host: f"Host(`{host}`)" for host in hosts}
    below = defaultdict(list)
    for host in rules:
        below[wildcard_of(host)].append(host)
    for wildcard in below.keys() & rules.keys():
        exact = [host for host in below[wildcard] if host != wildcard]
        rules[wildcard] = _any_host([wildcard]) + (f" && !{_any_host(exact)}" if exact else "")
    return rules


def _any_host(hosts: Iterable[str]) -> str:
    """Returns a rule that matches any of the hosts.

    Traefik matches the name in lower case, without its port, but with a final dot.
    """
    pattern = "|".join(sorted(hosts)).replace(".", "[.]").replace("*", "[a-z0-9_-]+")
    return f"HostRegexp(`^({pattern})[.]?$`)"


def _router(route: pb.Route, rule: str, service: str) -> Json:
    """The router of a route without its options. `rule` is that of its host."""
    if route.path:
        # A prefix alone would take /apiary for /api.
        rule += f" && (Path(`{route.path}`) || PathPrefix(`{route.path}/`))"
    return {
        "entryPoints": ["https"],
        "rule": rule,
        "priority": PRIORITY_STEP * (1 + len(route.path)),
        "middlewares": ["retry"],
        "service": service,
        "tls": {},
    }


def _on_http(rule: str, priority: int, middleware: str, service: str) -> Json:
    """Returns a Traefik router on the plain HTTP entry point."""
    return {
        "entryPoints": ["http"],
        "rule": rule,
        "priority": priority,
        "middlewares": [middleware],
        "service": service,
    }


def _add_hooks(routers: Json, services: Json) -> None:
    """Routes hook calls to the agent. Their paths are secret, so they are not logged."""
    router = {
        "rule": f"PathPrefix(`{HOOK_PATH}`)",
        "priority": PRIORITY_MAX,
        "service": "agent:hooks",
        "observability": {"accessLogs": False},
    }
    routers["http:hooks"] = router | {"entryPoints": ["http"]}
    routers["https:hooks"] = router | {"entryPoints": ["https"], "tls": {}}
    services["agent:hooks"] = _balancer([f"http://127.0.0.1:{CHALLENGE_PORT}"])


def _refuse_dot_segments(routers: Json, middlewares: Json) -> None:
    """Adds Traefik routers and a middleware that refuse request paths with a "." or ".." segment.

    A task would resolve a path like /api/../admin to one outside of its route.
    """
    middlewares["refuse"] = REFUSE
    rule = "PathRegexp(`/[.][.]?(/|$)`)"
    router = routers["http:dots"] = _on_http(rule, PRIORITY_MAX - 1, "refuse", UNAVAILABLE)
    routers["https:dots"] = router | {"entryPoints": ["https"], "tls": {}}


def _serving_services(table: EndpointTable) -> Iterator[tuple[pb.Route, str, Tasks]]:
    """Yields each route with the name and the active tasks of its service.

    While a route moves, two services have it. The service that has tasks for the route serves it. If both
    have tasks, the service whose route is guarded wins.
    """
    candidates = defaultdict(list)
    for service in table.services:
        if not service.routes:
            continue
        tasks = list(_tasks(service, pb.ENDPOINT_STATE_ACTIVE, table.ingress_id))
        for route in service.routes:
            serves = not route.target_port or any(target_in_endpoint(route, task) for task, _ in tasks)
            rank = (serves, is_guarded(route), service.service_id)
            candidates[route_name(route)].append((rank, route, service.service_name, tasks))
    for competitors in candidates.values():
        highest_ranked = max(competitors, key=itemgetter(0))
        yield highest_ranked[1:]


def _route_balancer(route: pb.Route, service_name: str, tasks: Tasks, transports: Json) -> Json:
    """Returns Traefik's load balancer for a route, and adds the transport that it needs."""
    urls = [
        f"{_scheme(route, task, port)}://{address}:{port}"
        for task, address in tasks
        if (port := target_in_endpoint(route, task))
    ]
    service = _balancer(urls)
    if any(url.startswith("https:") for url in urls):
        name = service["loadBalancer"]["serversTransport"] = f"tls:{route.host}"
        # Tasks have no certificate for their addresses, which the swarm assigns.
        transports[name] = _TRANSPORT | {"insecureSkipVerify": True, "serverName": route.host.lstrip("*.")}
    if route.options.sticky:
        # The cookie identifies a task's address and port, so routes to one service and port can share it.
        digest = hashlib.sha256(f"{service_name}:{route.target_port}".encode()).hexdigest()
        cookie = {"name": f"_{digest[:8]}", "secure": True, "httpOnly": True, "sameSite": "lax"}
        service["loadBalancer"]["sticky"] = {"cookie": cookie}
    return service


def _scheme(route: pb.Route, task: pb.TaskEndpoint, port: int) -> str:
    """Returns the protocol that the task speaks at `port`.

    A task that still serves at the route's earlier port also speaks the earlier protocol.
    """
    if port != route.target_port:
        route = next(old for old in task.own_routes.routes if route_name(old) == route_name(route))
    return route.options.protocol or "http"


def _balancer(urls: Iterable[str]) -> Json:
    """Returns a load balancer over tasks. With the virtual IP, kept connections would all go to one task."""
    servers = [{"url": url} for url in urls]
    return {"loadBalancer": {"serversTransport": "tasks"} | ({"servers": servers} if servers else {})}


def _files(pair: pb.KeyPair) -> Json:
    """Returns Traefik's entry for a certificate. It accepts a file's content in place of its name."""
    return {"certFile": pair.chain_pem, "keyFile": pair.key_pem.decode()}


def _dump(value: object) -> bytes:
    """Serialises the value as JSON that contains no Go template syntax."""
    # Traefik reads it as YAML, which refuses some raw characters, and JSON's escapes for those beyond U+FFFF.
    text = json.dumps(value, sort_keys=True, ensure_ascii=False)
    text = re.sub("[\x7f-\uffff]", lambda match: f"\\u{ord(match[0]):04x}", text)
    # Traefik runs the file as a Go template. In JSON, two opening braces can only be part of a string.
    return text.replace("{{", r"\u007b\u007b").encode()


@functools.cache
def default_certificate() -> pb.KeyPair:
    """Generates the self-signed certificate and key that are used for host names without their own.

    Otherwise Traefik generates an RSA key at every change of its configuration, which tasks would wait for.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Swarmlet has no certificate for this name")])
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_NOT_BEFORE)
        .not_valid_after(_NOT_AFTER)
    )
    pem = serialization.Encoding.PEM
    return pb.KeyPair(
        chain_pem=builder.sign(key, hashes.SHA256()).public_bytes(pem).decode(),
        key_pem=key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
    )
