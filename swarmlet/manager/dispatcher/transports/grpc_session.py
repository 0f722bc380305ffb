"""An agent's session as an asynchronous generator of messages, for gRPC."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator

import structlog

from swarmlet.api import pb
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.manager.dispatcher.session import Session
from swarmlet.manager.dispatcher.transports.relay import Relay, RelayedSession
from swarmlet.util.task_set import cancel

HELLO_SECONDS = 5.0

log = structlog.get_logger(__name__)


async def hold_session(
    dispatcher: Dispatcher,
    node_id: str,
    peer_address: str,
    incoming: AsyncIterator[pb.AgentMessage],
    relay: Relay | None = None,
) -> AsyncGenerator[pb.ManagerMessage]:
    """Serves one agent's stream until the agent leaves, the node has a newer session, or leadership ends.

    Parameters and errors are those of `Dispatcher.open`. With `relay`, a follower serves an agent that cannot
    reach the leader.
    """
    # Read the hello even before refusing: if the agent's write fails, gRPC reports that, not the redirect.
    try:
        async with asyncio.timeout(HELLO_SECONDS):
            first = await anext(incoming, pb.AgentMessage())
    except TimeoutError:
        first = pb.AgentMessage()
    if first.hello.transport == pb.SESSION_TRANSPORT_GRPC:
        if dispatcher.is_large:
            # Redirect the agent before doing any work for it: a thousand agents may have started at once.
            yield pb.ManagerMessage(end=pb.SessionEnd(transport=pb.SESSION_TRANSPORT_STREAM))
            return
        # This ack makes the agent wait longer for the response.
        yield pb.ManagerMessage(heartbeat_ack=pb.HeartbeatAck())
    mailbox = _Mailbox()
    open_session = dispatcher.open if relay is None else relay.open_as_fallback
    session = await open_session(node_id, peer_address, first, mailbox)
    if session is None:
        return
    reading = asyncio.create_task(_read(dispatcher, node_id, session, incoming))
    try:
        while (message := await mailbox.get()) is not None and not session.closed.is_set():
            yield pb.ManagerMessage.FromString(message)
            session.send_pending()
        if session.error is not None:
            raise session.error
    finally:
        session.close()
        await cancel(reading)


async def _read(
    dispatcher: Dispatcher,
    node_id: str,
    session: Session | RelayedSession,
    incoming: AsyncIterator[pb.AgentMessage],
) -> None:
    """Passes the agent's messages to the dispatcher or relay, and closes the session at their end."""
    try:
        async for message in incoming:
            if isinstance(session, RelayedSession):
                session.receive(message.SerializeToString())
            else:
                dispatcher.receive(session, message)
            if session.closed.is_set():
                return
    except Exception as error:
        # Transports raise different errors for a broken stream.
        log.info("session failed", node=node_id, error=repr(error))
    finally:
        session.close()


class _Mailbox(asyncio.Queue[bytes | None]):
    """Holds a session's messages until `hold_session` sends them. None is the end.

    Implements `session.MessageSink`.
    """

    @property
    def is_full(self) -> bool:
        """Whether any message is still queued for the gRPC stream."""
        return not self.empty()

    def send(self, *parts: bytes) -> None:
        """Joins the parts into one serialised ManagerMessage, and queues it for the gRPC stream."""
        self.put_nowait(b"".join(parts))

    def end(self) -> None:
        """Queues None, which tells the reader that the session is closed."""
        self.put_nowait(None)
