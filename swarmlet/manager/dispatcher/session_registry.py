"""The registry of sessions: which agents are connected, and which of them a change is sent to.

Owned by the dispatcher, which makes the sessions.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.manager.dispatcher.session import Session
from swarmlet.store.store import Store

FLUSH_SECONDS = 0.005
"""The minimum flush delay: how long changes are batched before they are sent to agents."""
URGENT_SHARE_SECONDS = 0.00005
"""The flush delay per connected agent, so that in a large swarm one message covers several stopping tasks."""
SHARE_SECONDS = 0.0004
"""The flush delay per connected agent for broadcasts that no task waits for. Sending one message takes the
leader a quarter of this time, so that continuous changes leave it time for other work."""
RETURN_TIMEOUT_SECONDS = 5.0
"""How long a node that was disconnected is given to come back: a busy one loses its session for a moment."""


class Sessions:
    """The sessions of all connected agents. Implements `session.Registry`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._by_node: dict[str, Session] = {}
        self._on: defaultdict[str, dict[Session, None]] = defaultdict(dict)
        self._pending_sends: dict[Session, None] = {}
        self._pending_broadcasts: dict[Session, None] = {}
        self._later: asyncio.TimerHandle | None = None
        self._have_addresses_changed = False
        self._moved: dict[str, asyncio.Event] = {}
        """An event per node that `connected` waits for. A shared event would wake all waiters each time."""

    def __len__(self) -> int:
        return len(self._by_node)

    def __iter__(self) -> Iterator[Session]:
        return iter(list(self._by_node.values()))

    def get(self, node_id: str) -> Session | None:
        return self._by_node.get(node_id)

    def add(self, session: Session) -> None:
        """Registers the session, and closes an older session of the same node."""
        older = self._by_node.get(session.node_id)
        if older is not None:
            older.close(Unavailable("replaced by a newer session of the same node"))
        self._by_node[session.node_id] = session
        self.wake_waiting(session.node_id)

    def closed(self, session: Session) -> None:
        """Unregisters a closed session, unless a newer one has replaced it."""
        if self._by_node.get(session.node_id) is session:
            del self._by_node[session.node_id]

    def near(self, network_ids: Iterable[str]) -> Iterable[Session]:
        """Returns the sessions of the nodes that are on any of these networks."""
        return dict.fromkeys(
            session for network_id in network_ids for session in self._on.get(network_id, ())
        )

    def moved(self, session: Session, network_id: str, *, is_on: bool) -> None:
        """Records whether the session's node is on the network, and so receives its services."""
        sessions = self._on[network_id]
        if is_on:
            sessions[session] = None
        else:
            sessions.pop(session, None)
        if not sessions:
            del self._on[network_id]

    def schedule_send(self, session: Session) -> None:
        """Schedules sending the session's messages in a moment, together with those of all others."""
        if not self._pending_sends:
            delay_seconds = max(FLUSH_SECONDS, len(self._by_node) * URGENT_SHARE_SECONDS)
            asyncio.get_running_loop().call_later(delay_seconds, self._flush_sends)
        self._pending_sends[session] = None

    def schedule_broadcast(self, session: Session) -> None:
        """Schedules sending the session's non-urgent changes: those that no draining task waits for.

        The delay grows with the number of agents.
        """
        self._pending_broadcasts[session] = None
        self._schedule_flush()

    def addresses_changed(self) -> None:
        """Schedules sending the changed addresses of nodes to all sessions."""
        self._have_addresses_changed = True
        self._schedule_flush()

    def _schedule_flush(self) -> None:
        """Starts the timer that sends the deferred broadcasts, unless it is already running."""
        if self._later is None:
            delay_seconds = max(FLUSH_SECONDS, len(self._by_node) * SHARE_SECONDS)
            self._later = asyncio.get_running_loop().call_later(delay_seconds, self._flush_broadcasts)

    def _flush_broadcasts(self) -> None:
        """Schedules the deltas of the deferred sessions; of all sessions if node addresses changed."""
        self._later = None
        pending = list(self if self._have_addresses_changed else self._pending_broadcasts)
        self._have_addresses_changed = False
        self._pending_broadcasts.clear()
        for session in pending:
            session.schedule_deltas()

    def _flush_sends(self) -> None:
        """Makes each scheduled session send its pending messages, in time slices."""
        pending, self._pending_sends = self._pending_sends, {}
        for session in pending:
            self._store.time_slicer.soon(session.send_pending)

    def send_request(self, node_id: str, message: pb.ManagerMessage) -> bool:
        """Sends a request to a node; returns False if the node is not connected."""
        session = self._by_node.get(node_id)
        if session is None:
            return False
        session.send_request(message)
        return True

    async def connected(self, node_id: str, *, is_patient: bool = False) -> bool:
        """Waits until the node has a session. Returns False if the node is not READY.

        With `is_patient`, returns False only if the node was removed. After a change of leader, most nodes
        have no session for a moment.
        """
        while self._by_node.get(node_id) is None:
            node = self._store.view.nodes.get(node_id)
            if node is None or (not is_patient and node.status.state != pb.NODE_STATE_READY):
                return False
            await self._moved.setdefault(node_id, asyncio.Event()).wait()
        return True

    async def returns(self, node_id: str) -> bool:
        """Waits up to 5 s for a node to have a session again; returns whether it has one."""
        try:
            async with asyncio.timeout(RETURN_TIMEOUT_SECONDS):
                return await self.connected(node_id)
        except TimeoutError:
            return False

    async def disconnected(self, node_id: str) -> None:
        """Returns when the node's present session has ended; at once when there is none."""
        session = self._by_node.get(node_id)
        if session is not None:
            session.users += 1
            try:
                await session.closed.wait()
            finally:
                session.users -= 1

    @property
    def awaited(self) -> list[str]:
        """The ids of the nodes for which a caller is waiting until they have a session."""
        return list(self._moved)

    def wake_waiting(self, node_id: str) -> None:
        """Wakes the callers that wait for the node to connect. Call it when it changes or gets a session."""
        moved = self._moved.pop(node_id, None)
        if moved is not None:
            moved.set()
