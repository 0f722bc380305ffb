"""Probes from inside of network namespaces: echo requests, DNS, TCP.

A socket belongs to the namespace in which it was made. So that namespace's thread makes it, and the event
loop uses it. The containers need nothing for this: the kernel answers echo requests.
"""

import asyncio
import random
import socket
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from ipaddress import IPv4Address, ip_address
from typing import NamedTuple

from dnslib import EDNS0, QTYPE, RCODE, DNSError, DNSRecord

from swarmlet.network.virtual_services import Address

ROUNDS_SECONDS = (0.4, 0.6, 1.0)
"""How long to wait for answers in each round, before asking again and finally giving up."""
CONNECT_TIMEOUT_SECONDS = 2.5
"""The kernel repeats its first packet after a second."""
DISCARD_PORT = 9
"""Hardly any container listens there, and a refusal is an answer too."""
ECHO_BYTES_MIN = 84
"""The size of an echo request that passes everywhere: what `ping` sends."""
_ICMP_HEADER_BYTES = 8
_SO_RCVBUFFORCE, _BUFFER_BYTES = 33, 4 << 20
"""Large, since all answers may come at once."""
_ICMP = struct.Struct("!BBHHH")
_TOKEN_BYTES = 8
_TIMESTAMP_REQUEST, _TIMESTAMP_REPLY, _TIMESTAMPS_BYTES = 13, 14, 12
_RECEIVED_BYTES_MAX = 65535
_DNS_PORT = 53
_DNS_BYTES_MAX = 4096


class _Family(NamedTuple):
    """Echo requests of one address family (RFC 792, RFC 4443)."""

    family: socket.AddressFamily
    protocol: int
    header_bytes: int
    request: int
    reply: int
    dont_fragment: tuple[int, int, int]
    """Level, option and value: IP_MTU_DISCOVER and IPV6_MTU_DISCOVER, from linux/in.h and in6.h."""


_FAMILIES = {
    4: _Family(socket.AF_INET, socket.IPPROTO_ICMP, 20, 8, 0, (socket.IPPROTO_IP, 10, 3)),
    6: _Family(socket.AF_INET6, socket.IPPROTO_ICMPV6, 40, 128, 129, (socket.IPPROTO_IPV6, 23, 3)),
}


@dataclass
class ProbeResponses[K]:
    answered: dict[K, bytes] = field(default_factory=dict)
    refused: dict[K, str] = field(default_factory=dict)
    """What our own kernel did not send, and why."""


def echo_socket(version: int = 4) -> socket.socket:
    """Opens an ICMP socket that never fragments, in the thread's namespace. Raises OSError without root."""
    family = _FAMILIES[version]
    sock = socket.socket(family.family, socket.SOCK_RAW | socket.SOCK_CLOEXEC, family.protocol)
    sock.setblocking(False)
    sock.setsockopt(*family.dont_fragment)
    sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
    return sock


def dns_socket() -> socket.socket:
    """A UDP socket in the calling thread's namespace."""
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
    sock.setblocking(False)
    return sock


def tcp_socket() -> socket.socket:
    """Opens a non-blocking TCP socket in the calling thread's namespace."""
    return socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)


async def answers_tcp(sock: socket.socket, address: Address, port: int) -> bool | None:
    """Connects, and returns True if accepted or refused, False on timeout, None on another error."""
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
            await asyncio.get_running_loop().sock_connect(sock, (str(address), port))
    except TimeoutError:
        return False
    except OSError as error:
        return True if isinstance(error, ConnectionRefusedError) else None
    return True


async def echo(
    sock: socket.socket, requested: Sequence[tuple[Address, int]], rng: random.Random
) -> ProbeResponses[tuple[Address, int]]:
    """Sends each address, of the socket's family, an echo request in an IP packet of that many bytes."""
    token = rng.randbytes(_TOKEN_BYTES)
    identity = rng.randrange(1 << 16)
    packets = {
        target: [(_echo_request(target, identity, number & 0xFFFF, token), (str(target[0]), 0))]
        for number, target in enumerate(requested)
    }

    def key_of(packet: bytes, sender: str) -> tuple[Address, int] | None:
        """Returns the sender and size of a reply to these echo requests; None for other packets."""
        address = ip_address(sender)
        family = _FAMILIES[address.version]
        # An IPv6 socket does not deliver the header.
        start = (packet[0] & 0xF) * 4 if packet and address.version == 4 else 0
        if len(packet) < start + _ICMP_HEADER_BYTES + _TOKEN_BYTES:
            return None
        kind, _, _, reply_identity, _ = _ICMP.unpack_from(packet, start)
        payload = packet[start + _ICMP_HEADER_BYTES :]
        if kind != family.reply or reply_identity != identity or not payload.startswith(token):
            return None
        return address, len(packet) - start + family.header_bytes

    return await _exchange(sock, packets, key_of, ROUNDS_SECONDS)


async def ping[K](
    sock: socket.socket, targets: Mapping[K, Sequence[IPv4Address]], waits_seconds: Sequence[float]
) -> dict[K, bool]:
    """Returns whether each target answers at one of its addresses, unless our own kernel refused to ask.

    A late answer to an earlier call counts too, so a slow link is not taken for a broken one. Every other
    request asks for a timestamp, which a container answers even with `net.ipv4.icmp_echo_ignore_all`.
    """
    requests = _ping_requests()
    addresses = {key: list(map(str, ips)) for key, ips in targets.items()}
    keys = {address: key for key, ips in addresses.items() for address in ips}
    packets = {
        key: [(request, (to, 0)) for to in ips for request in requests] for key, ips in addresses.items()
    }

    def key_of(packet: bytes, sender: str) -> K | None:
        """Returns the target that sent this echo or timestamp reply; None for other packets."""
        start = (packet[0] & 0xF) * 4
        is_reply = len(packet) > start and packet[start] in (_FAMILIES[4].reply, _TIMESTAMP_REPLY)
        return keys.get(sender) if is_reply else None

    responses = await _exchange(sock, packets, key_of, waits_seconds)
    return {key: key in responses.answered for key in targets if key not in responses.refused}


async def resolve(
    sock: socket.socket, server: str, names: Sequence[str], rng: random.Random
) -> Mapping[str, Sequence[str] | str]:
    """Maps each name to its IPv4 addresses, none if it does not exist, or to why no answer came."""
    ids = rng.sample(range(1 << 16), len(names))
    queries = {}
    for number, name in zip(ids, names, strict=True):
        query = DNSRecord.question(name, "A")
        query.header.id = number
        query.add_ar(EDNS0(udp_len=_DNS_BYTES_MAX))
        queries[number] = [(query.pack(), (server, _DNS_PORT))]

    def key_of(packet: bytes, _: str) -> int | None:
        """Returns the id of a DNS response."""
        return int.from_bytes(packet[:2], "big") if len(packet) > 2 else None

    responses = await _exchange(sock, queries, key_of, ROUNDS_SECONDS)
    reported: dict[str, Sequence[str] | str] = {}
    for number, name in zip(ids, names, strict=True):
        packet = responses.answered.get(number)
        reported[name] = responses.refused.get(number, "no answer") if packet is None else _addresses(packet)
    return reported


def _addresses(packet: bytes) -> Sequence[str] | str:
    """Returns the IPv4 addresses in a DNS response, or an error message."""
    try:
        response = DNSRecord.parse(packet)
    except DNSError:
        return "an unreadable answer"
    if response.header.rcode not in (RCODE.NOERROR, RCODE.NXDOMAIN):
        return f"the resolver says {RCODE.get(response.header.rcode)}"
    return sorted({str(record.rdata) for record in response.rr if record.rtype == QTYPE.A})


@cache
def _ping_requests() -> tuple[bytes, bytes]:
    """Returns an ICMP echo request and a timestamp request."""
    return _icmp_message(_FAMILIES[4].request, 0, 0, b""), _icmp_message(
        _TIMESTAMP_REQUEST, 0, 0, bytes(_TIMESTAMPS_BYTES)
    )


def _echo_request(requested: tuple[Address, int], identity: int, number: int, token: bytes) -> bytes:
    """Builds an ICMP echo request.

    For IPv6 the kernel computes the checksum, which also covers the addresses.
    """
    address, packet_bytes = requested
    family = _FAMILIES[address.version]
    payload = token.ljust(packet_bytes - family.header_bytes - _ICMP_HEADER_BYTES, b"\0")
    return _icmp_message(family.request, identity, number, payload)


def _icmp_message(kind: int, identity: int, number: int, payload: bytes) -> bytes:
    blank = _ICMP.pack(kind, 0, 0, identity, number) + payload
    return _ICMP.pack(kind, 0, internet_checksum(blank), identity, number) + payload


def internet_checksum(data: bytes) -> int:
    """Returns the Internet checksum (RFC 1071)."""
    if len(data) % 2:
        data += b"\0"
    total = sum(struct.unpack(f"!{len(data) // 2}H", data))
    total = (total & 0xFFFF) + (total >> 16)
    return int(~(total + (total >> 16)) & 0xFFFF)


async def _exchange[K](
    sock: socket.socket,
    packets: Mapping[K, Sequence[tuple[bytes, tuple[str, int]]]],
    key_of: Callable[[bytes, str], K | None],
    waits_seconds: Sequence[float],
) -> ProbeResponses[K]:
    """Sends the packets of each key in turn, one before each wait, until one is answered."""
    responses = ProbeResponses[K]()
    all_answered = asyncio.Event()

    def read_responses() -> None:
        while True:
            try:
                packet, sender = sock.recvfrom(_RECEIVED_BYTES_MAX)
            except BlockingIOError, InterruptedError:
                return
            except OSError:
                # An ICMP error: a port is closed. That shows as a missing answer anyway.
                continue
            key = key_of(packet, sender[0])
            if key is not None and key in packets:
                responses.answered[key] = packet
                responses.refused.pop(key, None)
                if len(responses.answered) == len(packets):
                    all_answered.set()

    if not packets:
        return responses
    loop = asyncio.get_running_loop()
    loop.add_reader(sock, read_responses)
    try:
        for attempt, seconds in enumerate(waits_seconds):
            for key, requests in packets.items():
                if key not in responses.answered:
                    _send(sock, key, *requests[attempt % len(requests)], responses)
            try:
                async with asyncio.timeout(seconds):
                    await all_answered.wait()
            except TimeoutError:
                continue
            break
        # A busy loop may not have read yet what arrived in time.
        read_responses()
    finally:
        loop.remove_reader(sock)
    return responses


def _send[K](
    sock: socket.socket, key: K, packet: bytes, address: tuple[str, int], responses: ProbeResponses[K]
) -> None:
    """Sends the packet, and records in `responses` whether the local kernel refused it."""
    try:
        sock.sendto(packet, address)
    except OSError as error:
        responses.refused[key] = error.strerror or str(error)
    else:
        responses.refused.pop(key, None)
