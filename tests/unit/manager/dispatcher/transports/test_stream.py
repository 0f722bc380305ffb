"""Agents' sessions on connections of their own: real agents, a real dispatcher, real certificates."""

import asyncio
import random
from pathlib import Path

import grpc.aio
import pytest

from swarmlet.agent import manager_client
from swarmlet.agent.manager_client import ManagerClient
from swarmlet.agent.readiness import Readiness
from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, NotFound, NotLeader, SwarmletError, Unavailable
from swarmlet.manager import grpc as adapter
from swarmlet.manager.calls.logbroker import LogBroker
from swarmlet.transport.authorization import Peer
from swarmlet.transport.bootstrap import AGENT_PROTOCOL
from swarmlet.transport.dialer import Dialer
from tests.builders import NOW, a_service, a_task, make_store
from tests.simulated import SimulatedRuntime
from tests.unit.ca.bootstrapped import CLUSTER
from tests.unit.ca.builders import CLUSTER_ID
from tests.unit.manager.dispatcher.fakes import TIMEOUT_SECONDS, leading, stored
from tests.unit.manager.dispatcher.session_ports import NODE, a_link, an_agent, response_to, serving
from tests.unit.manager.dispatcher.wire import serving as serving_grpc


async def test_a_task_runs_without_grpc(tmp_path: Path) -> None:
    task = a_task(a_service(), state=pb.TASK_STATE_ASSIGNED, node_id=NODE.id)
    store = make_store(NODE, task)

    async with (
        leading(store, managers=()) as dispatcher,
        serving(dispatcher) as address,
        an_agent(a_link(address), tmp_path),
    ):
        await stored(store, lambda: bool(store.view.tasks.find("state", pb.TASK_STATE_RUNNING)))

        node = store.view.nodes.get(NODE.id)
        assert node is not None and node.status.addr == "127.0.0.1"


async def test_a_session_with_a_first_release_manager_uses_grpc(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(adapter, "peer_of", lambda _: Peer(NODE.id, pb.NODE_ROLE_WORKER, CLUSTER_ID))
    store = make_store(NODE)

    async with leading(store, managers=()) as dispatcher, serving(None) as address:
        broker = LogBroker(store, dispatcher.sessions, now=lambda: NOW, rng=random.Random(5))
        async with serving_grpc(dispatcher, broker) as by_grpc:
            link = a_link(address, channel=lambda _: grpc.aio.insecure_channel(by_grpc))
            async with an_agent(link, tmp_path):
                await stored(store, lambda: bool(dispatcher.sessions))


async def test_reports_that_a_node_is_not_ready_are_rate_limited() -> None:
    admitted: list[str] = []

    async with (
        leading(make_store(NODE), managers=()) as dispatcher,
        serving(dispatcher, admitted=admitted) as address,
    ):
        readiness = Readiness(SimulatedRuntime("h"), a_link(address))
        readiness.reason = "permission denied"
        await readiness.report_reason()
        await readiness.report_reason()

    assert admitted == [NODE.id]


async def test_an_agent_learns_where_the_leader_is() -> None:
    async with leading(make_store(NODE), managers=()) as former:
        pass

    async with serving(former, leader_address="10.0.0.2:2377") as address:
        with pytest.raises(NotLeader) as refused:
            await response_to(a_link(address), pb.AgentMessage(hello=pb.Hello()))

    assert refused.value.leader_address == "10.0.0.2:2377"


@pytest.mark.parametrize(
    ("said", "error"),
    [
        pytest.param(pb.AgentMessage(hello=pb.Hello()), NotFound, id="a node that was removed"),
        pytest.param(pb.AgentMessage(heartbeat=pb.Heartbeat()), InvalidArgument, id="no hello"),
    ],
)
async def test_an_agent_is_told_why_it_gets_no_session(said: pb.AgentMessage, error: type[Exception]) -> None:
    store = make_store(pb.Node(id="another"))
    async with leading(store, managers=()) as dispatcher, serving(dispatcher) as address:
        with pytest.raises(error):
            await response_to(a_link(address), said)


async def test_a_caller_without_the_certificate_of_the_swarm_gets_no_session() -> None:
    stranger = Dialer(
        lambda: CLUSTER.identity("w1", pb.NODE_ROLE_WORKER, cluster_id="another"), AGENT_PROTOCOL
    )
    async with leading(make_store(NODE), managers=()) as dispatcher, serving(dispatcher) as address:
        link = ManagerClient(
            [address],
            channel=grpc.aio.insecure_channel,
            rng=random.Random(3),
            dial=stranger,
            prefers_stream=True,
        )
        with pytest.raises(Unavailable):
            await response_to(link, pb.AgentMessage(hello=pb.Hello()))

        assert not dispatcher.sessions


async def test_a_connection_outlives_the_leadership_of_its_manager(tmp_path: Path) -> None:
    admitted: list[str] = []
    leadership = leading(make_store(NODE), managers=())
    dispatcher = await leadership.__aenter__()

    async with (
        serving(dispatcher, admitted=admitted) as address,
        an_agent(a_link(address), tmp_path) as agent,
    ):
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await dispatcher.sessions.connected(NODE.id, is_patient=True)
            await leadership.__aexit__(None, None, None)
            assert not dispatcher.sessions
            leading_again = asyncio.create_task(dispatcher.run())
            await dispatcher.sessions.connected(NODE.id, is_patient=True)

        assert admitted == [NODE.id]
        await agent.stop()
        leading_again.cancel()
        await asyncio.gather(leading_again, return_exceptions=True)


async def test_a_call_after_a_long_pause_uses_the_nodes_current_certificate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    made: list[grpc.aio.Channel] = []
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()

    def channel(_: str) -> grpc.aio.Channel:
        """With the node's present certificate, if this were not a test."""
        made.append(grpc.aio.insecure_channel(f"127.0.0.1:{port}"))
        return made[-1]

    async def report() -> None:
        with pytest.raises(SwarmletError, match="older version"):
            await link.report_networks(pb.NetworkReport())

    async with leading(make_store(NODE), managers=()) as dispatcher, serving(dispatcher) as address:
        link = a_link(address, channel=channel)
        async with asyncio.timeout(TIMEOUT_SECONDS), link.session():
            await asyncio.gather(report(), report())
            assert len(made) == 1

            monkeypatch.setattr(manager_client, "CHANNEL_SECONDS_MAX", 0)
            await report()
            assert len(made) == 2
            await link.close()
            assert [each._channel.closed() for each in made] == [True, False]
    await server.stop(None)


async def test_the_end_of_a_connection_ends_its_session() -> None:
    async with leading(make_store(NODE), managers=()) as dispatcher, serving(dispatcher) as address:
        await response_to(a_link(address), pb.AgentMessage(hello=pb.Hello()))

        async with asyncio.timeout(TIMEOUT_SECONDS):
            await dispatcher.sessions.disconnected(NODE.id)
