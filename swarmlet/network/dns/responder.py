"""Builds the response to a DNS query, without a socket (RFC 1035, EDNS sizes of RFC 6891).

Answers are authoritative about names of the cluster's networks. All others are left to an upstream resolver.
"""

import ipaddress
import random
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from dnslib import AAAA, PTR, QTYPE, RCODE, RR, A, DNSError, DNSHeader, DNSRecord

from swarmlet.network.dns.metrics import Counts
from swarmlet.network.dns.names import DnsClient, NameTable
from swarmlet.network.virtual_services import Address

TTL_SECONDS = 5
UDP_BYTES_DEFAULT = 512
UDP_BYTES_MAX = 4096
TCP_BYTES_MAX = 65535
CACHED_MAX = 4096
"""Cached answers per table. If a client asks for more names at once, they are computed again."""
VARIANTS_MAX = 16
"""Cached rotations of one answer."""

_HEADER_BYTES = 12
_REVERSE_V4 = ".in-addr.arpa"
_REVERSE_V6 = ".ip6.arpa"
_LOCAL_KINDS = (QTYPE.A, QTYPE.AAAA, QTYPE.ANY, QTYPE.MX, QTYPE.HTTPS)
"""The kinds of records that could lead a client to another address than the alias stands for."""
_NIBBLES_V6 = 32


@dataclass(frozen=True)
class ForwardQuery:
    """A query for a name outside the cluster's networks, to be forwarded upstream."""

    query: Any
    bytes_max: int
    """How much the client takes in one answer."""

    def failed(self) -> bytes:
        """Returns a SERVFAIL response, for when no upstream server responds."""
        return _error_response(self.query, RCODE.SERVFAIL)

    def truncated(self) -> bytes:
        """Returns an empty, truncated response, which makes the client retry over TCP."""
        return _reply(self.query, [], is_whole=False)


class Responder:
    """Answers DNS queries from a name table, which `use` may replace at any time. For one event loop.

    Until there is a table, every query is answered with SERVFAIL: a resolver that has just started must
    not deny names that it does not know yet.
    """

    def __init__(self, rng: random.Random) -> None:
        self.counts = Counts()
        """Shared by all servers that use this responder."""
        self._rng = rng
        self._table: NameTable | None = None
        self._cache: OrderedDict[tuple[DnsClient, bool, bytes], list[bytes]] = OrderedDict()

    def use(self, table: NameTable) -> None:
        """Switches to this name table, and clears the cache if the table is new."""
        if table is not self._table:
            self._table = table
            self._cache.clear()

    def are_internal(self, network_ids: Iterable[str]) -> bool:
        """Whether none of these networks leads outside; True while there is no name table."""
        return self._table is None or self._table.are_internal(network_ids)

    def respond(
        self, packet: bytes, addresses: Mapping[str, Address], *, over_tcp: bool
    ) -> bytes | ForwardQuery | None:
        """Returns the response, a ForwardQuery for an external name, or None if the packet is no query.

        `addresses`: the client's, by network id.
        """
        dns_client = self._table.dns_client(addresses) if self._table is not None else DnsClient(())
        key = (dns_client, over_tcp, packet[2:])
        variants = self._cache.get(key)
        if variants is not None:
            self._cache.move_to_end(key)
            return packet[:2] + self._rng.choice(variants)
        if len(packet) < _HEADER_BYTES or packet[2] & 0x80:
            # If answers were answered, two resolvers could talk for ever.
            return None
        try:
            query: Any = DNSRecord.parse(packet)
        except DNSError, ValueError, IndexError, KeyError:
            return _malformed(packet)
        if query.header.opcode != 0:
            return _error_response(query, RCODE.NOTIMP)
        if len(query.questions) != 1:
            return _error_response(query, RCODE.FORMERR)
        if self._table is None:
            return _error_response(query, RCODE.SERVFAIL)
        size = TCP_BYTES_MAX if over_tcp else _udp_bytes(query)
        try:
            local_answer = _local_records(query, self._table, dns_client)
        except UnicodeError:
            # A standalone container's name may be longer than DNS allows.
            return _error_response(query, RCODE.SERVFAIL)
        if local_answer is None:
            return ForwardQuery(query, size)
        records, rotates = local_answer
        orders = self._rotations(records) if rotates and records else [records]
        variants = [_packed(query, order, size)[2:] for order in orders]
        self._cache[key] = variants
        if len(self._cache) > CACHED_MAX:
            self._cache.popitem(last=False)
        return packet[:2] + self._rng.choice(variants)

    def _rotations(self, records: list[Any]) -> list[list[Any]]:
        """The records in each rotated order; if there are many, in a random selection of these orders."""
        count = len(records)
        starts = range(count) if count <= VARIANTS_MAX else self._rng.sample(range(count), VARIANTS_MAX)
        return [records[start:] + records[:start] for start in starts]


def _malformed(packet: bytes) -> bytes:
    """Returns a FORMERR response to a packet that cannot be parsed."""
    header = DNSHeader(id=int.from_bytes(packet[:2], "big"), qr=1, aa=0, rcode=RCODE.FORMERR)
    return bytes(DNSRecord(header).pack())


def _error_response(query: Any, rcode: int) -> bytes:
    reply = query.reply(ra=1, aa=0)
    reply.header.rcode = rcode
    return bytes(reply.pack())


def _udp_bytes(query: Any) -> int:
    """Returns the largest UDP response that the client accepts, by its EDNS option."""
    sizes = [record.edns_len for record in query.ar if record.rtype == QTYPE.OPT]
    return min(max(sizes[0], UDP_BYTES_DEFAULT), UDP_BYTES_MAX) if sizes else UDP_BYTES_DEFAULT


def _packed(query: Any, records: list[Any], size: int) -> bytes:
    """Builds a response of at most `size` bytes, truncated if not all records fit."""
    packet = _reply(query, records)
    if len(packet) <= size:
        return packet
    # As many records as fit, as in Docker: some clients, such as older versions of musl, never ask over TCP.
    without_records = len(_reply(query, []))
    count = len(records) * (size - without_records) // (len(packet) - without_records)
    while len(packet) > size:
        packet = _reply(query, records[:count], is_whole=False)
        count -= 1
    return packet


def _reply(query: Any, records: list[Any], *, is_whole: bool = True) -> bytes:
    """Builds a reply. Unless `is_whole`, the reply tells the client to ask again over TCP."""
    reply = query.reply(ra=1, aa=1)
    reply.header.tc = int(not is_whole)
    reply.add_answer(*records)
    return bytes(reply.pack())


def _local_records(query: Any, table: NameTable, dns_client: DnsClient) -> tuple[list[Any], bool] | None:
    """The records for an answer, and whether to rotate them; None if the name is not ours.

    A known name may have no records of the kind that is asked for.
    """
    name, kind = query.q.qname, query.q.qtype
    text = str(name).rstrip(".")
    if kind == QTYPE.PTR:
        address = _address_in(text.lower())
        target = None if address is None else table.reverse(dns_client, address)
        return None if target is None else ([RR(name, kind, rdata=PTR(target), ttl=TTL_SECONDS)], False)
    # An alias may be a public domain, whose zone has further records. Docker forwards those queries too.
    entry = table.lookup(dns_client, text) if kind in _LOCAL_KINDS or "." not in text else None
    if entry is None:
        return None
    versions = {QTYPE.A: (4,), QTYPE.AAAA: (6,), QTYPE.ANY: (4, 6)}.get(kind, ())
    return [_address_record(name, ip) for ip in entry.addresses if ip.version in versions], entry.rotates


def _address_record(name: Any, address: Address) -> Any:
    if address.version == 4:
        return RR(name, QTYPE.A, rdata=A(str(address)), ttl=TTL_SECONDS)
    return RR(name, QTYPE.AAAA, rdata=AAAA(str(address)), ttl=TTL_SECONDS)


def _address_in(name: str) -> Address | None:
    """Returns the IP address that a reverse DNS name stands for."""
    try:
        if name.endswith(_REVERSE_V4):
            return ipaddress.IPv4Address(".".join(reversed(name.removesuffix(_REVERSE_V4).split("."))))
        if name.endswith(_REVERSE_V6):
            nibbles = name.removesuffix(_REVERSE_V6).split(".")
            if len(nibbles) == _NIBBLES_V6:
                return ipaddress.IPv6Address(int("".join(reversed(nibbles)), 16))
    except ValueError:
        return None
    return None
