"""Wraps a session's connection: records when the last message arrived, and reports unreachable managers."""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection

from swarmlet.agent.link import LinkSession
from swarmlet.api import pb

LATE_PERIODS = 0.5
"""How late an answer may be, in heartbeat periods. The node is Down when it is two periods late."""


class Silence:
    """Measures the time since a manager's last message, or at first since the attempt to connect."""

    def __init__(self) -> None:
        self._time = asyncio.get_running_loop().time
        self._since = self._time()
        self.has_heard = False
        """Whether any message has arrived from the manager."""

    def record_message(self) -> None:
        """Records that a message from the manager has just arrived, which restarts the timeout."""
        self._since, self.has_heard = self._time(), True

    def seconds_left(self, period_seconds: float) -> float:
        """Returns the time until the answer to the hello, or later to a heartbeat, is late."""
        periods = 1 + LATE_PERIODS if self.has_heard else LATE_PERIODS
        return self._since + periods * period_seconds - self._time()


class WatchedSession:
    """Implements `link.LinkSession`.

    `unreachable` are the addresses of unreachable managers, which are added to the first message sent.
    `on_heartbeat` is called whenever a heartbeat is acknowledged, and can end the session by raising.
    """

    def __init__(
        self,
        session: LinkSession,
        silence: Silence,
        unreachable: Collection[str],
        on_heartbeat: Callable[[], None],
    ) -> None:
        self.transport = session.transport
        self._session = session
        self._silence = silence
        self._unreachable = sorted(unreachable)
        self._on_heartbeat = on_heartbeat

    async def send(self, message: pb.AgentMessage) -> None:
        """Sends the message. The session's first one also lists the managers that this node cannot reach."""
        if self._unreachable:
            first, self._unreachable = pb.AgentMessage(unreachable_managers=self._unreachable), []
            first.MergeFrom(message)
            message = first
        await self._session.send(message)

    async def __aiter__(self) -> AsyncIterator[pb.ManagerMessage]:
        async for message in self._session:
            self._silence.record_message()
            if message.HasField("heartbeat_ack"):
                self._on_heartbeat()
            yield message
