"""The TCP sockets of a simulated task, in place of `agent.ports.sockets`."""

from contextlib import asynccontextmanager
from pathlib import Path

from swarmlet.agent.ports import watcher
from swarmlet.network.netlink.listeners import SocketEntry
from tests.simulated import SimulatedController


class SimulatedSockets:
    def __init__(self):
        self.ports = set()
        self.loopback_ports = set()
        self.is_hidden = False
        """Whether its ports work without a listener, as behind a redirect."""
        self.called = set()
        """The addresses, with ports, to which the task has connected."""
        self.connected = set()
        """Those to which it has an open connection."""
        self.refusing = set()
        """Those at which it keeps being refused."""
        self.failures = 0
        self.watches_refusals = False
        self.accepts = True
        self.probes = []
        self.queue = []

    def is_outdated(self):
        return False

    async def refresh(self):
        pass

    def listener(self, port):
        if self.accepts:
            self.queue.clear()
        is_visible = port in self.ports and not self.is_hidden
        return SocketEntry("0.0.0.0", port, len(self.queue)) if is_visible else None

    def listeners(self):
        on_loopback = (SocketEntry("127.0.0.1", port) for port in self.loopback_ports)
        return [*filter(None, map(self.listener, self.ports)), *on_loopback]

    async def connect(self, port):
        if port not in self.ports:
            return None
        self.probes.append(port)
        self.queue.append(object())
        return self.queue[-1]

    def is_queued(self, probe):
        return not self.accepts and probe in self.queue

    def finish(self, probe):
        return self.accepts

    async def queued(self, listener):
        return set(self.queue)

    def connection_counts(self):
        self.failures += len(self.refusing)
        return len(self.called) + self.failures, self.failures

    async def called_addresses(self):
        return set(self.called)

    async def connected_addresses(self):
        return set(self.connected)

    async def refused_addresses(self):
        was_watching, self.watches_refusals = self.watches_refusals, True
        return set(self.refusing) if was_watching else set()

    def ignore_refusals(self):
        self.watches_refusals = False


def simulate_sockets(monkeypatch, sockets_of):
    """Lets agents observe `sockets_of(task)`. None stands for a task without an address."""

    @asynccontextmanager
    async def open_sockets(task, controller):
        yield sockets_of(task)

    monkeypatch.setattr(watcher, "open_sockets", open_sockets)
    monkeypatch.setattr(SimulatedController, "network_namespace", lambda _: Path("net"))
