"""Checks that a name reaches the swarm, by asking for a challenge there as the authority will.

Comparing its addresses with the nodes' would fail behind NAT and load balancers. Authorities allow few failed
challenges, while this check can be repeated at no cost.
"""

import asyncio
import errno
import secrets
import socket
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from enum import Enum, auto
from ipaddress import ip_address

import aiohttp
from dnslib import QTYPE, RCODE, DNSError, DNSRecord
from yarl import URL

from swarmlet.https.certificates.outside import NameCheck
from swarmlet.transport.addresses import split_address

HTTP_PORT = 80
DNS_PORT = 53
TIMEOUT_SECONDS = 5.0
ADDRESSES_MAX = 16
_NODES_PROBED = 3
_LOOPBACK = "127.0.0.1"

# A silent name server must not occupy the threads that the rest of the daemon shares.
_resolving = ThreadPoolExecutor(4, "name-check")


class _Result(Enum):
    SWARM = auto()
    OTHER = auto()
    NONE = auto()
    NO_IPV6 = auto()


async def check_name(name: str, thumbprint: str, resolver: str, node_addresses: Sequence[str]) -> NameCheck:
    """Checks whether the name leads to this swarm.

    `resolver` is as in ACMEConfig; `node_addresses` are those of the nodes that are ready.
    """
    try:
        resolved_addresses = await asyncio.get_running_loop().run_in_executor(
            _resolving, _resolve, name, resolver
        )
    except (OSError, DNSError, UnicodeError) as error:
        return NameCheck(f"cannot look up {name}: {getattr(error, 'strerror', None) or error}")
    addresses = sorted(set(resolved_addresses))[:ADDRESSES_MAX]
    if not addresses:
        return NameCheck(f"{name} has no address in DNS", lacks_dns=True)
    results = await asyncio.gather(*(_probe(name, address, thumbprint) for address in addresses))

    def having(*selected_results: _Result) -> str:
        """Lists the addresses whose probe had one of these results."""
        return ", ".join(
            a for a, result in zip(addresses, results, strict=True) if result in selected_results
        )

    if others := having(_Result.OTHER):
        return NameCheck(f"{name} points to {others}, where another server answers", False, addresses)
    if _Result.SWARM in results and _Result.NONE not in results:
        return NameCheck(addresses=addresses)
    problem = f"{name} points to {having(_Result.NONE, _Result.NO_IPV6)}, where port 80 does not answer"
    may_work = _Result.SWARM in results
    if not may_work and _may_be_behind_nat(addresses, node_addresses):
        # A node that advertises the forwarded address cannot be reached there either.
        inside = dict.fromkeys(_LOOPBACK if a in addresses else a for a in node_addresses)
        node_results = await asyncio.gather(
            *(_probe(name, a, thumbprint) for a in list(inside)[:_NODES_PROBED])
        )
        may_work = _Result.SWARM in node_results
    return NameCheck(problem, may_work, addresses)


def _may_be_behind_nat(addresses: Sequence[str], node_addresses: Sequence[str]) -> bool:
    """Whether the name's addresses may be the swarm's, behind NAT.

    Many routers, and some clouds, let no host reach its own public address.
    """
    advertised = set(filter(_is_public, node_addresses))
    return any(map(_is_public, addresses)) and (not advertised or not advertised.isdisjoint(addresses))


def _is_public(address: str) -> bool:
    try:
        return ip_address(address).is_global
    except ValueError:
        return False


def _resolve(name: str, resolver: str) -> list[str]:
    if not resolver:
        try:
            return [str(info[4][0]) for info in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)]
        except socket.gaierror as error:
            if error.errno in (socket.EAI_NONAME, socket.EAI_NODATA):
                return []
            raise
    host, port = split_address(resolver, DNS_PORT)
    addresses = []
    for kind in ("A", "AAAA"):
        query = DNSRecord.question(name, kind)
        response = DNSRecord.parse(query.send(host, port, timeout=TIMEOUT_SECONDS, ipv6=":" in host))
        if response.header.rcode not in (RCODE.NOERROR, RCODE.NXDOMAIN):
            raise DNSError(f"{resolver} answers {RCODE.get(response.header.rcode)}")
        addresses += [str(record.rdata) for record in response.rr if record.rtype == getattr(QTYPE, kind)]
    return addresses


async def _probe(name: str, address: str, thumbprint: str) -> _Result:
    """Requests a random HTTP challenge for the name at the address, and returns who has responded."""
    token = secrets.token_hex(16)
    path = f"/.well-known/acme-challenge/{token}"
    timeout = aiohttp.ClientTimeout(total=TIMEOUT_SECONDS)
    try:
        async with aiohttp.ClientSession(timeout=timeout, headers={"Host": name}) as session:
            url = URL.build(scheme="http", host=address, port=HTTP_PORT, path=path)
            response = await session.get(url, allow_redirects=False)
            # As authorities do, for a load balancer that redirects everything; but never to another host.
            if response.headers.get("Location") in (f"https://{name}{path}", f"https://{name}:443{path}"):
                url = URL.build(scheme="https", host=address, path=path)
                response = await session.get(url, allow_redirects=False, ssl=False, server_hostname=name)
            try:
                body = await response.content.readexactly(256)
            except asyncio.IncompleteReadError as whole:
                body = whole.partial
    except aiohttp.ClientResponseError:
        return _Result.OTHER
    except (aiohttp.ClientError, OSError) as error:
        has_no_route = getattr(error, "errno", 0) in (
            errno.ENETUNREACH,
            errno.EADDRNOTAVAIL,
            errno.EAFNOSUPPORT,
        )
        return _Result.NO_IPV6 if has_no_route and ":" in address else _Result.NONE
    return _Result.SWARM if body.strip() == f"{token}.{thumbprint}".encode() else _Result.OTHER
