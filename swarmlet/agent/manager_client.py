"""Finds the leader and keeps the agent's session with it.

Knows all managers' addresses, asks a random one, follows its hint to the leader, and skips the one that
failed last. A session is a gRPC stream (`grpc_session`), unless the managers of a large swarm ask for the
lighter `stream_session`; all other calls use gRPC. The node makes the connections, with its certificate.
"""

from __future__ import annotations

import asyncio
import errno
import random
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import grpc
import grpc.aio
import structlog

from swarmlet.agent.grpc_session import GrpcSession, StreamRequired, translate
from swarmlet.agent.link import LinkSession
from swarmlet.agent.stream_session import StreamSession
from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, SwarmletError, Unavailable
from swarmlet.api.v1 import dispatcher_pb2_grpc
from swarmlet.ca.root import MANAGER_NAME
from swarmlet.transport.bootstrap import AGENT_PROTOCOL
from swarmlet.transport.dialer import CONNECT_SECONDS, has_negotiated
from swarmlet.transport.grpc_streams import CallStatus, in_background, sending
from swarmlet.util.task_set import TaskSet, cancel

_Connection = GrpcSession | StreamSession

Dial = Callable[[str, str, Callable[[], asyncio.Protocol]], Awaitable[asyncio.BaseTransport]]
"""As `transport.dialer.Dialer`."""

REPORT_SECONDS = 10.0
HANDSHAKE_SECONDS = 5.0
"""How long connecting for a stream may take; doubled after each timeout."""
HANDSHAKE_TIMEOUT_SECONDS = 80.0
"""For when thousands of agents call a manager at once: those that give up early waste its work."""
UNREACHABLE_SECONDS = 10.0
"""How long gRPC is used for a manager that did not answer: it may be that only the other port is closed."""
CHANNEL_SECONDS_MAX = 600.0
"""How long calls beside the session use one channel. It always connects with the certificate that the node
had when the channel was made, which expires at some time."""
STANDBY_SECONDS_MIN = 5.0
STANDBY_SECONDS_MAX = 30.0
"""Until the next connection for a future session is made. It is random: all other nodes do the same."""

log = structlog.get_logger(__name__)


class ManagerClient:
    """Implements `link.ManagerLink`."""

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        channel: Callable[[str], grpc.aio.Channel],
        rng: random.Random,
        on_managers: Callable[[Sequence[pb.ManagerAddress]], None] | None = None,
        dial: Dial | None = None,
        known_otherwise: Callable[[], Sequence[str]] = tuple,
        prefers_stream: bool = False,
    ) -> None:
        """`channel` makes a channel to a manager's address; `on_managers` is called with every new list.

        `known_otherwise` returns the addresses of managers that this node knows by being a manager itself.
        `dial` connects to a manager for a stream; without it, sessions always use gRPC. With
        `prefers_stream` they use the stream whatever the leader asks for, as agents of 0.1 do.
        """
        self._addresses = list(addresses)
        self._channel = channel
        self._rng = rng
        self._on_managers = on_managers
        self._leader_hint = ""
        self._failed_last = ""
        self._dial = dial
        self._known_otherwise = known_otherwise
        self._may_change = dial is not None and not prefers_stream
        self._uses_stream = prefers_stream
        """For the next session."""
        self._session: _Connection | None = None
        self._standby = _Standby(self._connect_ahead, rng=rng)
        self._slow: set[str] = set()
        """Addresses at which the last channel was not connected in time."""
        self._handshake_seconds: dict[str, float] = {}
        """By the address of a manager that was too busy."""
        self._unreachable_until: dict[str, float] = {}
        """By the address of a manager that was dialled in vain."""
        self._present = ""
        """The address of the session's manager."""
        self._leader = ""
        """The leader's address, for calls beside the session, if the session's manager only relays it."""
        self._channels: dict[grpc.aio.Channel, int] = {}
        """For calls beside the session, with how many use each. New ones use the last, made at this time:"""
        self._channel_made_at = 0.0
        self._closing = TaskSet()

    @property
    def addresses(self) -> Sequence[str]:
        return tuple(self._addresses)

    @property
    def transport(self) -> str:
        """What carries the present session, for users; empty between sessions."""
        if self._session is None:
            return ""
        return "stream" if isinstance(self._session, StreamSession) else "grpc"

    async def close(self) -> None:
        """Closes the connections kept for future sessions. Call it after the last session."""
        self._standby.close()
        await asyncio.gather(*self._closing.tasks)

    async def publish_logs(self, batches: AsyncIterator[pb.LogBatch]) -> None:
        with self._dispatcher() as dispatcher:
            call = dispatcher.PublishLogs(wait_for_ready=True)
            async with sending(call, batches):
                await _until_ended(call)

    async def report_networks(self, report: pb.NetworkReport) -> None:
        try:
            with self._dispatcher() as dispatcher:
                await dispatcher.ReportNetworks(report, timeout=REPORT_SECONDS, wait_for_ready=True)
        except grpc.aio.AioRpcError as error:
            raise translate(error) from error

    async def call_hook(self, call: pb.HookCall) -> None:
        try:
            with self._dispatcher() as dispatcher:
                await dispatcher.CallHook(call, timeout=REPORT_SECONDS, wait_for_ready=True)
        except grpc.aio.AioRpcError as error:
            raise translate(error) from error

    async def answer(
        self, responses: AsyncIterator[pb.AgentAnswer], take: Callable[[pb.ExecInput], Awaitable[None]]
    ) -> None:
        async def listen() -> None:
            async for message in call:
                await take(message)

        with self._dispatcher() as dispatcher:
            call = dispatcher.Answer(wait_for_ready=True)
            async with sending(call, responses), in_background(call, listen()):
                await _until_ended(call)

    @contextmanager
    def _dispatcher(self) -> Iterator[Any]:
        """Yields a dispatcher stub, whose calls can be awaited whatever its type says.

        Calls beside the session must wait for a connection: the manager that asked for them is not told of a
        failure, and thousands of nodes may be asked, and connect, at once.
        """
        if not self._present:
            raise Unavailable("no session with a manager")
        now = asyncio.get_running_loop().time()
        if not self._channels or now - self._channel_made_at > CHANNEL_SECONDS_MAX:
            for unused in [each for each, calls in self._channels.items() if not calls]:
                del self._channels[unused]
                self._closing.begin(unused.close(None))
            self._channels[self._channel(self._leader or self._present)] = 0
            self._channel_made_at = now
        # The next session has other channels.
        channels, channel = self._channels, next(reversed(self._channels))
        channels[channel] += 1
        try:
            yield dispatcher_pb2_grpc.DispatcherStub(channel)
        finally:
            channels[channel] -= 1

    @asynccontextmanager
    async def session(self) -> AsyncGenerator[LinkSession, None]:
        """Opens a session with one manager; see `link.ManagerLink`."""
        address = self._choose()
        self._present, self._leader = address, ""
        is_refused = False
        standing_by: asyncio.Task[None] | None = None
        try:
            self._session = await self._begin(address)
            standing_by = asyncio.create_task(self._standby.run(self._managers_that_may_lead, address))
            yield self._session
        except StreamRequired:
            self._use_stream(True)
            self._leader_hint = address
            raise NotLeader(address) from None
        except NotLeader as error:
            self._leader_hint = error.leader_address
            is_refused = True
            raise
        except SwarmletError:
            self._failed_last = address
            raise
        finally:
            session, self._session, self._present = self._session, None, ""
            if session is not None and is_refused and self._is_wanted(session):
                self._standby.put(address, session)
            elif session is not None:
                session.abort()
            await cancel(standing_by)
            # The next session gets a new one: an old channel may be in its own back-off.
            channels, self._channels = self._channels, {}
            for channel in channels:
                await channel.close(None)

    async def _begin(self, address: str) -> _Connection:
        """Begins a session, on a standby connection if there is one. Raises Unavailable."""
        session = self._standby.take(address)
        if session is None and self._uses_stream:
            session = await self._connect_stream(address)
        session = session or await self._connect_grpc(address)
        session.begin()
        # An agent that fell back to gRPC must not be sent to the stream again and again.
        if self._may_change and self._is_wanted(session):
            session.transport = (
                pb.SESSION_TRANSPORT_STREAM if self._uses_stream else pb.SESSION_TRANSPORT_GRPC
            )
        return session

    def _is_wanted(self, connection: _Connection) -> bool:
        return isinstance(connection, StreamSession) == self._uses_stream

    def _use_stream(self, uses_stream: bool) -> None:
        if uses_stream != self._uses_stream:
            self._uses_stream = uses_stream
            self._standby.close()

    async def _connect_ahead(self, address: str) -> _Connection | None:
        connection = await (self._connect_stream if self._uses_stream else self._connect_grpc)(address)
        if connection is not None and not self._is_wanted(connection):
            # The transport has changed meanwhile.
            connection.abort()
            return None
        return connection

    async def _connect_grpc(self, address: str) -> GrpcSession:
        """Connects with gRPC.

        Raises Unavailable for a host that does not respond: an agent has only seconds to find a new leader.
        It may just be busy or far away, so the next attempt gets as much time as gRPC allows.
        """
        session = GrpcSession(self._channel(address), self._learn, self._closing)
        try:
            async with asyncio.timeout(None if address in self._slow else CONNECT_SECONDS):
                await session.connect()
        except BaseException as error:
            session.abort()
            if not isinstance(error, TimeoutError):
                raise
            self._slow.add(address)
            raise Unavailable(f"the manager at {address} does not answer") from None
        self._slow.discard(address)
        return session

    async def _connect_stream(self, address: str) -> StreamSession | None:
        """Connects with the TLS stream; returns None if the session has to use gRPC. Raises Unavailable."""
        loop = asyncio.get_running_loop()
        if self._dial is None or self._unreachable_until.pop(address, 0.0) > loop.time():
            return None
        session = StreamSession(self._learn)
        timeout_seconds = self._handshake_seconds.pop(address, HANDSHAKE_SECONDS)
        try:
            async with asyncio.timeout(timeout_seconds):
                transport = await self._dial(MANAGER_NAME, address, lambda: session)
        except TimeoutError:
            self._handshake_seconds[address] = min(2 * timeout_seconds, HANDSHAKE_TIMEOUT_SECONDS)
            raise Unavailable(f"the manager at {address} is too busy") from None
        except OSError as error:
            if error.errno == errno.EHOSTUNREACH:
                self._unreachable_until[address] = loop.time() + UNREACHABLE_SECONDS
                raise Unavailable(f"the manager at {address} does not answer") from error
            log.debug("using gRPC for the session", address=address, reason=str(error))
            return None
        if has_negotiated(transport, AGENT_PROTOCOL):
            return session
        session.abort()
        return None

    def _managers_that_may_lead(self) -> Sequence[str]:
        """Returns the managers to keep standby connections to.

        Empty if managers relay sessions: a new leader then has few connections to accept.
        """
        return () if self._leader else self._addresses

    def _choose(self) -> str:
        hint, self._leader_hint = self._leader_hint, ""
        # Passed over once only: it may be the leader again.
        failed, self._failed_last = self._failed_last, ""
        if hint and hint != failed:
            return hint
        # All managers that the last session named may have been replaced since.
        known = list(dict.fromkeys((*self._addresses, *self._known_otherwise())))
        if not known:
            raise Unavailable("no manager's address is known")
        return self._rng.choice([address for address in known if address != failed] or known)

    def _learn(self, info: pb.SessionInfo) -> None:
        self._leader = info.leader_address
        addresses = sorted(manager.address for manager in info.managers if manager.address)
        if addresses and addresses != sorted(self._addresses):
            self._addresses = addresses
            if self._on_managers is not None:
                self._on_managers(info.managers)
        if not self._may_change:
            return
        self._use_stream(info.transport != pb.SESSION_TRANSPORT_GRPC)
        # A leader of 0.1 expects the stream in a swarm of any size, and moves nobody to it.
        if not info.transport and self._session and self._session.transport == pb.SESSION_TRANSPORT_GRPC:
            raise StreamRequired("the leader expects sessions on the stream")


class _Standby:
    """Connections to the managers that do not lead: one of them may have to take over all agents at once.

    It then has no time for thousands of handshakes, so these are made in advance.
    """

    def __init__(
        self, connect: Callable[[str], Awaitable[_Connection | None]], *, rng: random.Random
    ) -> None:
        self._connect = connect
        self._rng = rng
        self._connections: dict[str, _Connection] = {}
        """By the managers' addresses."""

    def take(self, address: str) -> _Connection | None:
        """A connection on which a session can begin; None if there is none."""
        connection = self._connections.pop(address, None)
        if connection is not None and not connection.is_open:
            connection.abort()
            return None
        return connection

    def put(self, address: str, connection: _Connection) -> None:
        """Keeps the connection if it is still open."""
        if connection.is_open:
            self._connections[address] = connection
        else:
            connection.abort()

    async def run(self, managers: Callable[[], Collection[str]], current: str) -> None:
        """Keeps a connection to every manager but the present one, until it is cancelled."""
        while True:
            await asyncio.sleep(self._rng.uniform(STANDBY_SECONDS_MIN, STANDBY_SECONDS_MAX))
            desired = [address for address in managers() if address != current]
            for address, connection in list(self._connections.items()):
                if address not in desired or not connection.is_open:
                    self._connections.pop(address).abort()
            missing = [address for address in desired if address not in self._connections]
            if missing:
                await self._add(self._rng.choice(missing))

    async def _add(self, address: str) -> None:
        try:
            connection = await self._connect(address)
        except SwarmletError:
            # It is tried again, and not needed until that manager leads.
            return
        if connection is not None:
            self.put(address, connection)

    def close(self) -> None:
        for connection in self._connections.values():
            connection.abort()
        self._connections.clear()


async def _until_ended(call: Any) -> None:
    """Returns when the other side has ended the call, or raises why. Works also while nothing reads it."""
    end = CallStatus(call)
    await call.code()
    if error := await end.error():
        raise translate(error) from error
