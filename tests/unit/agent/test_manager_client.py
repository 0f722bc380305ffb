"""How an agent finds the leader, does without it, and returns to it, on channels in memory."""

import asyncio
import errno
import random
import socket
from contextlib import asynccontextmanager, nullcontext
from unittest.mock import AsyncMock

import grpc
import pytest

from swarmlet.agent import manager_client
from swarmlet.agent.manager_client import (
    HANDSHAKE_SECONDS,
    HANDSHAKE_TIMEOUT_SECONDS,
    STANDBY_SECONDS_MAX,
    UNREACHABLE_SECONDS,
    ManagerClient,
)
from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError, Unavailable
from swarmlet.util.task_set import cancel
from tests.sim.harness.world.clock import run_virtually

LEADER, FOLLOWER = "10.0.0.1:2377", "10.0.0.2:2377"


class Managers:
    """A leader and a follower that relays sessions, and an agent that keeps a session with one of them."""

    def __init__(self):
        self.silent = set()
        self.channels = []
        self.sessions = []
        """The addresses at which sessions began."""
        self.calls = []
        """The channels of the calls beside sessions."""
        self.answers_calls = asyncio.Event()
        self.link = ManagerClient(
            [LEADER], channel=self.channel, rng=random.Random(1), known_otherwise=lambda: [FOLLOWER]
        )

    def channel(self, address):
        self.channels.append(Channel(self, address))
        return self.channels[-1]

    def info(self, address):
        return pb.SessionInfo(
            managers=[pb.ManagerAddress(address=each) for each in (LEADER, FOLLOWER)],
            leader_address="" if address == LEADER else LEADER,
            heartbeat_period_ns=10**9,
            transport=pb.SESSION_TRANSPORT_GRPC,
        )

    @asynccontextmanager
    async def with_agent(self):
        agent = asyncio.create_task(self._keep_session())
        try:
            yield
        finally:
            await cancel(agent)
            await self.link.close()

    async def _keep_session(self):
        while True:
            try:
                async with self.link.session() as session:
                    await session.send(pb.AgentMessage(hello=pb.Hello()))
                    async for _ in session:
                        pass
            except SwarmletError:
                await asyncio.sleep(0.1)

    async def relayed(self):
        """Lets the agent lose its session, and find the leader silent."""
        await asyncio.sleep(1)
        self.silent.add(LEADER)
        await asyncio.sleep(10)
        assert self.sessions[-1] == FOLLOWER


class Channel:
    """What the product uses of a gRPC channel."""

    def __init__(self, managers, address):
        self.managers, self.address, self.is_closed = managers, address, False

    def get_state(self, try_to_connect=False):
        is_ready = not self.is_closed and self.address not in self.managers.silent
        return grpc.ChannelConnectivity.READY if is_ready else grpc.ChannelConnectivity.CONNECTING

    async def wait_for_state_change(self, _state):
        await asyncio.sleep(0.1)

    async def close(self, _grace):
        self.is_closed = True

    def stream_stream(self, *_, **__):
        return lambda: SessionCall(self)

    def unary_unary(self, *_, **__):
        async def call(*_, **__):
            self.managers.calls.append(self)
            await self.managers.answers_calls.wait()

        return call

    stream_unary = unary_unary


class SessionCall:
    def __init__(self, channel):
        self._channel = channel
        self._has_hello = False

    async def write(self, message):
        self._has_hello = self._has_hello or message.HasField("hello")

    async def __aiter__(self):
        managers, address = self._channel.managers, self._channel.address
        if not self._has_hello:
            return
        managers.sessions.append(address)
        yield pb.ManagerMessage(session=managers.info(address))
        while address not in managers.silent:
            yield pb.ManagerMessage(heartbeat_ack=pb.HeartbeatAck())
            await asyncio.sleep(1)
        await asyncio.sleep(1)
        raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata())


@pytest.fixture
def run():
    """Runs a story beside an agent whose session is with the leader."""

    def run_story(story):
        async def scenario():
            managers = Managers()
            managers.silent.add(FOLLOWER)
            async with managers.with_agent():
                await asyncio.sleep(10)
                managers.silent.clear()
                await story(managers)
            assert all(channel.is_closed for channel in managers.channels)

        run_virtually(scenario)

    return run_story


def test_a_relayed_session_returns_to_the_leader_only_after_open_calls_have_ended(run):
    async def story(managers):
        await managers.relayed()
        call = asyncio.create_task(managers.link.report_networks(pb.NetworkReport()))

        managers.silent.clear()
        await asyncio.sleep(2 * STANDBY_SECONDS_MAX)
        assert managers.sessions == [LEADER, FOLLOWER]

        managers.answers_calls.set()
        await call
        await asyncio.sleep(2)
        assert managers.sessions == [LEADER, FOLLOWER, LEADER]

    run(story)


def test_calls_go_through_the_relaying_follower_until_the_leader_is_reachable_again(run):
    async def story(managers):
        managers.answers_calls.set()
        await managers.relayed()
        await managers.link.call_hook(pb.HookCall())
        assert managers.calls[-1].address == managers.link.session_channel.address == FOLLOWER

        managers.silent.clear()
        await asyncio.sleep(STANDBY_SECONDS_MAX + 2)
        await managers.link.call_hook(pb.HookCall())
        assert managers.calls[-1].address == managers.link.session_channel.address == LEADER

    run(story)


def test_calls_share_a_channel_until_its_certificate_may_be_old(run):
    async def story(managers):
        managers.answers_calls.set()
        for seconds in (0, manager_client.CHANNEL_SECONDS_MAX - 1, 2):
            await asyncio.sleep(seconds)
            await managers.link.call_hook(pb.HookCall())
        await asyncio.sleep(1)

        first, second, third = managers.calls
        assert first is second and first.is_closed and not third.is_closed

    run(story)


@pytest.mark.parametrize(("error", "address"), [(None, LEADER), (OSError("no route"), FOLLOWER)])
def test_the_calls_of_a_relayed_session_go_to_the_leader_if_it_can_be_reached(monkeypatch, error, address):
    monkeypatch.setattr(
        manager_client, "connected", tried := AsyncMock(return_value=nullcontext(), side_effect=error)
    )

    async def story():
        managers = Managers()
        managers.answers_calls.set()
        managers.link = ManagerClient([FOLLOWER], channel=managers.channel, rng=random.Random(1))
        async with managers.with_agent():
            await asyncio.sleep(1)
            for _ in range(2):
                await managers.link.call_hook(pb.HookCall())
        return [channel.address for channel in managers.calls]

    assert (run_virtually(story), tried.await_count) == ([address] * 2, 1)


async def test_calls_fail_without_a_session_and_sessions_fail_without_a_manager_address():
    link = ManagerClient([], channel=Managers().channel, rng=random.Random(1))

    assert (link.transport, link.session_channel) == ("", None)
    with pytest.raises(Unavailable, match="no session"):
        await link.call_hook(pb.HookCall())
    with pytest.raises(Unavailable, match="no manager's address"):
        await link.session().__aenter__()


async def test_a_hook_that_waits_for_a_manager_fails_as_unavailable_when_the_session_ends():
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed_port.getsockname()[1]}"
        link = ManagerClient([address], channel=grpc.aio.insecure_channel, rng=random.Random(1))

        async with link.session():
            call = asyncio.create_task(link.call_hook(pb.HookCall()))
            await asyncio.sleep(0)
        await asyncio.wait([call])
        await link.close()

    assert not call.cancelled() and isinstance(call.exception(), Unavailable)


def with_stream(dial):
    return ManagerClient(
        [LEADER], channel=Managers().channel, rng=random.Random(1), dial=dial, prefers_stream=True
    )


def test_the_handshake_timeout_grows_with_each_attempt_on_a_busy_manager():
    async def story():
        link, clock, waits = with_stream(lambda *_: asyncio.Future()), asyncio.get_running_loop().time, []
        for _ in range(6):
            began = clock()
            with pytest.raises(Unavailable, match="is too busy"):
                await link.session().__aenter__()
            waits.append(clock() - began)
        return waits

    expected = [min(HANDSHAKE_SECONDS * 2**attempt, HANDSHAKE_TIMEOUT_SECONDS) for attempt in range(6)]
    assert run_virtually(story) == pytest.approx(expected, abs=0.1)


def test_a_session_falls_back_to_grpc_only_if_the_stream_was_recently_unreachable():
    async def story():
        link = with_stream(AsyncMock(side_effect=OSError(errno.EHOSTUNREACH, "no route")))
        for seconds in (UNREACHABLE_SECONDS + 1, UNREACHABLE_SECONDS - 1):
            with pytest.raises(Unavailable, match="does not answer"):
                await link.session().__aenter__()
            await asyncio.sleep(seconds)
        async with link.session():
            assert link.transport == "grpc"
        await link.close()

    run_virtually(story)


def test_the_agent_reconnects_to_a_manager_that_may_be_the_leader(run):
    async def story(managers):
        for _ in range(2):
            await asyncio.sleep(2 * STANDBY_SECONDS_MAX)
            (standby,) = (
                each for each in managers.channels if each.address == FOLLOWER and not each.is_closed
            )
            standby.is_closed = True

    run(story)
