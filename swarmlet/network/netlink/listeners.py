"""Reads the listening TCP sockets of a network namespace, and their accept queues, through sock_diag.

Messages are packed without pyroute2: every running task is polled, and a node without an engine does not load
that library. A lookup reads one hash bucket; a dump walks a table that all namespaces share.
"""

import errno
import os
import socket
import struct
from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

# From linux/netlink.h, linux/sock_diag.h and net/tcp_states.h.
NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY = 4, 20
NLM_F_REQUEST, NLM_F_DUMP = 0x1, 0x300
NLMSG_ERROR, NLMSG_DONE = 2, 3
SS_ESTABLISHED, SS_CLOSE_WAIT, SS_LISTEN = 1, 8, 10

WILDCARDS = ("0.0.0.0", "::")
_REQUEST = struct.Struct("=IHH8x BB2xI 2s2s16s16s4xq")
"""`struct nlmsghdr` and `struct inet_diag_req_v2`."""
_HEADER = struct.Struct("=IH10xi")
"""`struct nlmsghdr`, and the errno if it is an error or the end of a dump."""
_REPLY = struct.Struct("=16x BB2x 2s2x16s20xQ 4xI8xI")
"""`struct nlmsghdr` and `struct inet_diag_msg`."""
_ANY_COOKIE = -1
_DATAGRAM_BYTES_MAX = 1 << 15
_CACHED_MAX = 1024
"""Requests and replies of an idle task are the same at every poll."""

type Address = tuple[str, int]


class SocketEntry(NamedTuple):
    host: str
    port: int
    queue_length: int = 0
    """Of a listener: the connections that its program has not accepted yet."""
    is_queued: bool = False
    """Of a connection: whether it is one of those."""
    cookie: int = 0


class SocketTable:
    """The TCP sockets in the namespace of the thread that creates it. Methods raise OSError."""

    def __init__(self) -> None:
        self._kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG)
        self._kernel.setblocking(False)

    def close(self) -> None:
        self._kernel.close()

    def lookup(self, server: Address, client: Address = ("0.0.0.0", 0)) -> SocketEntry | None:
        """Returns the server's end of an IPv4 connection, or else the listener that would get it."""
        self._kernel.send(_request(socket.AF_INET, 0, server, client))
        return _parse_lookup(self._kernel.recv(_REPLY.size))

    def listeners(self) -> list[SocketEntry]:
        return list(self._dump(1 << SS_LISTEN, 0))

    def queued(self, listener: SocketEntry) -> set[int]:
        """Returns the cookies of the connections in an accept queue, except reset ones. Blocking."""
        return {
            entry.cookie
            for entry in self._dump(1 << SS_ESTABLISHED | 1 << SS_CLOSE_WAIT, listener.port)
            if entry.is_queued and listener.host in (entry.host, *WILDCARDS)
        }

    def _dump(self, states: int, port: int) -> Iterator[SocketEntry]:
        """Yields the TCP sockets of both families in the bit mask `states`, at `port` (0: any)."""
        for family in (socket.AF_INET, socket.AF_INET6):
            self._kernel.send(_request(family, states, ("0.0.0.0", port), ("0.0.0.0", 0)))
            yield from self._replies()

    def _replies(self) -> Iterator[SocketEntry]:
        """Yields the sockets of the dump that was just requested, until its end."""
        while True:
            data, offset = self._kernel.recv(_DATAGRAM_BYTES_MAX), 0
            while offset < len(data):
                length, kind, error = _HEADER.unpack_from(data, offset)
                if kind in (NLMSG_DONE, NLMSG_ERROR):
                    if error:
                        raise OSError(-error, os.strerror(-error))
                    return
                yield _parse_entry(data, offset)
                offset += length


@lru_cache(_CACHED_MAX)
def _request(family: int, dumped_states: int, server: Address, client: Address) -> bytes:
    """Packs a sock_diag request: a dump of `dumped_states`, or a lookup if that is 0."""
    header = _REQUEST.size, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST | (NLM_F_DUMP if dumped_states else 0)
    ports = server[1].to_bytes(2), client[1].to_bytes(2)
    hosts = socket.inet_aton(server[0]), socket.inet_aton(client[0])
    return _REQUEST.pack(*header, family, socket.IPPROTO_TCP, dumped_states, *ports, *hosts, _ANY_COOKIE)


@lru_cache(_CACHED_MAX)
def _parse_lookup(reply: bytes) -> SocketEntry | None:
    """Parses the reply to a socket lookup; None if there is no such socket."""
    _, kind, error = _HEADER.unpack_from(reply)
    if kind != NLMSG_ERROR:
        return _parse_entry(reply, 0)
    if error != -errno.ENOENT:
        raise OSError(-error, os.strerror(-error))
    return None


def _parse_entry(data: bytes, offset: int) -> SocketEntry:
    family, state, port, packed, cookie, queue_length, inode = _REPLY.unpack_from(data, offset)
    host = socket.inet_ntop(family, packed[:4] if family == socket.AF_INET else packed)
    # A connection gets its inode from accept().
    is_queued = state in (SS_ESTABLISHED, SS_CLOSE_WAIT) and not inode
    return SocketEntry(host.removeprefix("::ffff:"), int.from_bytes(port), queue_length, is_queued, cookie)
