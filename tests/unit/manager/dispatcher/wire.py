"""A dispatcher that is served by gRPC, and an agent that calls it."""

import asyncio
import random
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import grpc.aio
import pytest

from swarmlet.agent.manager_client import ManagerClient
from swarmlet.api import pb
from swarmlet.api.v1 import dispatcher_pb2_grpc
from swarmlet.manager import grpc as adapter
from swarmlet.manager.calls.agent_rpc import AgentRpc
from swarmlet.manager.calls.logbroker import LogBroker
from swarmlet.manager.calls.reports import ReportCollector
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.transport.authorization import Peer
from tests.builders import NOW, a_node, make_store
from tests.simulated import Behaviour, SimulatedRuntime
from tests.unit.agent.fakes import make_agent, running

NODE = a_node("worker", state=pb.NODE_STATE_UNKNOWN)


@pytest.fixture(autouse=True)
def _caller_is_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(adapter, "peer_of", lambda _: Peer(NODE.id, pb.NODE_ROLE_WORKER, "cluster"))


@asynccontextmanager
async def serving(
    dispatcher: Dispatcher,
    broker: LogBroker,
    leader_address: Callable[[], str] = lambda: "",
    reports: ReportCollector | None = None,
    calls: AgentRpc | None = None,
    port: int = 0,
) -> AsyncGenerator[str]:
    server = grpc.aio.server()
    reports = reports or ReportCollector(
        make_store(), dispatcher.sessions, now=lambda: NOW, rng=random.Random(5)
    )
    calls = calls or AgentRpc(dispatcher.sessions, rng=random.Random(5))
    service = adapter.DispatcherService(
        dispatcher, broker, reports, calls, leader_address=leader_address, call_hook=AsyncMock()
    )
    dispatcher_pb2_grpc.add_DispatcherServicer_to_server(service, server)
    port = server.add_insecure_port(f"127.0.0.1:{port}")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(None)


def agent_at(addresses: list[str], state_dir: Path) -> AbstractAsyncContextManager[asyncio.Task[None]]:
    link = ManagerClient(addresses, channel=grpc.aio.insecure_channel, rng=random.Random(3))
    runtime = SimulatedRuntime("worker", behaviour=lambda _: Behaviour(log_lines=("hello",)))
    return running(make_agent(link, runtime, state_dir, node_id=NODE.id))
