"""Removes flows that conntrack has bound to a backend which takes no new connections.

A UDP flow in use never ends. Nor does an unanswered connection attempt whose client reuses the port: its
packets still go to the old address. Once the conntrack entry is removed, the next packet is balanced anew.

Established connections stay while their backend drains. When it is gone, they are removed too: the client's
next packet then reaches a backend that does not know the connection, or none, and is answered with a reset.
`connections.resets` makes it send one.

Everything blocks, and works in the namespace of the calling thread.
"""

import errno
import socket
import struct
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from typing import NamedTuple

import structlog
from pyroute2.netlink import NETLINK_NETFILTER, NLA_F_NESTED
from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_CTNETLINK, nfgen_msg
from pyroute2.netlink.nfnetlink.nfctsocket import (
    IPCTNL_MSG_CT_DELETE,
    IPCTNL_MSG_CT_GET,
    IPS_ASSURED,
    IPS_SEEN_REPLY,
    nfct_msg,
)

from swarmlet.network.netlink.rtnetlink import NetlinkRequest, RouteSocket, attributes, encode, nested
from swarmlet.network.netlink.sockets import Ends
from swarmlet.network.virtual_services import Address

_COUNT = Path("/proc/sys/net/netfilter/nf_conntrack_count")
"""How many flows of any kind the calling thread's namespace has."""

_GET = NFNL_SUBSYS_CTNETLINK << 8 | IPCTNL_MSG_CT_GET
_DELETE = NFNL_SUBSYS_CTNETLINK << 8 | IPCTNL_MSG_CT_DELETE
_BY_PROTOCOL = 1 << 3
# For `read_flows`, from linux/netfilter/nfnetlink_conntrack.h.
_ORIGINAL, _REPLY, _STATUS, _MARK = 1, 2, 3, 8
_ADDRESSES, _PROTOCOL = 1, 2
_FROM, _TO, _IN_IPV6 = 1, 2, 2
_NUMBER, _SOURCE_PORT, _DESTINATION_PORT = 1, 2, 3

# Filters for the kernel (since Linux 5.8 and 5.13), because a busy client has thousands of connections.
_OF_UDP: Mapping[str, object] = {
    "CTA_TUPLE_ORIG": nested({"CTA_TUPLE_PROTO": nested({"CTA_PROTO_NUM": socket.IPPROTO_UDP})}),
    "CTA_FILTER": nested({"CTA_FILTER_ORIG_FLAGS": _BY_PROTOCOL}),
}
_UNANSWERED: Mapping[str, object] = {"CTA_STATUS": 0, "CTA_STATUS_MASK": IPS_SEEN_REPLY}
_ASSURED: Mapping[str, object] = {"CTA_STATUS": IPS_ASSURED, "CTA_STATUS_MASK": IPS_ASSURED}
_OPEN = [struct.pack("HHB", 5, 1, state) for state in (3, 4)]
"""The attribute with a connection's state: established in TCP, and in SCTP. Most entries are closed ones."""
_UNFINISHED = [*_OPEN, struct.pack("HHB", 5, 1, 5)]
"""Also the state of a TCP connection in which only one end has finished sending."""
_MARKS_MAX = 32
_SAMPLE_MAX = 2_000
_UNFILTERED_MAX = 200
"""Reading so many flows costs less than another walk of the kernel's table."""

log = structlog.get_logger(__name__)


class _Deletion(nfgen_msg):  # type: ignore[misc]
    """Names a flow as the kernel listed it. `nfct_msg` would lose its zone."""

    nla_map = ((_ORIGINAL, "CTA_TUPLE_ORIG", "binary", NLA_F_NESTED),)


class _Flow(NamedTuple):
    original: bytes
    """The attribute by which the kernel identifies the flow."""
    protocol: int
    port: int
    ends: tuple[bytes, bytes]
    """The address that the client sends to, and the one that answers."""
    answering_port: int
    is_connection: bool
    """Whether it is answered, and not UDP."""


class Connection(NamedTuple):
    """A TCP connection, as each of its ends sees it."""

    at_client: Ends
    at_server: Ends
    mark: bytes
    """Empty without one."""
    is_established: bool


def connections_with(addresses: Collection[bytes]) -> list[Connection]:
    """Returns the TCP connections that have one of these packed addresses at an end, or as their mark."""
    if not flow_count():
        return []
    with RouteSocket(NETLINK_NETFILTER) as kernel:
        entries = kernel.dump(_GET, encode(nfct_msg, _ASSURED, nfgen_family=socket.AF_UNSPEC))
    # A few addresses spare most entries the parsing; many would cost more than that.
    marks = addresses if len(addresses) <= _MARKS_MAX else [b""]
    connections = []
    for entry in entries:
        if any(state in entry for state in _UNFINISHED) and any(mark in entry for mark in marks):
            values = attributes(entry, start=4)
            at_client, at_server = _tcp_ends(values[_ORIGINAL]), _tcp_ends(values[_REPLY])
            if at_client and at_server:
                mark = values[_MARK] if any(values.get(_MARK, b"")) else b""
                connections.append(Connection(at_client, at_server, mark, _OPEN[0] in entry))
    return connections


def flow_count() -> int:
    """Returns how many flows of any kind the namespace has."""
    return int(_COUNT.read_text())


def flow_destinations(family: int) -> set[bytes] | None:
    """Returns the packed destinations, before NAT, of all flows; None if there are too many to read."""
    count = flow_count()
    if not 0 < count <= _UNFILTERED_MAX:
        return None if count else set()
    with RouteSocket(NETLINK_NETFILTER) as kernel:
        entries = kernel.dump(_GET, encode(nfct_msg, nfgen_family=family))
    originals = (attributes(attributes(entry, start=4)[_ORIGINAL]) for entry in entries)
    return {_address(original[_ADDRESSES], _TO) for original in originals}


def destinations(local_addresses: Collection[bytes]) -> set[tuple[bytes, int]]:
    """Returns the packed destinations, before NAT, of tracked TCP connections to other addresses.

    Unlike the socket table, conntrack remembers closed connections. Of a large table, a sample is read.
    """
    if not flow_count():
        return set()
    with RouteSocket(NETLINK_NETFILTER) as kernel:
        entries = kernel.sample(_GET, encode(nfct_msg, _ASSURED, nfgen_family=socket.AF_UNSPEC), _SAMPLE_MAX)
    requests = (_tcp_ends(attributes(entry, start=4)[_ORIGINAL]) for entry in entries)
    return {(ends.peer, ends.peer_port) for ends in requests if ends and ends.peer not in local_addresses}


def forget(inactive: Mapping[Address, Collection[Address]]) -> None:
    """Removes UDP flows and unanswered connection attempts from a virtual IP to one of these backends.

    Reads the kernel's table at most twice a family, however many services there are: the kernel walks the
    whole table, flows of all namespaces included (10 ms on a large machine).
    """
    for family, version in ((socket.AF_INET, 4), (socket.AF_INET6, 6)):
        desired = {
            (vip.packed, backend.packed)
            for vip, backends in inactive.items()
            if vip.version == version
            for backend in backends
        }
        addresses = {address for address, _ in desired}
        _forget(partial(_matches_flow, desired), addresses, family, _OF_UDP, _UNANSWERED)


def reset(stay: Mapping[Address, Collection[Address]]) -> None:
    """Removes connections to these virtual IPs, except those to one of the backends given for each."""
    desired = {vip.packed: {backend.packed for backend in backends} for vip, backends in stay.items()}

    def is_orphaned(flow: _Flow) -> bool:
        vip, backend = flow.ends
        return flow.is_connection and vip in desired and backend not in desired[vip]

    for family in {socket.AF_INET if vip.version == 4 else socket.AF_INET6 for vip in stay}:
        _forget(is_orphaned, _OPEN, family, _ASSURED)


def reset_ports(
    stay: Mapping[tuple[int, int], Collection[tuple[IPv4Address, int]]], ingress_ip: IPv4Address
) -> None:
    """Removes connections to published ports of `ingress_ip`, except those to the backends in `stay`.

    `stay` is keyed by protocol and port number. Other ports are not touched.
    """
    desired = {port: {(address.packed, to) for address, to in targets} for port, targets in stay.items()}

    def is_orphaned(flow: _Flow) -> bool:
        port, backend = (flow.protocol, flow.port), (flow.ends[1], flow.answering_port)
        is_to_port = flow.ends[0] == ingress_ip.packed and port in desired
        return flow.is_connection and is_to_port and backend not in desired[port]

    _forget(is_orphaned, _OPEN, socket.AF_INET, _ASSURED)


def forget_ports(stay: Mapping[int, Collection[tuple[IPv4Address, int]]], ingress_ip: IPv4Address) -> None:
    """Removes UDP flows to these ports of `ingress_ip`, except those to the backends in `stay`."""
    desired = {port: {(address.packed, to) for address, to in targets} for port, targets in stay.items()}

    def is_stale(flow: _Flow) -> bool:
        is_of_udp = flow.protocol == socket.IPPROTO_UDP and flow.ends[0] == ingress_ip.packed
        backend = flow.ends[1], flow.answering_port
        return is_of_udp and flow.port in desired and backend not in desired[flow.port]

    numbers = {port.to_bytes(2, "big") for port in desired}
    _forget(is_stale, numbers, socket.AF_INET, _OF_UDP)


def forget_attempts(inactive: Collection[tuple[IPv4Address, int]], ingress_ip: IPv4Address) -> None:
    """Removes unanswered connection attempts from the published ports of `ingress_ip` to these backends."""
    backends = {(address.packed, port) for address, port in inactive}

    def is_stuck(flow: _Flow) -> bool:
        backend = flow.ends[1], flow.answering_port
        is_attempt = flow.protocol != socket.IPPROTO_UDP and not flow.is_connection
        return is_attempt and flow.ends[0] == ingress_ip.packed and backend in backends

    _forget(is_stuck, {address for address, _ in backends}, socket.AF_INET, _UNANSWERED)


def forget_published(
    is_published: Mapping[int, Callable[[IPv4Address], bool]], ingress_ip: IPv4Address
) -> None:
    """Removes UDP flows that should lead to `ingress_ip` but do not, or that do but no longer should.

    `is_published`: for every published port, whether datagrams to a given address should lead there. Flows to
    that port of other addresses, such as containers' DNS queries, must stay, or their answers would be lost.
    """

    def is_stale(flow: _Flow) -> bool:
        requested, answering = flow.ends
        if flow.protocol != socket.IPPROTO_UDP or requested == ingress_ip.packed:
            return False
        should_lead_there = flow.port in is_published and is_published[flow.port](IPv4Address(requested))
        return should_lead_there != (answering == ingress_ip.packed)

    numbers = {port.to_bytes(2, "big") for port in is_published}
    _forget(is_stale, {*numbers, ingress_ip.packed}, socket.AF_INET, _OF_UDP)


def forget_other_servers(requested: tuple[IPv4Address, int], server: tuple[IPv4Address, int]) -> None:
    """Removes the UDP flows to the `requested` address and port, except those that lead to `server`."""
    requested_end, server_end = ((address.packed, port) for address, port in (requested, server))

    def is_stale(flow: _Flow) -> bool:
        is_requested = flow.protocol == socket.IPPROTO_UDP and (flow.ends[0], flow.port) == requested_end
        return is_requested and (flow.ends[1], flow.answering_port) != server_end

    _forget(is_stale, {requested[0].packed}, socket.AF_INET, _OF_UDP)


def _matches_flow(ends: Collection[tuple[bytes, bytes]], flow: _Flow) -> bool:
    """Whether the flow is UDP or unanswered, and has one of these (virtual IP, backend) pairs."""
    return not flow.is_connection and flow.ends in ends


def _forget(
    is_wanted: Callable[[_Flow], bool], marks: Collection[bytes], family: int, *kinds: Mapping[str, object]
) -> None:
    """Deletes the conntrack entries that `is_wanted` selects.

    `marks`: entries that contain none of these byte strings are skipped before they are parsed.
    """
    if not marks or not (count := flow_count()):
        return
    if len(kinds) > 1 and count <= _UNFILTERED_MAX:
        kinds = ({},)
    requests = [encode(nfct_msg, kind, nfgen_family=family) for kind in kinds]
    with RouteSocket(NETLINK_NETFILTER) as kernel:
        entries = (entry for request in requests for entry in kernel.dump(_GET, request))
        marked = (entry for entry in entries if any(mark in entry for mark in marks))
        selected_flows = set(filter(is_wanted, read_flows(marked)))
        deletions = (
            encode(_Deletion, {"CTA_TUPLE_ORIG": flow.original}, nfgen_family=family)
            for flow in selected_flows
        )
        refusals = kernel.apply(
            [
                NetlinkRequest(_DELETE, 0, payload, "deleting a conntrack entry", errno.ENOENT)
                for payload in deletions
            ]
        )
    if refusals:
        raise OSError(refusals[0].number, str(refusals[0]))
    if selected_flows:
        log.debug("deleted conntrack entries", flows=len(selected_flows))


def read_flows(entries: Iterable[bytes]) -> Iterator[_Flow]:
    """Parses raw conntrack entries into flows.

    Reads without pyroute2, which takes 0.3 s for 1,000 flows instead of 0.05 s. Removing a backend, which
    may take 20 ms, includes this.
    """
    for entry in entries:
        values = attributes(entry, start=4)
        original = attributes(values[_ORIGINAL])
        protocol = attributes(original[_PROTOCOL])
        number = protocol[_NUMBER][0]
        is_answered = bool(int.from_bytes(values.get(_STATUS, b""), "big") & IPS_SEEN_REPLY)
        is_connection = is_answered and number != socket.IPPROTO_UDP
        reply = attributes(values[_REPLY])
        ends = _address(original[_ADDRESSES], _TO), _address(reply[_ADDRESSES], _FROM)
        port, answering_port = (
            int.from_bytes(fields.get(name, b""), "big")
            for fields, name in ((protocol, _DESTINATION_PORT), (attributes(reply[_PROTOCOL]), _SOURCE_PORT))
        )
        yield _Flow(values[_ORIGINAL], number, port, ends, answering_port, is_connection)


def _tcp_ends(data: bytes) -> Ends | None:
    """Reads one direction of an entry, as its sender sees it; None unless it is TCP."""
    direction = attributes(data)
    protocol = attributes(direction[_PROTOCOL])
    if protocol[_NUMBER][0] != socket.IPPROTO_TCP:
        return None
    sender, peer = _address(direction[_ADDRESSES], _FROM), _address(direction[_ADDRESSES], _TO)
    return Ends(
        sender, int.from_bytes(protocol[_SOURCE_PORT]), peer, int.from_bytes(protocol[_DESTINATION_PORT])
    )


def _address(data: bytes, number: int) -> bytes:
    """Returns the packed source or destination address of a conntrack tuple, of either family."""
    values = attributes(data)
    return values.get(number) or values.get(number + _IN_IPV6, b"")
