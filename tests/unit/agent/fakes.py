"""A manager and a link in memory, for tests of the agent."""

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

from swarmlet.agent.agent import Agent
from swarmlet.agent.link import ManagerLink
from swarmlet.agent.task_store import FileTaskStore, TaskStore
from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.api.pb import TaskState
from swarmlet.backups.dump_pipe import pipe_dump
from swarmlet.https.agent.routers import Routers
from swarmlet.network.table import ServiceProxy
from tests.builders import NOW, a_service, a_task
from tests.simulated import NoProxy, SimulatedRuntime

TIMEOUT_SECONDS = 10.0
NODE_ID = "node1"


class FakeManager:
    """Implements `link.ManagerLink`: records the agent's messages, and sends those that a test queues."""

    def __init__(self) -> None:
        self.error: BaseException | None = None
        """Raised by every attempt at a session, if set."""
        self.attempts = 0
        self.hellos: list[pb.Hello] = []
        self.reasons: list[str] = []
        """Why the node was not ready."""
        self.statuses: dict[str, pb.TaskStatus] = {}
        self.history: dict[str, list[TaskState.ValueType]] = {}
        self.reports: list[pb.StatusReport] = []
        self.applied: list[int] = []
        self.usages: list[pb.UsageReport] = []
        self.log_batches: list[pb.LogBatch] = []
        self.answers: list[pb.AgentAnswer] = []
        self.network_reports: list[pb.NetworkReport] = []
        self.confirms_reports = True
        self.answers_heartbeats = True
        self.heartbeat_seconds = 1.0
        self.heartbeats = 0
        self._outgoing: asyncio.Queue[pb.ManagerMessage | None] = asyncio.Queue()
        self._version = 0
        self._received = asyncio.Condition()

    def assign(self, *tasks: pb.Task, complete: bool = False, **fields: object) -> int:
        """Sends assignments with the next version, and returns that version."""
        self._version += 1
        assignments = pb.Assignments(version=self._version, complete=complete, tasks=tasks)
        assignments.MergeFrom(pb.Assignments(**fields))  # type: ignore[arg-type]
        self.say(pb.ManagerMessage(assignments=assignments))
        return self._version

    def say(self, message: pb.ManagerMessage | None) -> None:
        """Queues a message for the agent. None ends the session."""
        self._outgoing.put_nowait(message)

    def hang_up(self) -> None:
        self.say(None)

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            async with self._received:
                await self._received.wait_for(condition)

    async def until_state(self, task: pb.Task, state: TaskState.ValueType) -> pb.TaskStatus:
        await self.until(lambda: task.id in self.statuses and self.statuses[task.id].state == state)
        return self.statuses[task.id]

    def session(self) -> AbstractAsyncContextManager[_Session]:
        return self._open()

    async def call_hook(self, call: pb.HookCall) -> None:
        raise NotImplementedError

    async def report_networks(self, report: pb.NetworkReport) -> None:
        async with self._received:
            self.network_reports.append(report)
            self._received.notify_all()

    async def answer(
        self, responses: AsyncIterator[pb.AgentAnswer], take: Callable[[pb.ExecInput], Awaitable[None]]
    ) -> None:
        async for response in responses:
            async with self._received:
                self.answers.append(response)
                self._received.notify_all()

    async def publish_logs(self, batches: AsyncIterator[pb.LogBatch]) -> None:
        async for batch in batches:
            async with self._received:
                self.log_batches.append(batch)
                self._received.notify_all()

    @asynccontextmanager
    async def _open(self) -> AsyncGenerator[_Session]:
        async with self._received:
            self.attempts += 1
            self._received.notify_all()
        if self.error is not None:
            raise self.error
        yield _Session(self)

    async def receive(self, message: pb.AgentMessage) -> None:
        async with self._received:
            match message.WhichOneof("message"):
                case "hello":
                    self.hellos.append(message.hello)
                case "not_ready":
                    self.reasons.append(message.not_ready.reason)
                    self.hang_up()
                case "heartbeat":
                    self.heartbeats += 1
                    if self.answers_heartbeats:
                        self.say(pb.ManagerMessage(heartbeat_ack=pb.HeartbeatAck()))
                case "applied":
                    self.applied.append(message.applied.version)
                case "usage":
                    self.usages.append(message.usage)
                case "status_report":
                    self._record_report(message.status_report)
            self._received.notify_all()

    def _record_report(self, report: pb.StatusReport) -> None:
        self.reports.append(report)
        for update in report.updates:
            self.statuses[update.task_id] = update.status
            self.history.setdefault(update.task_id, []).append(update.status.state)
        if self.confirms_reports:
            self.say(pb.ManagerMessage(confirmation=pb.StatusConfirmation(sequence=report.sequence)))

    async def next(self) -> pb.ManagerMessage | None:
        return await self._outgoing.get()


class _Session:
    transport = pb.SESSION_TRANSPORT_UNSPECIFIED

    def __init__(self, manager: FakeManager) -> None:
        self._manager = manager

    async def send(self, message: pb.AgentMessage) -> None:
        copy = pb.AgentMessage()
        copy.CopyFrom(message)
        await self._manager.receive(copy)

    async def __aiter__(self) -> AsyncIterator[pb.ManagerMessage]:
        info = pb.SessionInfo(heartbeat_period_ns=int(self._manager.heartbeat_seconds * 1e9))
        yield pb.ManagerMessage(session=info)
        while (message := await self._manager.next()) is not None:
            yield message
        raise Unavailable("hung up")


def make_agent(
    link: ManagerLink,
    runtime: SimulatedRuntime,
    state_dir: Path,
    *,
    node_id: str = NODE_ID,
    network: ServiceProxy | None = None,
    journal: TaskStore | None = None,
    **options: Any,
) -> Agent:
    """Builds an agent without starting it. `options` are passed to `Agent`."""
    return Agent(
        node_id=node_id,
        runtime=runtime,
        link=link,
        network=network or NoProxy(),
        now=lambda: NOW,
        rng=random.Random(1),
        boot_id="boot",
        address="127.0.0.1",
        hooks=Routers(),
        pipe_output=pipe_dump,
        journal=journal or FileTaskStore(state_dir / "tasks"),
        **options,
    )


@asynccontextmanager
async def running(agent: Agent) -> AsyncGenerator[asyncio.Task[None]]:
    """Runs the agent inside the block and stops it, as a daemon does, at its end."""
    task = asyncio.create_task(agent.run())
    try:
        yield task
    finally:
        await agent.stop()
        await asyncio.gather(task, return_exceptions=True)


@asynccontextmanager
async def an_agent(
    link: ManagerLink,
    runtime: SimulatedRuntime,
    state_dir: Path,
    network: ServiceProxy | None = None,
    **options: Any,
) -> AsyncGenerator[Agent]:
    """A running agent; `options` as for `make_agent`."""
    agent = make_agent(link, runtime, state_dir, network=network, **options)
    async with running(agent):
        yield agent


def assigned(desired: pb.TaskState.ValueType = pb.TASK_STATE_RUNNING) -> pb.Task:
    """Returns a task that is assigned to the agent's node."""
    return a_task(a_service(), state=pb.TASK_STATE_ASSIGNED, desired=desired, node_id=NODE_ID)
