"""Decides whether one port of a task accepts connections.

A new task gets one probe connection, since a server may listen long before it accepts. After that, the check
is passive: servers log connections without a request, and MySQL blocks an address that makes many.
Some servers do not survive even one, so the check notes if the port closes right after the probe.
"""

from contextlib import suppress
from enum import Enum, auto
from typing import NamedTuple

from swarmlet.agent.ports.sockets import Probe, TaskSockets
from swarmlet.network.netlink.listeners import SocketEntry

STALL_SECONDS, STALL_SECONDS_MAX = 2.5, 60.0
"""How long an accept queue may stand still. A server that has proved to be slow gets more time."""
RECONNECT_SECONDS = 0.5
FATAL_PROBE_SECONDS = 1.0
"""A port that closes this soon after the program has accepted the probe may have been closed by it."""


class PortState(Enum):
    CLOSED = auto()
    STALLED = auto()
    """The program listens, but does not accept."""
    OPEN = auto()


class _Snapshot(NamedTuple):
    at: float
    queue_length: int
    connections: set[int]


class PortCheck:
    def __init__(
        self, sockets: TaskSockets, port: int, state: PortState, *, needs_probe: bool, is_routed: bool
    ) -> None:
        self.state = state
        self.queue_length = 0
        self.is_closed_by_probe = False
        """Whether the port closed right after the probe, and has stayed closed."""
        self._accepted_at: float | None = None
        """When the probe was accepted, for as long as that is recent."""
        self._sockets = sockets
        self._port = port
        self._needs_probe = needs_probe
        self._probe: Probe | None = None
        self._may_be_hidden = is_routed
        self._is_hidden = False
        """Whether the port works without a visible listener, as behind a redirect in the container."""
        self._reconnect_at = 0.0
        self._snapshot: _Snapshot | None = None
        self._moved_at: float | None = None
        self._stall_seconds = STALL_SECONDS

    async def poll(self, now: float) -> None:
        """Checks whether the port is closed, stalled or open, and updates `state`. Raises OSError."""
        if self._is_hidden:
            return
        listener = self._sockets.listener(self._port)
        self._follow_probe(now, is_listening=listener is not None)
        if listener is None:
            self.state, self.queue_length = PortState.CLOSED, 0
            self._snapshot = self._moved_at = None
            if self._may_be_hidden and now >= self._reconnect_at:
                await self._try_hidden_listener(now)
            return
        self._may_be_hidden = False
        if self._needs_probe:
            self._needs_probe = False
            self._probe = await self._sockets.connect(self._port)
            if self._probe is None and listener.queue_length:
                # The queue is full, so its movement has to stand in for the probe.
                self.state = PortState.STALLED
        if self._probe is None:
            await self._follow_queue(listener, now)
        elif self._sockets.is_queued(self._probe):
            self.state = PortState.STALLED
        else:
            # The probe also leaves the queue if the program crashes.
            is_listening = self._sockets.listener(self._port) is not None
            self.state = PortState.OPEN if is_listening else PortState.CLOSED
            self._finish_probe(now)
            self._follow_probe(now, is_listening=is_listening)

    def is_due(self) -> bool:
        """Whether the port needs a poll: not while it is open with an empty queue. Raises OSError."""
        if self._is_hidden:
            return False
        if self.state is not PortState.OPEN or self.queue_length or self._probe or self.is_urgent:
            return True
        listener = self._sockets.listener(self._port)
        return listener is None or listener.queue_length > 0

    @property
    def is_urgent(self) -> bool:
        """Whether the probe was accepted only just now, so that the port must be watched closely."""
        return self._accepted_at is not None

    def end(self, now: float) -> None:
        """Updates `is_closed_by_probe` for a task that has ended, perhaps since the last poll."""
        with suppress(OSError):
            if self._probe is None or not self._sockets.is_queued(self._probe):
                self._follow_probe(now, is_listening=False)

    def _finish_probe(self, now: float) -> None:
        if self._probe is not None and self._sockets.finish(self._probe):
            self._accepted_at = now
        self._probe = None

    def _follow_probe(self, now: float, *, is_listening: bool) -> None:
        """Updates `is_closed_by_probe`. A late poll counts too, if the one before it was in time."""
        if is_listening:
            self.is_closed_by_probe = False
            if self._accepted_at is not None and now - self._accepted_at > FATAL_PROBE_SECONDS:
                self._accepted_at = None
            return
        self._finish_probe(now)
        self.is_closed_by_probe |= self._accepted_at is not None
        self._accepted_at = None

    async def _try_hidden_listener(self, now: float) -> None:
        """Connects to a port without a visible listener, and updates `state` if that succeeds."""
        self._reconnect_at = now + RECONNECT_SECONDS
        self._probe = await self._sockets.connect(self._port)
        if self._probe is not None:
            self._needs_probe = False
            self._is_hidden = self._sockets.listener(self._port) is None
            self.state = PortState.OPEN if self._is_hidden else PortState.STALLED
            if self._is_hidden:
                self._sockets.finish(self._probe)
                self._probe = None

    async def _follow_queue(self, listener: SocketEntry, now: float) -> None:
        """Updates `state` by whether the listener's accept queue is empty, moving or stuck."""
        previous_length, self.queue_length = self.queue_length, listener.queue_length
        if self.state is PortState.CLOSED:
            self.state = PortState.OPEN
        if not self.queue_length:
            self.state, self._stall_seconds = PortState.OPEN, STALL_SECONDS
            self._snapshot = self._moved_at = None
        elif self._moved_at is None:
            self._moved_at = now
        elif self.queue_length < previous_length:
            self._note_movement(now)
        elif self._snapshot is None or now >= self._snapshot.at + self._stall_seconds:
            await self._compare_queue(listener, now)

    async def _compare_queue(self, listener: SocketEntry, now: float) -> None:
        """Takes a snapshot of the accept queue; marks the port OPEN if it moved since the last, else STALLED.

        The queue has moved if it grew by less than the number of new connections. Counting departures would
        be wrong: a connection that its client resets disappears from the socket table, but stays queued.
        """
        before = self._snapshot
        self._snapshot = _Snapshot(now, listener.queue_length, await self._sockets.queued(listener))
        current = self._sockets.listener(self._port)
        if before is None or current is None:
            return
        arrivals = len(self._snapshot.connections - before.connections)
        if current.queue_length < before.queue_length + arrivals:
            self._note_movement(now)
        else:
            self.state = PortState.STALLED

    def _note_movement(self, now: float) -> None:
        """Marks the port OPEN because the program has accepted a queued connection.

        After a stall, sets the stall timeout to twice the time for which the queue stood still, within
        limits.
        """
        if self.state is PortState.STALLED and self._moved_at is not None:
            self._stall_seconds = min(max(2 * (now - self._moved_at), STALL_SECONDS), STALL_SECONDS_MAX)
        self.state, self._snapshot, self._moved_at = PortState.OPEN, None, now
