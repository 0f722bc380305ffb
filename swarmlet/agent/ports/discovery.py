"""Finds the ports on which a task listens and is called, from which the leader learns what to expect."""

from __future__ import annotations

from collections.abc import Set

from swarmlet.agent.ports.sockets import TaskSockets
from swarmlet.api import pb
from swarmlet.rules.readiness import PORTS_MAX, published_ports, routed_ports

SCAN_SECONDS_MAX = 30.0
CALL_SCAN_SECONDS_MAX = 60.0
"""The longest interval between conntrack scans. Conntrack forgets a closed connection after two minutes."""
CHANGES_MAX = 20
"""Polling stops after this many changes of the listening ports.

Each reported change is a write on all managers, and some programs open a port for every transfer.
"""
SHOWN_MAX = 10


class PortDiscovery:
    def __init__(self, sockets: TaskSockets, task: pb.Task, reported: pb.ObservedPorts, now: float) -> None:
        self.listening = set(reported.listening)
        self.called = set(reported.called)
        self.addresses: list[str] = []
        """The addresses at which the task listens, in the form of `ClosedPorts.listening`."""
        self.on_loopback: set[int] = set()
        self.published = set(sorted(published_ports(task.endpoint.spec) | routed_ports(task))[:PORTS_MAX])
        self._sockets = sockets
        self._began_at = self._scan_at = self._call_scan_at = now
        self._call_scan_seconds = 0.5
        self._connection_count = 0
        self._changes = 0

    async def poll(self, now: float) -> None:
        """Updates the listening and called ports when due: often at first, rarely later.

        Raises OSError.
        """
        if self._changes >= CHANGES_MAX:
            return
        if now >= self._scan_at or any(map(self._sockets.listener, self.published - self.listening)):
            self.scan(now)
        if now >= self._call_scan_at and (uncalled := self.listening - self.called - self.published):
            await self._find_calls(uncalled, now)

    def scan(self, now: float) -> None:
        """Reads where the task listens."""
        self._scan_at = now + min((now - self._began_at) / 10, SCAN_SECONDS_MAX)
        found = {(entry.port, entry.host) for entry in self._sockets.listeners()}
        ports = sorted({port for port, _ in found}, key=lambda port: (port not in self.published, port))
        listening = set(filter(self._sockets.listener, ports[:PORTS_MAX]))
        self._changes += listening != self.listening
        self.listening = listening
        self.on_loopback = {port for port, host in found if host.startswith("127.") or host == "::1"}
        self.addresses = [
            str(port) if host == "0.0.0.0" else f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
            for port, host in sorted(found)
            if not (host == "::" and (port, "0.0.0.0") in found)
        ][:SHOWN_MAX]

    async def _find_calls(self, uncalled: Set[int], now: float) -> None:
        """Adds to `called` the ports of `uncalled` that have received connections."""
        count = self._sockets.connection_count()
        if count != self._connection_count:
            self._connection_count = count
            self.called = self.called | (uncalled & await self._sockets.called_ports())
            self._call_scan_at = now + self._call_scan_seconds
            self._call_scan_seconds = min(1.5 * self._call_scan_seconds, CALL_SCAN_SECONDS_MAX)
