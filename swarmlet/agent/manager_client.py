"""Finds the leader and keeps the agent's session with it.

Knows all managers' addresses, asks a random one, follows its hint to the leader, and skips the one that
failed last. A session is a gRPC stream (`grpc_session`), unless the managers of a large swarm ask for the
lighter `stream_session`; all other calls use gRPC. The node makes the connections, with its certificate.

An agent that cannot reach the leader reports that to the other managers, and one of them relays its session
and its calls. The leader's heartbeat timeout leaves little time for this switch. So as soon as a response is
late, the agent sends a heartbeat through the other managers. It returns to the leader once it can connect to
the leader again.
"""

import asyncio
import errno
import random
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Any

import grpc
import grpc.aio
import structlog

from swarmlet.agent.grpc_session import GrpcSession, StreamRequired, translate
from swarmlet.agent.link import LinkSession
from swarmlet.agent.stream_session import SESSION_ENDED, StreamSession
from swarmlet.agent.watched_session import Silence, WatchedSession
from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, SwarmletError, Unavailable
from swarmlet.api.v1 import dispatcher_pb2_grpc
from swarmlet.ca.root import MANAGER_NAME
from swarmlet.transport.addresses import split_address
from swarmlet.transport.bootstrap import AGENT_PROTOCOL
from swarmlet.transport.dialer import CONNECT_SECONDS, has_negotiated
from swarmlet.transport.grpc_streams import CallStatus, in_background, raise_if_cancelled, sending
from swarmlet.transport.tls import connected
from swarmlet.util.task_set import TaskSet

type _Connection = GrpcSession | StreamSession

type Dial = Callable[[str, str, Callable[[], asyncio.Protocol]], Awaitable[asyncio.BaseTransport]]
"""Opens a TLS connection to a manager. `transport.dialer.Dialer` implements it."""

REPORT_SECONDS = 10.0
HANDSHAKE_SECONDS = 5.0
"""How long connecting for a stream may take; doubled after each timeout."""
HANDSHAKE_TIMEOUT_SECONDS = 80.0
"""The limit of the doubled handshake timeout.

When thousands of agents connect to a manager at once, agents that time out early waste its work.
"""
UNREACHABLE_SECONDS = 10.0
"""How long gRPC is used after a manager's stream port was unreachable: its gRPC port may still be open."""
CHANNEL_SECONDS_MAX = 600.0
"""How long one channel is reused for calls outside the session.

A channel always connects with the certificate that it was created with, which eventually expires.
"""
STANDBY_SECONDS_MIN = 5.0
STANDBY_SECONDS_MAX = 30.0
"""The range of the delay before the next standby connection. It is random, since all nodes open them."""
RETURN_AGAIN_SECONDS = 60.0
"""An agent that loses the leader again this soon after returning to it does not redial it at once."""
INDIRECT_HEARTBEAT_SECONDS = 2.0
FIRST_PERIOD_SECONDS = 1.0
"""The heartbeat period that is assumed before the first session."""

log = structlog.get_logger(__name__)


class _LeaderIsBack(NotLeader):
    """Ends a relayed session, because the leader can be reached again."""


class ManagerClient:
    """The agent's client for sessions and calls to the managers. Implements `link.ManagerLink`."""

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        channel: Callable[[str], grpc.aio.Channel],
        rng: random.Random,
        on_managers: Callable[[Sequence[str]], None] | None = None,
        dial: Dial | None = None,
        known_otherwise: Callable[[], Sequence[str]] = tuple,
        prefers_stream: bool = False,
    ) -> None:
        """`channel` makes a channel to a manager's address; `on_managers` gets the addresses to save.

        `known_otherwise` returns the saved addresses, and those that this node knows as a manager.
        `dial` connects to a manager for a stream; without it, sessions always use gRPC. With
        `prefers_stream` they use the stream whatever the leader asks for, as a simulation must.
        """
        self._addresses = list(addresses)
        self._channel = channel
        self._rng = rng
        self._on_managers = on_managers
        self._leader_hint = ""
        self._failed_last = ""
        self._tried: set[str] = set()
        """The managers that were asked since the last session."""
        self._unreachable: set[str] = set()
        """The managers that have not answered since the last session with the leader itself."""
        self._period_seconds = FIRST_PERIOD_SECONDS
        self._is_small = asyncio.Event()
        """Set while the swarm is known to be small. In a large swarm, sessions are normally relayed."""
        self._returned_at = float("-inf")
        self._background = TaskSet()
        """Indirect heartbeats and connection attempts, which may outlast a session."""
        self._dial = dial
        self._known_otherwise = known_otherwise
        self._may_change = dial is not None and not prefers_stream
        self._uses_stream = prefers_stream
        """Whether the next session should use the TLS stream instead of gRPC."""
        self._session: _Connection | None = None
        self._standby = _Standby(self._connect_ahead, rng=rng)
        self._slow: set[str] = set()
        """Addresses at which the last channel was not connected in time."""
        self._handshake_seconds: dict[str, float] = {}
        """The next handshake timeout, by the address of each manager whose last handshake timed out."""
        self._unreachable_until: dict[str, float] = {}
        """Until when gRPC is used, by the address of each manager whose stream port was unreachable."""
        self._present = ""
        """The address of the session's manager."""
        self._leader = ""
        """The leader's address, for calls outside the session; empty unless the session is relayed."""
        self._calls_address = ""
        """Where calls outside a relayed session go; empty until the leader's reachability is known."""
        self._channels: dict[grpc.aio.Channel, int] = {}
        """The channels for calls outside the session, each with its number of active calls.

        New calls use the last channel, which was created at `_channel_made_at`.
        """
        self._channel_made_at = 0.0
        self._closing = TaskSet()

    @property
    def addresses(self) -> Sequence[str]:
        """The addresses of all managers that this node knows."""
        return tuple(self._addresses)

    @property
    def transport(self) -> str:
        """The current session's transport, "grpc" or "stream"; empty between sessions."""
        if self._session is None:
            return ""
        return "stream" if isinstance(self._session, StreamSession) else "grpc"

    @property
    def session_channel(self) -> grpc.aio.Channel | None:
        """The connection of the present session, which outlives the certificates that it was made with."""
        session = self._session
        return session.channel if isinstance(session, GrpcSession) and session.is_open else None

    async def close(self) -> None:
        """Closes the connections kept for future sessions. Call it after the last session."""
        await self._background.cancel()
        self._standby.close()
        await asyncio.gather(*self._closing.tasks)

    async def publish_logs(self, batches: AsyncIterator[pb.LogBatch]) -> None:
        """Streams the log batches to a manager, and returns when the manager ends the call."""
        async with self._dispatcher() as dispatcher:
            call = dispatcher.PublishLogs(wait_for_ready=True)
            async with sending(call, batches):
                await _until_ended(call)

    async def report_networks(self, report: pb.NetworkReport) -> None:
        """Sends the result of a network diagnosis to a manager. Raises SwarmletError."""
        await self._call("ReportNetworks", report)

    async def call_hook(self, call: pb.HookCall) -> None:
        """Forwards a call of a service's webhook to the leader. Raises SwarmletError."""
        await self._call("CallHook", call)

    async def answer(
        self, responses: AsyncIterator[pb.AgentAnswer], take: Callable[[pb.ExecInput], Awaitable[None]]
    ) -> None:
        """Streams the responses to a manager's request, and passes the caller's input to `take`."""

        async def listen() -> None:
            async for message in call:
                await take(message)

        async with self._dispatcher() as dispatcher:
            call = dispatcher.Answer(wait_for_ready=True)
            async with sending(call, responses), in_background(call, listen()):
                await _until_ended(call)

    async def _call(self, rpc: str, request: object) -> None:
        """Makes a unary call outside the session. Raises SwarmletError."""
        try:
            async with self._dispatcher() as dispatcher:
                await getattr(dispatcher, rpc)(request, timeout=REPORT_SECONDS, wait_for_ready=True)
        except grpc.aio.AioRpcError as error:
            raise translate(error) from error
        except asyncio.CancelledError:
            # gRPC also raises it when the end of the session closes the channel.
            raise_if_cancelled()
            raise Unavailable(SESSION_ENDED) from None

    @asynccontextmanager
    async def _dispatcher(self) -> AsyncGenerator[Any]:
        """Yields a dispatcher stub, whose calls can be awaited whatever its type says.

        Calls outside the session must wait for a connection: the manager that requested them is not notified
        of a failure, and thousands of nodes may get a request, and connect, at once.
        """
        address = await self._address_for_calls()
        now = asyncio.get_running_loop().time()
        if not self._channels or now - self._channel_made_at > CHANNEL_SECONDS_MAX:
            for unused in [old_channel for old_channel, calls in self._channels.items() if not calls]:
                del self._channels[unused]
                self._closing.spawn(unused.close(None))
            self._channels[self._channel(address)] = 0
            self._channel_made_at = now
        # Keep a reference to this dict: the end of the session replaces `self._channels`.
        channels, channel = self._channels, next(reversed(self._channels))
        channels[channel] += 1
        try:
            yield dispatcher_pb2_grpc.DispatcherStub(channel)
        finally:
            channels[channel] -= 1

    async def _address_for_calls(self) -> str:
        """Returns the leader's address, or that of the relaying manager if the leader cannot be reached."""
        if self._leader and not self._is_fallback and not self._calls_address:
            leader, present = self._leader, self._present
            address = leader if await self._accepts_connections(leader) else present
            if (leader, present) == (self._leader, self._present):
                self._calls_address = address
        if not self._present:
            raise Unavailable("no session with a manager")
        return self._calls_address or self._present

    async def _accepts_connections(self, address: str) -> bool:
        """Whether the manager's host accepts a TCP connection, which works even if the manager is busy."""
        try:
            with await connected(*split_address(address), seconds_max=CONNECT_SECONDS):
                return True
        except OSError:
            return False

    @asynccontextmanager
    async def session(self) -> AsyncGenerator[LinkSession]:
        """Opens a session with one manager; see `link.ManagerLink`."""
        address = self._choose()
        self._present, self._leader, self._calls_address = address, "", ""
        is_refused = False
        silence, beside = Silence(), TaskSet()
        beside.spawn(self._send_indirect_heartbeats(address, silence))
        try:
            self._session = await self._begin(address)
            beside.spawn(self._standby.run(self._managers_that_may_lead, address))
            yield WatchedSession(self._session, silence, self._unreachable, self._return_to_leader)
        except StreamRequired:
            self._use_stream(True)
            self._leader_hint = address
            raise NotLeader(address) from None
        except NotLeader as error:
            self._leader_hint = error.leader_address
            is_refused = not isinstance(error, _LeaderIsBack)
            raise
        except SwarmletError:
            self._failed_last = address
            raise
        finally:
            session, self._session, self._present = self._session, None, ""
            self._note_reachability(address, session, silence, is_refused=is_refused)
            if session is not None and is_refused and self._is_wanted(session):
                self._standby.put(address, session)
            elif session is not None:
                session.abort()
            await beside.cancel()
            # The next session gets new channels: an old channel may be in its own back-off.
            channels, self._channels = self._channels, {}
            for channel in channels:
                await channel.close(None)

    @property
    def _is_fallback(self) -> bool:
        """Whether the session is relayed only because the leader has not answered."""
        return self._is_small.is_set() and self._leader in self._unreachable

    def _note_reachability(
        self, address: str, session: _Connection | None, silence: Silence, *, is_refused: bool
    ) -> None:
        """Records at the end of a session whether its manager was unreachable: late, or never connected."""
        is_late = silence.seconds_left(self._period_seconds) < 0
        was_connected = silence.has_heard or (session is not None and session.is_open)
        if is_refused or (was_connected and not is_late):
            self._unreachable.discard(address)
        else:
            self._unreachable.add(address)

    async def _send_indirect_heartbeats(self, address: str, silence: Silence) -> None:
        """Sends heartbeats through the other managers whenever the one at `address` is late."""
        while True:
            await self._is_small.wait()
            period_seconds = self._period_seconds
            seconds = silence.seconds_left(period_seconds)
            if seconds <= 0:
                unreachable = sorted({address, *self._unreachable})
                heartbeat = pb.AgentMessage(
                    indirect_heartbeat=pb.Heartbeat(), unreachable_managers=unreachable
                )
                for other in self._addresses:
                    if other != address:
                        self._background.spawn(self._send_once(other, heartbeat))
            await asyncio.sleep(seconds if seconds > 0 else period_seconds)

    async def _send_once(self, address: str, message: pb.AgentMessage) -> None:
        """Sends a message that begins no session. Keeps the connection: the next session may need it."""
        with suppress(SwarmletError, TimeoutError), ExitStack() as unless_kept:
            async with asyncio.timeout(INDIRECT_HEARTBEAT_SECONDS):
                connection = await self._begin(address)
                unless_kept.callback(connection.abort)
                with suppress(SwarmletError):
                    await connection.send(message)
                    async for _ in connection:
                        pass
            if self._is_wanted(connection):
                unless_kept.pop_all()
                self._standby.put(address, connection)

    def _begin_fallback(self) -> None:
        """Logs that the session is relayed, and redials the leader unless its link is flapping."""
        log.warning(
            "the leader has not answered; another manager relays this node's session",
            leader=self._leader,
            manager=self._present,
        )
        if asyncio.get_running_loop().time() - self._returned_at > RETURN_AGAIN_SECONDS:
            # After a short partition, the leader is reachable again. `_Standby.run` makes later attempts.
            self._background.spawn(self._standby.add(self._leader))

    def _return_to_leader(self) -> None:
        """Ends a relayed session once the leader is connected, and no logs or commands would end with it."""
        if self._is_fallback and self._standby.has(self._leader) and not any(self._channels.values()):
            log.info("the leader answers again", leader=self._leader)
            self._returned_at = asyncio.get_running_loop().time()
            raise _LeaderIsBack(self._leader)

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
        """Whether the connection has the transport that the next session is to use."""
        return isinstance(connection, StreamSession) == self._uses_stream

    def _use_stream(self, uses_stream: bool) -> None:
        """Selects the transport of future sessions. A change closes the standby connections."""
        if uses_stream != self._uses_stream:
            self._uses_stream = uses_stream
            self._standby.close()

    async def _connect_ahead(self, address: str) -> _Connection | None:
        """Opens a standby connection; None if the selected transport is unavailable or has changed."""
        connect = self._connect_stream if self._uses_stream else self._connect_grpc
        connection = await connect(address)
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

        Empty if managers relay all sessions: a new leader then has few connections to accept.
        """
        if self._is_fallback:
            return (self._leader,)
        return () if self._leader else self._addresses

    def _choose(self) -> str:
        """Returns the manager address to try next: the leader if known, else a random untried one."""
        hint, self._leader_hint = self._leader_hint, ""
        # A failed manager is skipped only once: it may be the leader again.
        failed, self._failed_last = self._failed_last, ""
        address = hint if hint and hint != failed else self._choose_untried(failed)
        self._tried.add(address)
        return address

    def _choose_untried(self, failed: str) -> str:
        """Returns a random manager address not tried in this round, avoiding `failed` if possible."""
        # All managers that the last session named may have been replaced since.
        addresses = list(dict.fromkeys((*self._addresses, *self._known_otherwise())))
        if not addresses:
            raise Unavailable("no manager's address is known")
        others = [address for address in addresses if address != failed] or addresses
        if self._tried.issuperset(others):
            self._tried.clear()
        return self._rng.choice([address for address in others if address not in self._tried])

    def _learn(self, info: pb.SessionInfo) -> None:
        """Updates the known leader, managers and transport."""
        self._learn_route(info)
        if addresses := [manager.address for manager in info.managers if manager.address]:
            self._addresses = sorted(addresses)
            if self._on_managers is not None:
                # What a manager advertises may be wrong, so keep the address that works until another has.
                self._on_managers(list(dict.fromkeys(filter(None, (*addresses, self._present)))))
        if self._may_change:
            self._use_stream(info.transport != pb.SESSION_TRANSPORT_GRPC)

    def _learn_route(self, info: pb.SessionInfo) -> None:
        """Records whether the session is relayed, the heartbeat period, and if the swarm is small."""
        was_fallback = self._is_fallback
        self._leader = info.leader_address
        self._tried.clear()
        self._unreachable &= {self._leader}
        self._period_seconds = info.heartbeat_period_ns / 1e9
        if info.transport == pb.SESSION_TRANSPORT_GRPC:
            self._is_small.set()
        else:
            self._is_small.clear()
        if self._is_fallback and not was_fallback:
            self._begin_fallback()


class _Standby:
    """Connections to the followers, one of which may have to take over all agents at once.

    A new leader has no time for thousands of handshakes, so they are made in advance.
    """

    def __init__(
        self, connect: Callable[[str], Awaitable[_Connection | None]], *, rng: random.Random
    ) -> None:
        self._connect = connect
        self._rng = rng
        self._connections: dict[str, _Connection] = {}
        """By the managers' addresses."""

    def take(self, address: str) -> _Connection | None:
        """Removes and returns the open standby connection to `address`, if there is one."""
        connection = self._connections.pop(address, None)
        if connection is not None and not connection.is_open:
            connection.abort()
            return None
        return connection

    def has(self, address: str) -> bool:
        """Whether an open standby connection to the manager at `address` exists."""
        return address in self._connections and self._connections[address].is_open

    def put(self, address: str, connection: _Connection) -> None:
        """Keeps the connection if it is still open."""
        if connection.is_open and not self.has(address):
            if (closed := self._connections.get(address)) is not None:
                closed.abort()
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
                await self.add(self._rng.choice(missing))

    async def add(self, address: str) -> None:
        """Opens a standby connection to `address`; ignores an unreachable manager."""
        try:
            connection = await self._connect(address)
        except SwarmletError:
            # `run` retries, and the connection is not needed until that manager leads.
            return
        if connection is not None:
            self.put(address, connection)

    def close(self) -> None:
        for connection in self._connections.values():
            connection.abort()
        self._connections.clear()


async def _until_ended(call: Any) -> None:
    """Waits until the peer ends the gRPC call, and raises its error. Works while nothing reads the call."""
    end = CallStatus(call)
    await call.code()
    if error := await end.error():
        raise translate(error) from error
