"""How an agent finds the leader, does without it, and returns to it, on channels in memory."""

import asyncio
import random
from contextlib import asynccontextmanager

import grpc
import pytest

from swarmlet.agent.manager_client import STANDBY_SECONDS_MAX, ManagerClient
from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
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
        self.answers_calls = asyncio.Event()
        self.link = ManagerClient(
            [LEADER], channel=self._channel, rng=random.Random(1), known_otherwise=lambda: [FOLLOWER]
        )

    def _channel(self, address):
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
        return lambda *_, **__: self.managers.answers_calls.wait()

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


def test_the_return_to_the_leader_waits_for_the_end_of_calls_beside_the_session(run):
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
