"""Finds the ports on which a task listens, from which the leader learns what to expect."""

from swarmlet.agent.ports.sockets import TaskSockets
from swarmlet.api import pb
from swarmlet.rules.services.readiness import EPHEMERAL_PORT_MIN, PORTS_MAX, published_ports, routed_ports

SCAN_SECONDS_MAX = 30.0
CHANGES_MAX = 20
"""Polling stops after this many changes of the listening ports.

Each reported change is a write on all managers, and some programs open a port for every transfer.
"""
SHOWN_MAX = 10


class PortDiscovery:
    def __init__(self, sockets: TaskSockets, task: pb.Task, reported: pb.ObservedPorts, now: float) -> None:
        self.listening = set(reported.listening)
        self.addresses: list[str] = []
        """The addresses at which the task listens, in the form of `ClosedPorts.listening`."""
        self.on_loopback = set(reported.on_loopback)
        """The ports on which it listens only on loopback, without random ones."""
        self.published = set(sorted(published_ports(task.endpoint.spec) | routed_ports(task))[:PORTS_MAX])
        self._sockets = sockets
        self._task = task
        self._began_at = self._scan_at = now
        self._changes = 0

    def poll(self, now: float) -> None:
        """Updates the listening ports when due: often at first, rarely later. Raises OSError."""
        if self.is_due(now):
            self.scan(now)

    def is_due(self, now: float) -> bool:
        """Whether it is time for a scan, or a published port has opened. Raises OSError."""
        if self._changes >= CHANGES_MAX:
            return False
        return now >= self._scan_at or any(map(self._sockets.listener, self.published - self.listening))

    def scan(self, now: float) -> None:
        """Reads where the task listens."""
        self._scan_at = now + min((now - self._began_at) / 10, SCAN_SECONDS_MAX)
        listeners = {(entry.port, entry.host) for entry in self._sockets.listeners()}
        ports = sorted({port for port, _ in listeners}, key=lambda port: (port not in self.published, port))
        listening = set(filter(self._sockets.listener, ports[:PORTS_MAX]))
        local = {port for port, host in listeners if host.startswith("127.") or host == "::1"} - listening
        on_loopback = {port for port in local if port < EPHEMERAL_PORT_MIN or port in self._expected()}
        self._changes += (listening, on_loopback) != (self.listening, self.on_loopback)
        self.listening = listening
        self.on_loopback = set(sorted(on_loopback)[:PORTS_MAX])
        self.addresses = [
            str(port) if host == "0.0.0.0" else f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
            for port, host in sorted(listeners)
            if not (host == "::" and (port, "0.0.0.0") in listeners)
        ][:SHOWN_MAX]

    def _expected(self) -> set[int]:
        return self.published.union(self._task.expected_ports.required, self._task.expected_ports.movable)
