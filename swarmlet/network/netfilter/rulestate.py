"""Finds out from the kernel, without running iptables, whether iptables' rules have changed.

Running iptables would take milliseconds, for each container and every few seconds; this takes microseconds.
The rules are in nf_tables, which counts its changes, or in the older ip_tables, whose tables are read and
compared. Works in the namespace of the calling thread.
"""

import errno
import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pyroute2.netlink import NETLINK_NETFILTER
from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_NFTABLES, nfgen_msg
from pyroute2.netlink.nfnetlink.nftsocket import NFT_MSG_GETCHAIN

from swarmlet.network.netfilter.libnftables import generation
from swarmlet.network.netlink.raw import getsockopt
from swarmlet.network.netlink.rtnetlink import RouteSocket, encode
from swarmlet.network.virtual_services import BalancerFailed
from swarmlet.util.kernel_files import read_kernel_file

_TABLES = Path("/proc/thread-self/net/ip_tables_names")
"""Only existing tables: reading another one would create it."""
# linux/netfilter_ipv4/ip_tables.h: options, and offsets in its structures.
_GET_INFO, _GET_ENTRIES = 64, 65
_INFO_BYTES, _SIZE_AT, _ENTRIES_AT = 84, 80, 40
_NEXT_AT, _COUNTERS_AT, _COUNTERS_END = 90, 92, 112
_GET_CHAINS = NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_GETCHAIN
_TRIES = 10
"""If a table is written between the request for its size and that for its rules, both are repeated."""


class RuleState(NamedTuple):
    """A fingerprint of all firewall rules. If two are equal, no rule has changed."""

    generation: int
    """Of nf_tables; 0 if the kernel has none."""
    tables: tuple[bytes, ...]
    """Of ip_tables, without their counters."""

    def may_have(self, chain: str) -> bool:
        """Whether the kernel may have a chain whose name contains `chain`. Raises BalancerFailed."""
        name = chain.encode()
        return any(name in table for table in self.tables) or (self.generation > 0 and _is_in_nftables(name))


def rule_state() -> RuleState:
    """Reads the current state of nftables and iptables rules. Raises BalancerFailed."""
    try:
        number = generation()
    except BalancerFailed:
        number = 0
    return RuleState(number, legacy_tables())


def legacy_tables() -> tuple[bytes, ...]:
    """Returns the tables of ip_tables, without their counters. Raises BalancerFailed."""
    try:
        names = read_kernel_file(_TABLES).split()
    except OSError:
        # The kernel has no ip_tables, or not yet.
        return ()
    if not names:
        return ()
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_RAW | socket.SOCK_CLOEXEC, socket.IPPROTO_RAW) as sock:
            return tuple(_rules(sock.fileno(), name) for name in names)
    except OSError as error:
        raise BalancerFailed(f"iptables' rules cannot be read: {error}") from error


def _rules(descriptor: int, table: bytes) -> bytes:
    """Returns a legacy table's name and raw rules, without their counters."""
    entries = _entries(descriptor, table)
    parts, start = [table], 0
    while start < len(entries):
        (length,) = struct.unpack_from("H", entries, start + _NEXT_AT)
        parts += [entries[start : start + _COUNTERS_AT], entries[start + _COUNTERS_END : start + length]]
        start += length
    return b"".join(parts)


def _entries(descriptor: int, table: bytes) -> bytes:
    """Reads a legacy table's raw entries, and retries if the table changes meanwhile."""
    for _ in range(_TRIES):
        info = getsockopt(descriptor, _GET_INFO, table.ljust(_INFO_BYTES, b"\0"))
        (size,) = struct.unpack_from("I", info, _SIZE_AT)
        requested = struct.pack("32sI", table, size).ljust(_ENTRIES_AT + size, b"\0")
        with suppress(BlockingIOError):
            return getsockopt(descriptor, _GET_ENTRIES, requested)[_ENTRIES_AT:]
    raise OSError(errno.EAGAIN, f"the table {table.decode()} kept changing while it was read")


def _is_in_nftables(name: bytes) -> bool:
    """Whether `name` occurs in the kernel's dump of IPv4 nftables chains."""
    try:
        with RouteSocket(NETLINK_NETFILTER) as kernel:
            chains = kernel.dump(_GET_CHAINS, encode(nfgen_msg, nfgen_family=socket.AF_INET))
            return any(name in chain for chain in chains)
    except OSError as error:
        raise BalancerFailed(f"nftables' chains cannot be read: {error}") from error
