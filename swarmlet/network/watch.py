"""Finds the network namespaces in which something has changed, so that only those are checked for repairs.

    links, addresses, routes, rules, neighbours, FDB    netlink events; a lost one counts as a change
    nftables, and iptables on top of it                 the generation, which counts all transactions
    iptables-legacy, IPVS, ipsets, sysctls              have no events, so their raw listings are compared

A watch does not know who made a change: most events name no sender, and ignoring those during our own writes
would hide another program's. So a namespace that this process has written to is checked once. That check
writes nothing, and causes no other.
"""

import re
import socket
import threading
import zlib
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from time import monotonic

from pyroute2.netlink import NETLINK_GENERIC, NETLINK_NETFILTER, rtnl

from swarmlet.api.errors import SwarmletError
from swarmlet.network.netfilter.libnftables import GET_GENERATION
from swarmlet.network.netfilter.rulestate import legacy_tables
from swarmlet.network.netlink import ipset, ipvs, namespaces
from swarmlet.network.netlink.raw import HEADER, query
from swarmlet.network.netlink.rtnetlink import NetlinkRequest
from swarmlet.network.threads import in_thread
from swarmlet.util.kernel_files import read_once, renumber_high

FULL_CHECK_SECONDS = 1800.0
"""Every namespace counts as changed once in this time, as a safety net. Each has its own moment."""

_RTNLGRP_IPV4_NETCONF, _RTNLGRP_IPV6_RULE = 24, 19
_GROUPS = (
    rtnl.RTMGRP_LINK
    | rtnl.RTMGRP_NEIGH
    | rtnl.RTMGRP_IPV4_IFADDR
    | rtnl.RTMGRP_IPV4_ROUTE
    | rtnl.RTMGRP_IPV4_RULE
    | rtnl.RTMGRP_IPV6_IFADDR
    | rtnl.RTMGRP_IPV6_ROUTE
    | 1 << _RTNLGRP_IPV6_RULE - 1
    # Forwarding and rp_filter.
    | 1 << _RTNLGRP_IPV4_NETCONF - 1
)
_GENERATION_END = 28
"""The rest of the reply names the thread that has asked."""
_EVENTS_MAX = 1000
"""More than a socket's buffer holds. A container that keeps causing events must not hold up the others."""
_SYSCTL_BYTES_MAX = 64
"""The kernel allocates and clears as much as a read of a sysctl asks for."""
_PAGE_BYTES = 4096
_CONNECTION_COUNTS = re.compile(rb" \d+ +\d+ *\n")


@dataclass(frozen=True)
class Scope:
    """What is watched in a namespace, besides its netlink events."""

    has_rules: bool = True
    """False for an overlay. It has no firewall, and all of its neighbours matter."""
    has_ipvs: bool = False
    ipset: str = ""
    settings: Sequence[str] = ()
    """The paths of sysctls."""
    extra: Callable[[], object] = tuple
    """Reads another value in the namespace."""


EVENTS_ONLY = Scope(has_rules=False)


class NamespaceWatch:
    """Detects changes in the namespace at `path`, and keeps it alive from the first poll until `close`."""

    def __init__(self, path: Path, scope: Scope) -> None:
        self._path = path
        self._scope = scope
        self._settings = (*scope.settings, *(ipvs.SETTING_PATHS if scope.has_ipvs else ()))
        self._list_set = ipset.list_request(scope.ipset) if scope.ipset else None
        self._phase = zlib.crc32(bytes(path)) / 2**32
        self._lock = threading.Lock()
        self._sockets: dict[int, socket.socket] = {}
        """By netlink protocol."""
        self._get_timeouts: NetlinkRequest | None = None
        self._inode = 0
        self._digest: int | None = None
        self._ipvs_hashes = (0, 0)
        """Of what IPVS last showed, with and without its counters."""
        self._is_invalid = False
        self._is_closed = False

    def invalidate(self) -> None:
        """Makes the next poll report a change, or damage that recurs after a repair would be missed."""
        self._is_invalid = True

    def close(self) -> None:
        """Closes the sockets. Any thread; idempotent."""
        with self._lock:
            self._is_closed = True
            self._close_sockets()

    def poll(self) -> bool:
        """Whether anything has changed since the last call. May leave the thread in the namespace."""
        with self._lock:
            if self._is_closed:
                return False
            before, self._digest = self._digest, None
            was_invalid, self._is_invalid = self._is_invalid, False
            try:
                self._enter()
                has_events = self._drain_events()
                self._digest = hash(tuple(self._listings()))
            except SwarmletError, OSError:
                # Such as ENOBUFS for lost events. If the cause lasts, the namespace is checked at every poll.
                self._close_sockets()
                return True
            return was_invalid or has_events or self._digest != before

    def _enter(self) -> None:
        """Enters the namespace if the poll needs that, and subscribes to its events if it is new."""
        inode = self._path.stat().st_ino
        # A socket's events can be read from any namespace.
        if inode != self._inode or self._scope is not EVENTS_ONLY:
            namespaces.enter(self._path)
        if inode != self._inode:
            self._close_sockets()
            self._socket(socket.NETLINK_ROUTE).bind((0, _GROUPS))
            if self._scope.has_ipvs:
                with ipvs.IpvsSocket() as kernel:
                    self._get_timeouts = kernel.timeouts_request()
            self._inode = inode

    def _socket(self, protocol: int) -> socket.socket:
        """Returns the socket of this protocol. The first call for it must be made in the namespace."""
        if protocol not in self._sockets:
            self._sockets[protocol] = _netlink_socket(protocol)
        return self._sockets[protocol]

    def _close_sockets(self) -> None:
        self._inode = 0
        while self._sockets:
            self._sockets.popitem()[1].close()

    def _drain_events(self) -> bool:
        """Reads the queued events, and returns whether one of them matters."""
        matters, events = False, self._socket(socket.NETLINK_ROUTE)
        for _ in range(_EVENTS_MAX):
            try:
                _, kind, _, _, sender = HEADER.unpack(events.recv(HEADER.size))
            except BlockingIOError:
                return matters
            is_learned = kind in (rtnl.RTM_NEWNEIGH, rtnl.RTM_DELNEIGH) and not sender
            matters |= not (is_learned and self._scope.has_rules)
        return True

    def _listings(self) -> Iterable[object]:
        """Yields snapshots of the state that has no events: sysctls, firewall, ipset and IPVS."""
        yield self._inode, int(monotonic() / FULL_CHECK_SECONDS + self._phase)
        yield self._scope.extra()
        for setting in self._settings:
            with suppress(FileNotFoundError):
                yield read_once(setting, _SYSCTL_BYTES_MAX)
        if self._scope.has_rules:
            yield query(self._socket(NETLINK_NETFILTER), GET_GENERATION)[:_GENERATION_END]
            yield legacy_tables()
        if self._list_set is not None:
            yield query(self._socket(NETLINK_NETFILTER), self._list_set)
        if self._get_timeouts is not None:
            yield query(self._socket(NETLINK_GENERIC), self._get_timeouts)
            yield self._ipvs_digest()

    def _ipvs_digest(self) -> int:
        """Returns a hash of IPVS's services and backends, without their counters.

        Beyond the listing's first page, which has about 30 services, only the number of backends is seen.
        """
        listing = read_once(ipvs.LISTING, _PAGE_BYTES)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            table = ipvs.service_table(sock)
        # Removing the counters costs more than reading, and those of an idle container do not change.
        if (raw_hash := hash((listing, table))) != self._ipvs_hashes[0]:
            settings = _CONNECTION_COUNTS.sub(b"\n", listing), ipvs.service_entries(table)
            self._ipvs_hashes = raw_hash, hash(settings)
        return self._ipvs_hashes[1]


async def poll_watches(watches: Collection[NamespaceWatch]) -> set[NamespaceWatch]:
    """Returns the watches whose namespaces may have changed. One thread visits them all."""

    def poll() -> set[NamespaceWatch]:
        try:
            return {watch for watch in watches if watch.poll()}
        finally:
            namespaces.leave()

    return await in_thread(poll)


def _netlink_socket(protocol: int) -> socket.socket:
    sock = socket.socket(
        fileno=renumber_high(socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol).detach())
    )
    sock.setblocking(False)
    return sock
