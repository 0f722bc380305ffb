"""Lists and destroys the TCP sockets of the calling thread's namespace, as `ss` and `ss -K` do. Blocking."""

import errno
import math
import re
import socket
import struct
import sys
from collections.abc import Iterable
from contextlib import suppress
from functools import cache, lru_cache
from pathlib import Path
from typing import NamedTuple

from pyroute2.netlink import NETLINK_SOCK_DIAG, nlmsg
from pyroute2.netlink.diag import (
    SOCK_DIAG_BY_FAMILY,
    SS_ESTABLISHED,
    SS_FIN_WAIT1,
    SS_FIN_WAIT2,
    SS_LISTEN,
    SS_SYN_SENT,
)

from swarmlet.network.netlink.rtnetlink import NetlinkRequest, RouteSocket, attributes, encode
from swarmlet.util.kernel_files import read_kernel_file

_SOCK_DESTROY = 21
_WAITING = (SS_SYN_SENT, SS_ESTABLISHED, SS_FIN_WAIT1, SS_FIN_WAIT2)
"""The states in which a program may wait for its peer. In the others, it can read the end of the stream."""
_STATES = sum(1 << state for state in (*_WAITING, SS_LISTEN))
_ID_BYTES = 48
_MESSAGE_BYTES = 72
"""The size of `struct inet_diag_msg`, which attributes follow."""
_INET_DIAG_INFO = 2
_TCP_INFO = struct.Struct("=24xI16xI4xI88xI4xII")
"""Of `struct tcp_info`: the fields of `_TcpInfo`."""
_COUNTS: dict[int, str] = {
    socket.AF_INET: "/proc/thread-self/net/sockstat",
    socket.AF_INET6: "/proc/thread-self/net/sockstat6",
}
_COUNTERS = "/proc/thread-self/net/snmp"
_NO_SOCKETS = re.compile(rb"TCP6?: inuse 0\b")
_MAPPED = bytes(10) + b"\xff\xff"
"""How an IPv4 address begins in a socket of IPv6."""
SETTLE_SECONDS = 0.08
"""How soon the mode shows an unanswered request: ACKs are delayed by 40 ms, and timers run late."""
_TABLES = Path("/proc/thread-self/net")
_INODE_COLUMN = 9
_ACK_COLUMN = 14
"""Its lowest bit is the mode. Sockets that are half open or closed have no such column."""
_TRIALS = 3
"""A trial also fails if the thread is preempted in it."""
_TRIAL_TIMEOUT_SECONDS = 0.2


class Ends(NamedTuple):
    """A connection as one of its ends sees it. Addresses are packed."""

    own: bytes
    own_port: int
    peer: bytes
    peer_port: int


class TcpSocket(NamedTuple):
    ends: Ends
    is_server: bool
    """Whether the namespace also listens on its port."""
    is_connecting: bool
    family: int
    kernel_id: bytes
    """Has a cookie, so it never means a later socket with the same ends."""


class ServerConnection(NamedTuple):
    """An established connection to a port on which the namespace listens."""

    ends: Ends
    received_seconds_ago: float
    """Since data last arrived; infinite if none has."""
    sent_seconds_ago: float
    """Since data was last sent; infinite if none was."""
    idle_seconds: float
    """Since data last moved in either direction, or else since the handshake."""
    has_unsent_data: bool
    has_received_last: bool
    """Whether the client's data came after the server's. Also True while that cannot be told yet."""


class _TcpInfo(NamedTuple):
    unacked_segments: int
    sent_ms: int
    received_ms: int
    unsent_bytes: int
    data_segments_in: int
    data_segments_out: int


class _Request(nlmsg):  # type: ignore[misc]
    """`struct inet_diag_req_v2`, with a socket's id as the kernel has listed it."""

    fields = (
        ("family", "B"),
        ("protocol", "B"),
        ("ext", "B"),
        ("__pad", "x"),
        ("states", "I"),
        ("id", f"{_ID_BYTES}s"),
    )


def waiting_sockets() -> list[TcpSocket]:
    """Returns the sockets in which a program may wait for its peer. Raises OSError."""
    entries = _dump()
    listening = {entry[4:6] for entry in entries if entry[1] == SS_LISTEN}
    # `struct inet_diag_msg`, read without pyroute2, which would take seconds for 10,000 of them.
    return [
        TcpSocket(_ends(entry), entry[4:6] in listening, entry[1] == SS_SYN_SENT, entry[0], entry[4:52])
        for entry in entries
        if entry[1] != SS_LISTEN
    ]


class WaitingSockets:
    """Lists a namespace's waiting sockets, but skips the dump if it had none and has opened none since."""

    def __init__(self) -> None:
        self._empty_at: list[bytes] | None = None

    def __call__(self) -> list[TcpSocket]:
        # From ActiveOpens to CurrEstab, for both families.
        counters = read_kernel_file(_COUNTERS).rpartition(b"\nTcp: ")[2].split()[4:9]
        sockets = [] if counters == self._empty_at else waiting_sockets()
        self._empty_at = None if sockets else counters
        return sockets


def server_connections() -> list[ServerConnection]:
    """Returns the connections of the namespace's servers, accepted or still queued. Raises OSError."""
    entries = _dump(extensions=1 << (_INET_DIAG_INFO - 1))
    listening = {entry[4:6] for entry in entries if entry[1] == SS_LISTEN}
    outside_pingpong_mode = cache(_inodes_outside_pingpong_mode)
    connections = []
    for entry in entries:
        if entry[1] != SS_ESTABLISHED or entry[4:6] not in listening:
            continue
        packed = attributes(entry, _MESSAGE_BYTES).get(_INET_DIAG_INFO, b"").ljust(_TCP_INFO.size, b"\0")
        info = _TcpInfo(*_TCP_INFO.unpack_from(packed))
        received = info.received_ms / 1000 if info.data_segments_in else math.inf
        sent = info.sent_ms / 1000 if info.data_segments_out else math.inf
        idle = min(info.sent_ms, info.received_ms) / 1000
        has_received_last = received < sent
        # The kernel keeps both times in ticks of up to 10 ms. A request would have acknowledged the response.
        if received == sent != math.inf and not info.unacked_segments:
            inode = int.from_bytes(entry[68:72], sys.byteorder)
            has_received_last = received < SETTLE_SECONDS or inode in outside_pingpong_mode()
        connections.append(
            ServerConnection(_ends(entry), received, sent, idle, info.unsent_bytes > 0, has_received_last)
        )
    return connections


def destroy(sockets: Iterable[TcpSocket]) -> bool:
    """Ends the sockets with ECONNABORTED, and resets their peers. What they have received can still be read.

    Returns False if the kernel cannot do that. Raises OSError.
    """
    requests = [
        NetlinkRequest(_SOCK_DESTROY, 0, _request(sock.family, sock.kernel_id), "destroying a socket")
        for sock in sockets
    ]
    with RouteSocket(NETLINK_SOCK_DIAG) as kernel:
        # Any other refusal is about a socket that has been closed meanwhile.
        return all(refusal.number != errno.EOPNOTSUPP for refusal in kernel.apply(requests))


def _dump(extensions: int = 0) -> list[bytes]:
    """Returns the raw sock_diag entries of listening and waiting TCP sockets, of both families."""
    with RouteSocket(NETLINK_SOCK_DIAG) as kernel:
        requests = (_request(family, extensions=extensions) for family in filter(_has_sockets, _COUNTS))
        return [entry for request in requests for entry in kernel.dump(SOCK_DIAG_BY_FAMILY, request)]


def _has_sockets(family: int) -> bool:
    """Whether the namespace has a TCP socket of this family. A dump would walk those of all namespaces."""
    try:
        return not _NO_SOCKETS.search(read_kernel_file(_COUNTS[family]))
    except FileNotFoundError:
        return False


@lru_cache(8)
def _request(family: int, kernel_id: bytes = bytes(_ID_BYTES), extensions: int = 0) -> bytes:
    """Encodes a sock_diag request for TCP sockets."""
    return encode(
        _Request, family=family, protocol=socket.IPPROTO_TCP, ext=extensions, states=_STATES, id=kernel_id
    )


def _ends(entry: bytes) -> Ends:
    """Parses the addresses and ports of a sock_diag entry. IPv4-mapped addresses become IPv4."""
    local_address, peer = entry[8:24], entry[24:40]
    if entry[0] == socket.AF_INET:
        local_address, peer = local_address[:4], peer[:4]
    elif peer.startswith(_MAPPED):
        local_address, peer = local_address[-4:], peer[-4:]
    return Ends(local_address, int.from_bytes(entry[4:6]), peer, int.from_bytes(entry[6:8]))


def _inodes_outside_pingpong_mode() -> set[int]:
    """Returns the inodes of TCP sockets outside pingpong mode; none if the mode is unreliable here.

    A socket enters that mode when it sends data soon after it has received some. It then delays its ACKs, to
    send them with the next response, and leaves the mode when an ACK's timer expires because no response has
    come. So the mode tells which end has sent last when both did so within one tick. Netlink lacks it.
    """
    if not any(_is_entered_by_one_response() for _ in range(_TRIALS)):
        return set()
    lines = []
    for name in ("tcp", "tcp6"):
        # A kernel without IPv6 has no second table.
        with suppress(FileNotFoundError):
            lines += (_TABLES / name).read_text().splitlines()[1:]
    rows = (row for row in map(str.split, lines) if len(row) > _ACK_COLUMN)
    return {int(row[_INODE_COLUMN]) for row in rows if not int(row[_ACK_COLUMN]) & 1}


def _is_entered_by_one_response() -> bool:
    """Whether one response puts a TCP socket into pingpong mode here.

    Tests a socket that is connected to itself, so that nothing listens in a task's namespace.
    Some kernels of the 5.x series need three responses, and `net.ipv4.tcp_pingpong_thresh` can ask for more.
    """
    with suppress(OSError), socket.socket() as trial:
        trial.settimeout(_TRIAL_TIMEOUT_SECONDS)
        trial.bind(("127.0.0.1", 0))
        trial.connect(trial.getsockname())
        for _ in range(2):
            trial.send(b"x")
            trial.recv(1)
        return not trial.getsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK)
    return False
