"""How to reach a registry: as this machine's Docker Engine does, trusting the same certificates.

Reads the engine's own configuration, so that nothing has to be configured twice: mirrors, insecure
registries and the directory of certificates.
"""

import ipaddress
import socket
import ssl
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from swarmlet.registry.reference import HUB
from swarmlet.util.authorities import client_context
from swarmlet.util.enginesettings import DIRECTORY, EngineSettings

_HUB_HOST = "registry-1.docker.io"
_LOOPBACK_NETWORKS = ("127.0.0.0/8", "::1/128")

type Address = ipaddress.IPv4Address | ipaddress.IPv6Address


@dataclass(frozen=True)
class Endpoint:
    url: str
    verify: bool = True
    """Whether its certificate is verified, against the system's CAs and `authorities`."""
    authorities: tuple[Path, ...] = ()
    certificates: tuple[tuple[Path, Path], ...] = ()
    """Client certificates, each with its key."""
    is_mirror: bool = False
    """Whether this is a mirror of Docker Hub. After any failure there, the next endpoint is tried."""
    addresses: tuple[Address, ...] = ()
    """If it is insecure because of these addresses, no other may be used: DNS may change its answer."""

    def tls(self) -> ssl.SSLContext:
        """Builds the endpoint's TLS context. Raises OSError for a file that cannot be read."""
        if not self.verify:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            return context
        context = client_context()
        for authority in self.authorities:
            with suppress(ssl.SSLError):  # no certificate in it: the engine passes over such files too
                context.load_verify_locations(authority)
        for certificate, key in self.certificates:
            context.load_cert_chain(certificate, key)
        return context


def addresses_of(name: str) -> list[Address]:
    """Resolves a hostname to its IP addresses; empty if that fails."""
    try:
        candidates = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return []
    return [ipaddress.ip_address(str(address[0]).partition("%")[0]) for *_, address in candidates]


def endpoints(
    host: str,
    directory: Path = DIRECTORY,
    resolve: Callable[[str], Iterable[Address]] = addresses_of,
) -> list[Endpoint]:
    """Returns the endpoints of the registry `host` (as in an image's name), in the order to try them."""
    settings = EngineSettings(directory)
    insecure = [
        _without_scheme(entry) for entry in settings.values("insecure-registries", "insecure-registry")
    ]

    def endpoints_at(url: str, *, is_mirror: bool = False) -> list[Endpoint]:
        """Returns a verified endpoint, an unverified one, or both if only some addresses are insecure."""
        name = _without_scheme(url)
        if name in insecure:
            return [Endpoint(url, verify=False, is_mirror=is_mirror)]
        folder = directory / "certs.d" / name
        key_pairs = ((path, path.with_suffix(".key")) for path in sorted(folder.glob("*.cert")))
        verified = Endpoint(
            url,
            authorities=tuple(sorted(folder.glob("*.crt"))),
            certificates=tuple((path, key) for path, key in key_pairs if key.exists()),
            is_mirror=is_mirror,
        )
        addresses = _addresses_at(name, resolve)
        exempt = tuple(address for address in addresses if _is_insecure(address, insecure))
        if not exempt:
            return [verified]
        unverified = Endpoint(url, verify=False, is_mirror=is_mirror, addresses=exempt)
        return [unverified] if exempt == addresses else [verified, unverified]

    if host == HUB:
        mirrors = (mirror.rstrip("/") for mirror in settings.values("registry-mirrors", "registry-mirror"))
        urls = [mirror for mirror in dict.fromkeys(mirrors) if "://" in mirror]
        mirror_endpoints = [endpoint for url in urls for endpoint in endpoints_at(url, is_mirror=True)]
        return [*mirror_endpoints, Endpoint(f"https://{_HUB_HOST}")]
    tls_endpoints = endpoints_at(f"https://{host}")
    return (
        tls_endpoints
        if tls_endpoints[-1].verify
        else [*tls_endpoints, Endpoint(f"http://{host}", addresses=tls_endpoints[-1].addresses)]
    )


def _addresses_at(host: str, resolve: Callable[[str], Iterable[Address]]) -> tuple[Address, ...]:
    """Returns the addresses of a name or literal address, which may have a port."""
    name = host.partition("]")[0].removeprefix("[") if host.startswith("[") else host.partition(":")[0]
    try:
        return (ipaddress.ip_address(name),)
    except ValueError:
        return tuple(resolve(name))


def _is_insecure(address: Address, insecure: list[str]) -> bool:
    """Whether the address is on loopback, or in a subnet among the insecure registries."""
    for entry in (*insecure, *_LOOPBACK_NETWORKS):
        with suppress(ValueError):
            if "/" in entry and address in ipaddress.ip_network(entry, strict=False):
                return True
    return False


def _without_scheme(entry: str) -> str:
    """Strips the scheme from an entry. Many people write `http://host:5000/`, and the engine accepts it."""
    _, is_url, rest = entry.partition("://")
    return rest.rstrip("/") if is_url else entry
