"""Reserves the ports on the host that the kernel publishes, and leaves alone those that a program has.

Packets for a published port never reach a program on the host. So a port is published only if no program
listens on it: a service with `22:22` would else take SSH from every node. And while it is published, a bound
socket keeps other servers from starting there, also those of `docker run --publish`, which would wait for
clients in vain. On IPv6 this process listens on the ports anyway.

A port that is published already stays so. Its clients are the service's, whichever program listens there: one
from before earlier versions took its port, or one that started while the daemon restarted.
"""

import asyncio
import errno
import json
import socket
import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from swarmlet.api import pb
from swarmlet.network.proxy.backends import ANYWHERE
from swarmlet.network.proxy.port_probes import is_here
from swarmlet.rules.services.port_targets import in_use_by, is_ipv6_only
from swarmlet.util.files import replace_file
from swarmlet.util.listeners import UNKNOWN_PROGRAM, PortSocket, own_inodes, program_of, sockets_at

RESTART_SECONDS = 60.0
"""How long a port stays a program's after that has closed it, or after a boot: it may be about to start."""

_PROTOCOLS: Final = {pb.PORT_PROTOCOL_TCP: "tcp", pb.PORT_PROTOCOL_UDP: "udp"}
_KINDS: Final = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
_REPORTED_MAX = 20
_CHECKED_AT_ONCE_MAX = 100

log = structlog.get_logger(__name__)


class HostPort(NamedTuple):
    protocol: str
    number: int
    address: str

    def __str__(self) -> str:
        return f"{self.number}/{self.protocol}"


@dataclass
class _Conflict:
    program: str
    inode: int = 0
    """Of the socket by which the program was named."""
    seen_at: float = field(default_factory=time.monotonic)


class Reservation:
    """Reserves published ports on the host, and tracks conflicts with the host's programs.

    Use it from one event loop, and run one `check` at a time.
    """

    def __init__(
        self,
        path: Path | None = None,
        of_tasks: Callable[[], Iterable[pb.PortConfig]] = tuple,
        changed: Callable[[], None] = lambda: None,
    ) -> None:
        """`path`: the file that keeps the conflicts through restarts and reboots. `of_tasks`: the ports that
        this node's tasks have in host mode. `changed`: called when `problems` has changed."""
        self._path = path
        self._of_tasks = of_tasks
        self._changed = changed
        self.desired: set[HostPort] = set()
        self.published: set[HostPort] = set()
        """The ports that the kernel may publish."""
        self._sockets: dict[HostPort, socket.socket] = {}
        self._conflicts: dict[HostPort, _Conflict] = {}
        self._saved: list[tuple[HostPort, str, bool]] = []
        self.problems: list[str] = []
        """The conflicts, as messages for users."""

    async def resume(self, before: Iterable[pb.PortConfig]) -> None:
        """Restores the saved conflicts. `before`: the previous daemon's ports, since the host's boot."""
        self.published |= host_ports(before)
        self._saved = await asyncio.to_thread(self._load)
        for port, program, is_published in self._saved:
            self._conflicts[port] = _Conflict(program)
            if is_published:
                self.published.add(port)
            else:
                self.published.discard(port)

    def replace(self, ports: Iterable[pb.PortConfig]) -> None:
        """Reserves these ports, and no others. `check` decides on those that are not free."""
        self.desired = host_ports(ports)
        self.published &= self.desired
        self._conflicts = {
            port: conflict for port, conflict in self._conflicts.items() if port in self.desired
        }
        for port in self._sockets.keys() - self.desired:
            self._sockets.pop(port).close()
        for port in self.desired - self._sockets.keys() - self._conflicts.keys():
            self._bind(port)

    @property
    def is_complete(self) -> bool:
        """Whether every published port is reserved on the host, so that no conflict can exist."""
        return self.desired <= self._sockets.keys()

    async def check(self, *, verify: bool) -> None:
        """Finds the programs that hold new unreserved ports; with `verify`, all unreserved ports."""
        doubtful = self.desired - self._sockets.keys()
        if not verify:
            doubtful -= self.published | self._conflicts.keys()
        if doubtful:
            daemon_inodes, sockets_by_port = await asyncio.to_thread(_list_sockets, doubtful)
            for number, port in enumerate(doubtful, 1):
                # All ports on an address of another node are doubtful, and may be thousands.
                if number % _CHECKED_AT_ONCE_MAX == 0:
                    await asyncio.sleep(0)
                await self._decide(port, daemon_inodes, sockets_by_port.get((port.protocol, port.number), []))
        await self._report()

    def stop_waiting(self, ports: Iterable[pb.PortConfig]) -> None:
        """Ends the grace period of these ports' conflicts, so the next `check` takes them if free."""
        for port in host_ports(ports) & self._conflicts.keys():
            self._conflicts[port].seen_at -= RESTART_SECONDS

    def withheld(self) -> set[str]:
        """The ports, such as "22/tcp", that are unpublished because of a host program or a pending check."""
        return {str(port) for port in (self.desired | self._conflicts.keys()) - self.published}

    def program_with(self, port: pb.PortConfig) -> str:
        """Returns the name of the host's program that keeps the port from being published, or ""."""
        for host_port in host_ports([port]) - self.published:
            if host_port in self._conflicts:
                return self._conflicts[host_port].program
        return ""

    def close(self) -> None:
        while self._sockets:
            self._sockets.popitem()[1].close()

    async def _decide(
        self, port: HostPort, daemon_inodes: Collection[int], sockets: list[PortSocket]
    ) -> None:
        """Publishes an unreserved port, or records a conflict with the program that holds it."""
        if port not in self.desired or port in self._sockets:
            return
        conflict = self._conflicts.get(port)
        overlapping = [sock for sock in sockets if sock.overlaps(port.address)]
        listener = next(
            (sock for sock in overlapping if sock.is_listener and sock.inode not in daemon_inodes), None
        )
        of_tasks = {(used.protocol, used.number) for used in host_ports(self._of_tasks())}
        if (port.protocol, port.number) in of_tasks:
            # An update has taken the port out of host mode, and the engine still has it for an old task.
            self._publish(port)
        elif listener is not None:
            is_named = conflict is not None and conflict.inode == listener.inode
            program = (
                conflict.program if conflict and is_named else await asyncio.to_thread(program_of, listener)
            )
            if port in self.desired:
                self._conflicts[port] = _Conflict(program, listener.inode)
        elif conflict is None or time.monotonic() - conflict.seen_at >= RESTART_SECONDS:
            # Connections, also closed ones, and this process's own listeners keep a port from being bound,
            # but lose no clients. Without any of them, the port has a socket that the kernel does not list:
            # engines without their userland proxy may hold a container's port that way.
            is_only_bound = self._bind(port) == errno.EADDRINUSE and not overlapping
            if is_only_bound and (conflict is not None or port not in self.published):
                self._conflicts[port] = _Conflict(UNKNOWN_PROGRAM)
            else:
                self._publish(port)

    def _bind(self, port: HostPort) -> int | None:
        """Reserves the port if it can. Returns the error's number if not."""
        # It never listens: a client that gets here is refused.
        bound = socket.socket(socket.AF_INET, _KINDS[port.protocol])
        try:
            bound.bind((port.address, port.number))
        except OSError as error:
            bound.close()
            return error.errno
        self._sockets[port] = bound
        self._publish(port)
        return None

    def _publish(self, port: HostPort) -> None:
        """Allows the kernel to publish the port, and forgets its conflict."""
        self.published.add(port)
        self._conflicts.pop(port, None)

    async def _report(self) -> None:
        """Updates `problems` from the conflicts, logs new ones, and saves the conflicts."""
        current = [(port, self._conflicts[port].program, port in self.published) for port in self._conflicts]
        current.sort()
        # A port on an address of another node is no problem of this one.
        here = [conflict for conflict in current if is_here(conflict[0].address)]
        problems = [_conflict_message(*conflict) for conflict in here[:_REPORTED_MAX]]
        if problems != self.problems:
            for problem in set(problems).difference(self.problems):
                log.warning(problem)
            self.problems = problems
            self._changed()
        if current != self._saved and self._path is not None:
            try:
                await asyncio.to_thread(replace_file, self._path, [json.dumps(current).encode()])
                self._saved = current
            except OSError as error:
                log.error("cannot save which ports belong to programs of the host", error=str(error))

    def _load(self) -> list[tuple[HostPort, str, bool]]:
        """Reads the saved conflicts as (port, program, is published); none if that fails."""
        if self._path is None or not self._path.exists():
            return []
        try:
            saved = json.loads(self._path.read_bytes())
            return [(HostPort(*port), program, is_published) for port, program, is_published in saved]
        except (OSError, ValueError, TypeError) as error:
            log.error("cannot read which ports belong to programs of the host", error=str(error))
            return []


def host_ports(ports: Iterable[pb.PortConfig]) -> set[HostPort]:
    """The ports that can be reserved: those of TCP and UDP, on IPv4."""
    return {
        HostPort(_PROTOCOLS[port.protocol], port.published_port, port.host_ip or ANYWHERE)
        for port in ports
        if port.protocol in _PROTOCOLS and not is_ipv6_only(port)
    }


def _list_sockets(ports: Iterable[HostPort]) -> tuple[set[int], dict[tuple[str, int], list[PortSocket]]]:
    """Returns this process's sockets, and all sockets at the ports by protocol and number. Blocking."""
    # Before and after: the event loop opens and closes listeners meanwhile.
    daemon_inodes = own_inodes()
    sockets_by_port: dict[tuple[str, int], list[PortSocket]] = {}
    for sock in sockets_at({(port.protocol, port.number) for port in ports}):
        sockets_by_port.setdefault((sock.protocol, sock.number), []).append(sock)
    return daemon_inodes | own_inodes(), sockets_by_port


def _conflict_message(port: HostPort, program: str, is_published: bool) -> str:
    if is_published:
        return f"published port {port} takes the clients of {program}, which listens there too"
    return f"published port {port} is not served: it is {in_use_by(program)}"
