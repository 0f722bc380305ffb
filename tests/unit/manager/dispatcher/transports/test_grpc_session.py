"""The real agent and the real dispatcher over gRPC, without certificates."""

import asyncio
import random
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from swarmlet.agent.grpc_session import GrpcSession
from swarmlet.agent.manager_client import ManagerClient
from swarmlet.api import pb
from swarmlet.api.errors import NotFound, Unavailable
from swarmlet.api.v1 import dispatcher_pb2_grpc
from swarmlet.control.streams.logs import LogSubject
from swarmlet.manager import grpc as adapter
from swarmlet.manager.calls.logbroker import LogBroker
from swarmlet.manager.calls.reports import ReportCollector
from swarmlet.store.store import Store
from swarmlet.transport.grpc_credentials import CHANNEL_OPTIONS
from tests.builders import NOW, a_service, a_task, make_store
from tests.unit.manager.dispatcher.fakes import TIMEOUT_SECONDS, change_task, leading, stored
from tests.unit.manager.dispatcher.wire import NODE, _caller_is_the_node, agent_at, serving

__all__ = ["_caller_is_the_node"]


def _state(store: Store, task: pb.Task) -> pb.TaskState.ValueType:
    found = store.view.tasks.get(task.id)
    assert found is not None
    return found.status.state


async def test_a_task_runs_delivers_its_logs_and_stops_over_grpc(tmp_path: Path) -> None:
    service = a_service()
    task = a_task(service, state=pb.TASK_STATE_ASSIGNED, node_id=NODE.id)
    store = make_store(NODE, service, task)

    async with AsyncExitStack() as stack:
        dispatcher = await stack.enter_async_context(leading(store, managers=()))
        broker = LogBroker(store, dispatcher.sessions, now=lambda: NOW, rng=random.Random(5))
        address = await stack.enter_async_context(serving(dispatcher, broker))
        await stack.enter_async_context(agent_at([address], tmp_path))
        await stored(store, lambda: _state(store, task) == pb.TASK_STATE_RUNNING)
        node = store.view.nodes.get(NODE.id)
        assert node is not None
        assert node.status.addr == "127.0.0.1"

        lines: list[bytes] = []
        async with asyncio.timeout(TIMEOUT_SECONDS):
            options = pb.LogOptions(stdout=True, tail=-1)
            async for response in broker.service_logs(LogSubject(service_id=service.id), options):
                assert not response.warnings
                lines += [line.data for line in response.lines]
        assert lines == [b"hello"]

        await change_task(store, task.id, desired=pb.TASK_STATE_SHUTDOWN)
        await stored(store, lambda: _state(store, task) == pb.TASK_STATE_SHUTDOWN)


async def test_a_node_sends_its_network_report_on_request(tmp_path: Path) -> None:
    store = make_store(NODE)

    async with AsyncExitStack() as stack:
        dispatcher = await stack.enter_async_context(leading(store, managers=()))
        broker = LogBroker(store, dispatcher.sessions, now=lambda: NOW, rng=random.Random(5))
        collector = ReportCollector(store, dispatcher.sessions, now=lambda: NOW, rng=random.Random(6))
        address = await stack.enter_async_context(serving(dispatcher, broker, reports=collector))
        await stack.enter_async_context(agent_at([address], tmp_path))
        await stored(store, lambda: _is_ready(store))
        async with asyncio.timeout(TIMEOUT_SECONDS):
            (found,) = [each async for each in collector.network_reports((), "")]

    assert (found.node_id, found.error) == (NODE.id, "")
    assert found.report.began.ToDatetime() == NOW.replace(tzinfo=None)


async def test_an_agent_finds_the_leader_through_a_follower(tmp_path: Path) -> None:
    store = make_store(NODE)
    follower_store = make_store(NODE)

    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(leading(store, managers=()))
        leader_address = await stack.enter_async_context(
            serving(leader, LogBroker(store, leader.sessions, now=lambda: NOW, rng=random.Random(5)))
        )
        async with leading(follower_store, managers=()) as follower:
            pass
        follower_address = await stack.enter_async_context(
            serving(
                follower,
                LogBroker(follower_store, follower.sessions, now=lambda: NOW, rng=random.Random(5)),
                lambda: leader_address,
            )
        )

        await stack.enter_async_context(agent_at([follower_address], tmp_path))

        await stored(store, lambda: bool(store.view.nodes.find("hostname", "worker")) and _is_ready(store))


async def test_the_agent_of_an_unknown_node_fails_with_not_found(tmp_path: Path) -> None:
    store = make_store(pb.Node(id="another"))

    async with AsyncExitStack() as stack:
        dispatcher = await stack.enter_async_context(leading(store, managers=()))
        broker = LogBroker(store, dispatcher.sessions, now=lambda: NOW, rng=random.Random(5))
        address = await stack.enter_async_context(serving(dispatcher, broker))
        running = await stack.enter_async_context(agent_at([address], tmp_path))

        with pytest.raises(NotFound):
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await running


@pytest.mark.integration
async def test_logs_reach_a_manager_that_is_too_busy_for_their_first_connection() -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    link = ManagerClient(
        [], channel=lambda address: grpc.aio.insecure_channel(address, CHANNEL_OPTIONS), rng=random.Random(3)
    )
    link._present = f"127.0.0.1:{port}"

    async def batches() -> AsyncIterator[pb.LogBatch]:
        yield pb.LogBatch(subscription_id="of a reader that has gone")

    store = make_store(NODE)
    async with leading(store, managers=()) as dispatcher, asyncio.timeout(TIMEOUT_SECONDS):
        broker = LogBroker(store, dispatcher.sessions, now=lambda: NOW, rng=random.Random(5))
        publishing = asyncio.create_task(link.publish_logs(batches()))
        await asyncio.wait([publishing], timeout=0.3)
        async with serving(dispatcher, broker, port=port):
            with pytest.raises(NotFound):
                await publishing


def _is_ready(store: Store) -> bool:
    node = store.view.nodes.get(NODE.id)
    return node is not None and node.status.state == pb.NODE_STATE_READY


@pytest.mark.parametrize(
    ("peer", "host"),
    [
        ("ipv4:10.0.0.1:4711", "10.0.0.1"),
        ("ipv6:%5B::1%5D:4711", "::1"),
        ("unix:/run/x.sock", ""),
    ],
)
def test_the_callers_host_is_parsed_from_the_grpc_peer_string(peer: str, host: str) -> None:
    assert adapter.host_of(peer) == host


class _DeafDispatcher(dispatcher_pb2_grpc.DispatcherServicer):
    """Says one thing and reads nothing."""

    async def Session(
        self, request_iterator: AsyncIterator[pb.AgentMessage], context: object
    ) -> AsyncIterator[pb.ManagerMessage]:
        yield pb.ManagerMessage(session=pb.SessionInfo())
        await asyncio.Event().wait()

    async def PublishLogs(
        self, request_iterator: AsyncIterator[pb.LogBatch], context: object
    ) -> pb.LogPublished:
        raise NotImplementedError

    async def CallHook(self, request: pb.HookCall, context: object) -> pb.HookCalled:
        raise NotImplementedError

    async def ReportNetworks(self, request: pb.NetworkReport, context: object) -> pb.NetworkReported:
        raise NotImplementedError

    def Answer(self, request_iterator: AsyncIterator[pb.AgentAnswer], context: object) -> Any:
        raise NotImplementedError


async def test_a_blocked_writer_gets_unavailable_when_its_stream_is_cancelled() -> None:
    server = grpc.aio.server()
    dispatcher_pb2_grpc.add_DispatcherServicer_to_server(_DeafDispatcher(), server)
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    link = ManagerClient([address], channel=grpc.aio.insecure_channel, rng=random.Random(3))
    too_much = pb.AgentMessage(hello=pb.Hello(boot_id="x" * 1_000_000))

    async with asyncio.timeout(TIMEOUT_SECONDS), link.session() as session:
        messages = aiter(session)
        await anext(messages)
        writing = asyncio.create_task(_write_for_ever(session, too_much))
        reading = asyncio.create_task(_read_to_the_end(messages))
        # Until the writer waits for the reader's side, which nothing tells; earlier, the same must hold.
        await asyncio.sleep(0.3)
        reading.cancel()
        result, _ = await asyncio.gather(writing, reading, return_exceptions=True)
    await server.stop(None)

    assert isinstance(result, Unavailable)


async def _write_for_ever(session: GrpcSession, message: pb.AgentMessage) -> None:
    while True:
        await session.send(message)


async def _read_to_the_end(messages: AsyncIterator[pb.ManagerMessage]) -> None:
    async for _ in messages:
        continue
