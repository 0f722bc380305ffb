"""The agent's side of a session over a framed TLS stream, which large swarms use instead of gRPC."""

import asyncio
from collections.abc import AsyncIterator, Callable

from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, SwarmletError, Unavailable
from swarmlet.transport.close_reason import SessionEnded, reason_of
from swarmlet.transport.connection import Connection
from swarmlet.transport.framing import Frames, framed

MESSAGES_AHEAD_MAX = 64
"""How many messages may wait for the agent before nothing more is read."""
SESSION_ENDED = "the session has ended"


class StreamSession(Connection):
    """Implements `link.LinkSession`. `learn` is called with each SessionInfo that arrives.

    A manager that does not lead refuses the session, but keeps the connection open for another one.
    """

    transport = pb.SESSION_TRANSPORT_UNSPECIFIED

    def __init__(self, learn: Callable[[pb.SessionInfo], None]) -> None:
        self._learn = learn
        self._frames = Frames()
        self._messages: asyncio.Queue[pb.ManagerMessage | None] = asyncio.Queue()
        self._may_write = asyncio.Event()
        self._may_write.set()
        self._is_paused = False
        self._has_ended = False
        self._error: SwarmletError = _lost()

    def begin(self) -> None:
        """Resets the message queue and the error for a new session on this connection, and resumes reading.

        If the connection is closed, the next `send` raises.
        """
        self._messages = asyncio.Queue()
        self._has_ended = False
        self._error = _lost()
        self._resume_reading()

    async def send(self, message: pb.AgentMessage) -> None:
        """Sends the message once the write buffer has room. Raises SwarmletError if the session ended."""
        await self._may_write.wait()
        if self._has_ended or not self.is_open:
            raise self._error
        self.write(framed(message.SerializeToString()))

    async def __aiter__(self) -> AsyncIterator[pb.ManagerMessage]:
        while (message := await self._messages.get()) is not None:
            if self._messages.empty():
                self._resume_reading()
            if message.HasField("session"):
                self._learn(message.session)
            yield message
        if not isinstance(self._error, SessionEnded):
            raise self._error

    def pause_writing(self) -> None:
        self._may_write.clear()

    def resume_writing(self) -> None:
        self._may_write.set()

    def data_received(self, data: bytes) -> None:
        try:
            for frame in self._frames.feed(data):
                message = pb.ManagerMessage.FromString(frame)
                if message.HasField("end"):
                    self._end(reason_of(message.end))
                else:
                    self._messages.put_nowait(message)
        except (DecodeError, ValueError) as error:
            self._error = Unavailable(f"the manager does not keep to the protocol: {error}")
            self.abort()
        if self._messages.qsize() > MESSAGES_AHEAD_MAX:
            self._is_paused = True
            self._transport.pause_reading()

    def connection_lost(self, _error: Exception | None) -> None:
        self._may_write.set()
        self._messages.put_nowait(None)

    def _end(self, reason: SwarmletError) -> None:
        """Ends the session with `reason`. Only NotLeader leaves the connection open."""
        self._error = reason
        self._has_ended = True
        self._messages.put_nowait(None)
        if not isinstance(reason, NotLeader):
            self.abort()

    def _resume_reading(self) -> None:
        if self._is_paused:
            self._is_paused = False
            self._transport.resume_reading()


def _lost() -> SwarmletError:
    """Returns the error for a lost connection."""
    return Unavailable("the connection to the manager was lost")
