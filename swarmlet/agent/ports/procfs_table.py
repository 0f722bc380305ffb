"""Reads a task's TCP sockets from /proc, where sock_diag is not to be had.

Any user may read /proc/PID/net, but only root may ask sock_diag inside another network namespace. This way
is only the fallback: each read walks a hash table that all namespaces share, which takes milliseconds where
a lookup takes microseconds. It also cannot tell whether a listener on "::" takes IPv4.
"""

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import BinaryIO

from swarmlet.api.errors import FailedPrecondition, NotFound
from swarmlet.network.netlink.listeners import (
    SS_CLOSE_WAIT,
    SS_ESTABLISHED,
    SS_LISTEN,
    WILDCARDS,
    Address,
    SocketEntry,
)
from swarmlet.runtime import procfs
from swarmlet.util import syscalls
from swarmlet.util.listeners import parse_address

SNAPSHOT_SECONDS_MAX = 10.0
"""No counter changes if a program replaces one listener by another between two polls."""


def tables_of(container_id: str, pid: int) -> Path:
    """Returns the directory in /proc that describes the container's network. Blocking.

    Raises NotFound if the container has ended, and FailedPrecondition if this user cannot see it.
    """
    process = Path(f"/proc/{pid}")
    try:
        mounts = (process / "mountinfo").read_bytes()
    except OSError:
        if procfs.read_record(pid) is None and _exists(pid):
            raise FailedPrecondition(
                "its daemon does not run as root, and /proc hides other users' processes (hidepid)"
            ) from None
        raise NotFound(f"this host has no process {pid}") from None
    # The engine mounts /etc/hostname and others from a folder that has the container's id as its name.
    if container_id.encode() not in mounts:
        raise FailedPrecondition("its daemon cannot see the processes of the engine's containers")
    return process / "net"


def _exists(pid: int) -> bool:
    try:
        os.close(syscalls.pidfd_open(pid))
    except OSError:
        return False
    return True


class ProcfsTable:
    """Answers like `SocketTable`, from a snapshot that `read` renews. Methods raise OSError.

    `files` closes the open files. They keep the namespace, so an ended task simply has no sockets.
    """

    def __init__(self, tables: Path, files: ExitStack) -> None:
        def opened(name: str) -> BinaryIO:
            return files.enter_context((tables / name).open("rb", buffering=0))

        self._snmp = opened("snmp")
        self._families = [(opened("sockstat"), opened("tcp"))]
        with suppress(FileNotFoundError):  # a kernel without IPv6
            self._families.append((opened("sockstat6"), opened("tcp6")))
        self._listeners: list[SocketEntry] = []
        self._queued: dict[tuple[Address, Address], SocketEntry] = {}
        self._counts: list[int] = []
        self._read_at = 0.0

    def is_outdated(self) -> bool:
        """Whether the snapshot may be wrong, by counters that cost little to read."""
        return (
            self._read_counts() != self._counts
            # No counter shows that a connection was accepted.
            or any(listener.queue_length for listener in self._listeners)
            or time.monotonic() - self._read_at > SNAPSHOT_SECONDS_MAX
        )

    def read(self) -> None:
        """Takes a new snapshot of the listeners and their accept queues. Blocking."""
        self._counts, self._read_at = self._read_counts(), time.monotonic()
        self._listeners, self._queued = [], {}
        for (_, table), socket_count in zip(self._families, self._counts, strict=False):
            if socket_count:
                self._read_table(table)

    def lookup(self, server: Address, client: Address = ("0.0.0.0", 0)) -> SocketEntry | None:
        """Returns the server's end of a queued IPv4 connection, or else the listener that would get it."""
        by_host = {listener.host: listener for listener in self._listeners if listener.port == server[1]}
        listener = next((by_host[host] for host in (server[0], *WILDCARDS) if host in by_host), None)
        return self._queued.get((server, client), listener)

    def listeners(self) -> list[SocketEntry]:
        return self._listeners

    def queued(self, listener: SocketEntry) -> set[int]:
        """Returns an id for each connection in an accept queue, except reset ones."""
        return {
            entry.cookie
            for entry in self._queued.values()
            if entry.port == listener.port and listener.host in (entry.host, *WILDCARDS)
        }

    def _read_counts(self) -> list[int]:
        """Returns the number of TCP sockets in each family, and then the counters of connections."""
        counts = [int(_content(file).partition(b" inuse ")[2].split()[0]) for file, _ in self._families]
        counters = _content(self._snmp).rpartition(b"\nTcp: ")[2].split()
        return [*counts, int(counters[5]), int(counters[8])]  # PassiveOpens, CurrEstab

    def _read_table(self, table: BinaryIO) -> None:
        """Adds one family's sockets. Listeners come first; the rest matters only if one has a queue."""
        has_queue = False
        for _, local, remote, state, queues, *_, inode in _rows(table):
            if int(state, 16) == SS_LISTEN:
                listener = SocketEntry(*_address(local), queue_length=int(queues.partition(":")[2], 16))
                self._listeners.append(listener)
                has_queue |= listener.queue_length > 0
            elif not has_queue:
                return
            # A connection gets its inode from accept().
            elif inode == "0" and int(state, 16) in (SS_ESTABLISHED, SS_CLOSE_WAIT):
                ends = _address(local), _address(remote)
                self._queued[ends] = SocketEntry(*ends[0], is_queued=True, cookie=hash(ends))


def _content(file: BinaryIO) -> bytes:
    return os.pread(file.fileno(), 8192, 0)


def _rows(table: BinaryIO) -> Iterator[list[str]]:
    """Yields the columns of each socket, up to its inode."""
    table.seek(0)
    with open(table.fileno(), closefd=False) as lines:
        next(lines, "")
        yield from (line.split()[:10] for line in lines)


def _address(text: str) -> Address:
    digits, _, port = text.partition(":")
    host = parse_address(digits)
    return str(getattr(host, "ipv4_mapped", None) or host), int(port, 16)
