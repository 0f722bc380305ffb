"""How a real agent's session switches between gRPC and the stream."""

import asyncio
import random
import socket
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

import grpc.aio
import pytest

from swarmlet.agent.manager_client import ManagerClient
from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, Unavailable
from swarmlet.manager import grpc as adapter
from swarmlet.manager.calls.logbroker import LogBroker
from swarmlet.manager.dispatcher import transport_switch
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.transport.authorization import Peer
from swarmlet.transport.bootstrap import AGENT_PROTOCOL
from swarmlet.transport.dialer import Dialer
from swarmlet.util.task_set import cancel
from tests.builders import NOW, a_node, make_store
from tests.unit.ca.bootstrapped import CLUSTER
from tests.unit.ca.builders import CLUSTER_ID
from tests.unit.manager.dispatcher import wire
from tests.unit.manager.dispatcher.fakes import TIMEOUT_SECONDS, leading
from tests.unit.manager.dispatcher.session_ports import NODE, an_agent, serving

GRPC, STREAM = pb.SESSION_TRANSPORT_GRPC, pb.SESSION_TRANSPORT_STREAM
OTHERS = [a_node(f"other{number}", id=f"other{number}") for number in range(99)]


@pytest.fixture(autouse=True)
def _quick_and_as_the_node(monkeypatch):
    monkeypatch.setattr(adapter, "peer_of", lambda _: Peer(NODE.id, pb.NODE_ROLE_WORKER, CLUSTER_ID))
    monkeypatch.setattr(transport_switch, "INTERVAL_SECONDS", 0.01)


@dataclass
class Swarm:
    dispatcher: Dispatcher
    link: ManagerClient

    async def session(self):
        await self.dispatcher.sessions.connected(NODE.id, is_patient=True)
        return self.dispatcher.sessions.get(NODE.id)

    async def next_session(self, former):
        await former.closed.wait()
        return await self.session()

    async def add(self, *nodes):
        await self.dispatcher.store.batch([partial(lambda node, tx: tx.create(node), n) for n in nodes])

    async def remove(self, *nodes):
        await self.dispatcher.store.batch([partial(lambda i, tx: tx.delete(pb.Node, i), n.id) for n in nodes])


@asynccontextmanager
async def a_swarm(state_dir, nodes, *, has_stream=True, prefers_stream=False):
    store = make_store(NODE, *OTHERS[: nodes - 1])
    async with leading(store, managers=()) as dispatcher:
        broker = LogBroker(store, dispatcher.sessions, now=lambda: NOW, rng=random.Random(5))
        async with (
            serving(dispatcher if has_stream else None) as address,
            wire.serving(dispatcher, broker) as by_grpc,
            asyncio.timeout(TIMEOUT_SECONDS),
        ):
            link = ManagerClient(
                [address],
                channel=lambda _: grpc.aio.insecure_channel(by_grpc),
                dial=Dialer(lambda: CLUSTER.worker(NODE.id), AGENT_PROTOCOL),
                rng=random.Random(3),
                prefers_stream=prefers_stream,
            )
            moving = asyncio.create_task(transport_switch.migrate_sessions(dispatcher, address))
            try:
                async with an_agent(link, state_dir):
                    yield Swarm(dispatcher, link)
            finally:
                await cancel(moving)
                await link.close()


async def some_rounds():
    await asyncio.sleep(20 * transport_switch.INTERVAL_SECONDS)


async def test_agents_switch_to_the_stream_transport_as_the_swarm_grows_and_back_as_it_shrinks(tmp_path):
    async with a_swarm(tmp_path, 99) as swarm:
        session = await swarm.session()
        assert (session.transport, swarm.link.transport) == (GRPC, "grpc")

        await swarm.add(OTHERS[98])
        session = await swarm.next_session(session)
        assert (session.transport, swarm.link.transport) == (STREAM, "stream")

        await swarm.remove(*OTHERS[:10])
        await some_rounds()
        assert not session.closed.is_set()

        await swarm.remove(OTHERS[10])
        # It may be moved once before it has heard of the change.
        while session.transport == STREAM:
            session = await swarm.next_session(session)
        assert (session.transport, swarm.link.transport) == (GRPC, "grpc")


async def test_an_agent_that_starts_in_a_large_swarm_does_not_open_a_grpc_session_first(tmp_path):
    async with a_swarm(tmp_path, 100) as swarm:
        assert (await swarm.session()).transport == STREAM


async def test_a_session_is_not_moved_while_it_carries_logs_or_a_command(tmp_path):
    async with a_swarm(tmp_path, 99) as swarm:
        session = await swarm.session()
        user = asyncio.create_task(swarm.dispatcher.sessions.disconnected(NODE.id))

        await swarm.add(OTHERS[98])
        await some_rounds()
        assert not session.closed.is_set()

        await cancel(user)
        assert (await swarm.next_session(session)).transport == STREAM


@pytest.mark.integration
@pytest.mark.parametrize(
    ("nodes", "options", "transport"),
    [
        pytest.param(100, {"has_stream": False}, "grpc", id="cannot reach the stream"),
        pytest.param(1, {"prefers_stream": True}, "stream", id="told to prefer it"),
    ],
)
async def test_an_agent_that_cannot_switch_transport_keeps_its_session(tmp_path, nodes, options, transport):
    async with a_swarm(tmp_path, nodes, **options) as swarm:
        session = await swarm.session()
        await some_rounds()

        assert not session.closed.is_set()
        assert swarm.link.transport == transport


async def test_an_agent_retries_a_manager_without_another_handshake():
    store = make_store(NODE)
    async with leading(store, managers=()) as follower:
        broker = LogBroker(store, follower.sessions, now=lambda: NOW, rng=random.Random(5))
    channels = []

    def channel(address):
        channels.append(grpc.aio.insecure_channel(address))
        return channels[-1]

    async with wire.serving(follower, broker) as address, asyncio.timeout(TIMEOUT_SECONDS):
        link = ManagerClient([address], channel=channel, rng=random.Random(3))
        link._slow.add(address)
        for _ in range(3):
            with pytest.raises(NotLeader):
                async with link.session() as session:
                    await session.send(pb.AgentMessage(hello=pb.Hello()))
                    await anext(aiter(session))
        await link.close()

    assert len(channels) == 1


@pytest.mark.integration
async def test_an_agent_gives_up_on_a_silent_manager_before_grpc_does():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        link = ManagerClient([address], channel=grpc.aio.insecure_channel, rng=random.Random(3))

        with pytest.raises(Unavailable, match="does not answer"):
            async with asyncio.timeout(TIMEOUT_SECONDS), link.session():
                pass
        await link.close()
