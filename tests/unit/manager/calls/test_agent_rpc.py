"""A manager's calls to an agent over gRPC: exec, stats, and disconnects of either side."""

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotFound, Unavailable
from swarmlet.control.agents import request_each
from swarmlet.manager.calls.agent_rpc import AgentRpc
from swarmlet.manager.calls.logbroker import LogBroker
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.runtime.base import Execution
from tests.builders import NOW, a_node, a_service, a_task, make_store
from tests.sim.harness.world.clock import run_virtually
from tests.simulated import SimulatedController
from tests.unit.manager.dispatcher.fakes import TIMEOUT_SECONDS, FakeAgent, leading, stored
from tests.unit.manager.dispatcher.wire import NODE, _caller_is_the_node, agent_at, serving

__all__ = ["_caller_is_the_node"]


@dataclass
class Typewriter:
    """A command that writes what it is told, until "end"; `reads` says whether it listens at all."""

    reads: bool = True
    has_terminal: bool = False
    closed: asyncio.Event = field(default_factory=asyncio.Event)
    written: asyncio.Queue[bytes] = field(default_factory=asyncio.Queue)

    async def read(self) -> tuple[pb.LogStream.ValueType, bytes] | None:
        data = await self.written.get()
        return None if data == b"end" else (pb.LOG_STREAM_STDERR, data)

    async def write(self, data: bytes) -> None:
        if not self.reads:
            await asyncio.Event().wait()
        self.written.put_nowait(data)

    async def end_input(self) -> None:
        self.written.put_nowait(b"end")

    async def resize(self, size: pb.TerminalSize) -> None:
        self.written.put_nowait(f"{size.rows}x{size.columns}".encode())

    async def exit_code(self) -> int:
        return 7

    async def close(self) -> None:
        # Longer than the agent takes to hear a second time that nobody wants it.
        await asyncio.sleep(0.1)
        self.closed.set()


@asynccontextmanager
async def a_running_task(tmp_path: Path) -> AsyncGenerator[tuple[AgentRpc, Dispatcher, pb.Task]]:
    service = a_service()
    task = a_task(service, state=pb.TASK_STATE_ASSIGNED, node_id=NODE.id)
    store = make_store(NODE, service, task)

    def is_running() -> bool:
        found = store.view.tasks.get(task.id)
        return found is not None and found.status.state == pb.TASK_STATE_RUNNING

    async with AsyncExitStack() as stack:
        dispatcher = await stack.enter_async_context(leading(store))
        calls = AgentRpc(dispatcher.sessions, rng=random.Random(1))
        broker = LogBroker(store, dispatcher.sessions, now=lambda: NOW, rng=random.Random(5))
        address = await stack.enter_async_context(serving(dispatcher, broker, calls=calls))
        await stack.enter_async_context(agent_at([address], tmp_path))
        await stored(store, is_running)
        await stack.enter_async_context(asyncio.timeout(TIMEOUT_SECONDS))
        yield calls, dispatcher, task


def typing(monkeypatch: pytest.MonkeyPatch, typewriter: Typewriter) -> None:
    async def execute(self: SimulatedController, spec: pb.ExecSpec) -> Execution:
        return typewriter

    monkeypatch.setattr(SimulatedController, "execute", execute)


async def test_exec_streams_input_and_output_and_ends_with_the_exit_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    typewriter = Typewriter()
    typing(monkeypatch, typewriter)

    async def inputs() -> AsyncIterator[pb.ExecInput]:
        yield pb.ExecInput(stdin=b"hello")
        yield pb.ExecInput(size=pb.TerminalSize(rows=3, columns=4))
        yield pb.ExecInput(stdin_closed=True)

    async with a_running_task(tmp_path) as (calls, _, task):
        request = pb.AgentCall(exec=pb.ExecCall(task_id=task.id))
        outputs = [response.exec async for response in calls.call(NODE.id, request, inputs())]
        await typewriter.closed.wait()

    started = pb.ExecOutput(started=pb.ExecStarted(task_id=task.id, node_id=NODE.id))
    output = [pb.ExecOutput(stderr=b"hello"), pb.ExecOutput(stderr=b"3x4"), pb.ExecOutput(exit_code=7)]
    assert outputs == [started, *output]


async def test_an_exec_that_does_not_read_its_input_ends_when_the_client_disconnects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    typewriter = Typewriter(reads=False)
    typing(monkeypatch, typewriter)
    sent = 0

    async def inputs() -> AsyncIterator[pb.ExecInput]:
        nonlocal sent
        while True:
            yield pb.ExecInput(stdin=b"x" * 30_000)
            sent += 1

    async with a_running_task(tmp_path) as (calls, _, task):
        request = pb.AgentCall(exec=pb.ExecCall(task_id=task.id))
        async with aclosing(calls.call(NODE.id, request, inputs())) as responses:
            await anext(responses)
            await asyncio.sleep(0.2)
        await typewriter.closed.wait()

    # What nobody reads is held up, by gRPC's own window at the latest.
    assert sent < 1_000


async def test_an_exec_without_output_ends_when_the_client_disconnects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    typewriter = Typewriter()
    typing(monkeypatch, typewriter)

    async with a_running_task(tmp_path) as (calls, _, task):
        request = pb.AgentCall(exec=pb.ExecCall(task_id=task.id))
        async with aclosing(calls.call(NODE.id, request)) as responses:
            await anext(responses)
        await typewriter.closed.wait()


@pytest.mark.integration
async def test_an_agents_errors_stats_and_disk_usage_reach_the_caller(tmp_path: Path) -> None:
    async with a_running_task(tmp_path) as (calls, _, task):
        with pytest.raises(FailedPrecondition, match="task gone is not on the node any more"):
            await anext(calls.call(NODE.id, pb.AgentCall(exec=pb.ExecCall(task_id="gone"))))
        (response,) = [a async for a in calls.call(NODE.id, pb.AgentCall(stats=pb.StatsCall()))]
        (usage,) = [a async for a in calls.call(NODE.id, pb.AgentCall(disk_usage=pb.DiskUsageCall()))]

    assert [(each.task_id, each.name) for each in response.stats.tasks] == [(task.id, "web.1")]
    assert usage.disk_usage.kinds[0].active == 1


async def test_a_call_fails_if_the_node_is_down_disconnects_or_does_not_respond(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = a_node()
    store = make_store(node, a_node("down", state=pb.NODE_STATE_DOWN, id="down"))
    request = pb.AgentCall(stats=pb.StatsCall())

    async with leading(store) as dispatcher:
        calls = AgentRpc(dispatcher.sessions, rng=random.Random(1))
        with pytest.raises(Unavailable, match="it is not available"):
            await anext(calls.call("down", request))
        agent = await FakeAgent(dispatcher, node.id).connect()
        with pytest.raises(Unavailable, match="it did not answer within"):
            await anext(calls.call(node.id, request, seconds=0.01))
        asking = asyncio.ensure_future(anext(calls.call(node.id, request)))
        await agent.until(lambda: len(agent.calls) == 3)
        await agent.close()
        with pytest.raises(Unavailable, match="it was disconnected"):
            await asking
        assert not calls._calls


def test_a_disk_usage_call_waits_ten_minutes_for_the_nodes_response() -> None:
    node = a_node()
    store = make_store(node)
    request = pb.AgentCall(disk_usage=pb.DiskUsageCall())

    async def ask() -> list[pb.NodeDiskUsage]:
        async with leading(store) as dispatcher:
            calls = AgentRpc(dispatcher.sessions, rng=random.Random(1))
            await FakeAgent(dispatcher, node.id).connect(heartbeat_seconds=5)
            return [each async for each in request_each(store.view, calls, request, lambda a: a.disk_usage)]

    assert run_virtually(ask) == [pb.NodeDiskUsage(node_id=node.id, error="it did not answer within 600 s")]


async def test_only_calls_with_images_and_volumes_count_as_bulk_transfers() -> None:
    store = make_store(a_node("down", state=pb.NODE_STATE_DOWN, id="down"))
    events = []

    @contextmanager
    def bulk_transfer() -> Iterator[None]:
        events.append("begun")
        yield
        events.append("ended")

    async with leading(store) as dispatcher:
        calls = AgentRpc(dispatcher.sessions, rng=random.Random(1), bulk_transfer=bulk_transfer)
        for request in (
            pb.AgentCall(image=pb.ImageCall(receive=True)),
            pb.AgentCall(volume=pb.VolumeCall(export=True)),
            pb.AgentCall(volume=pb.VolumeCall(inspect=True)),
            pb.AgentCall(stats=pb.StatsCall()),
        ):
            with pytest.raises(Unavailable):
                await anext(calls.call("down", request))

    assert events == ["begun", "ended"] * 2


async def test_only_the_node_that_received_a_call_may_respond_to_it() -> None:
    node = a_node()
    store = make_store(node)

    async def responses(call_id: str) -> AsyncIterator[pb.AgentAnswer]:
        yield pb.AgentAnswer(call_id=call_id, stats=pb.NodeStats())

    async with leading(store) as dispatcher:
        calls = AgentRpc(dispatcher.sessions, rng=random.Random(1))
        agent = await FakeAgent(dispatcher, node.id).connect()
        asking = asyncio.ensure_future(anext(calls.call(node.id, pb.AgentCall(stats=pb.StatsCall()))))
        await agent.until(lambda: bool(agent.calls))
        with pytest.raises(NotFound):
            await anext(calls.answer("another", responses(agent.calls[0].id)))
        assert not asking.done()
        assert [i async for i in calls.answer(node.id, responses(agent.calls[0].id))] == []
        assert (await asking).HasField("stats")
        await agent.close()
