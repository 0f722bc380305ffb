"""Handles the leader's requests to this node: commands in tasks, resource and disk usage, pruning.

Made by the agent for each session. Every call has a stream of its own, and ends with it.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Collection
from contextlib import aclosing
from dataclasses import dataclass, field

import structlog

from swarmlet.agent.extensions import PipeOutput
from swarmlet.agent.link import ManagerLink
from swarmlet.agent.stats import measured
from swarmlet.agent.taskmachine import TaskMachine
from swarmlet.agent.usage_history import UsageHistory
from swarmlet.agent.worker import Worker
from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError, Unavailable
from swarmlet.runtime.base import Execution, Runtime, TaskFailed
from swarmlet.util.task_set import TaskSet, cancel

AT_ONCE_MAX = 320
"""More than the commands of `service run` that a swarm allows, so that other calls still have room."""

log = structlog.get_logger(__name__)


@dataclass
class _Work:
    call: pb.AgentCall
    execution: Execution | None = None
    one_off: TaskMachine | None = None
    """The task that ends with this call."""
    inputs: asyncio.Queue[pb.ExecInput] = field(default_factory=lambda: asyncio.Queue(1))
    """The caller's input messages, if the call transfers a volume or an image."""

    @property
    def is_transfer(self) -> bool:
        """Whether the request is a volume or an image call, both of which count as data transfers."""
        return self.call.WhichOneof("call") in ("volume", "image")

    async def queued(self) -> AsyncIterator[pb.ExecInput]:
        """Yields the caller's input messages as they arrive."""
        while True:
            yield await self.inputs.get()


class RequestHandler:
    def __init__(
        self,
        node_id: str,
        link: ManagerLink,
        runtime: Runtime,
        worker: Worker,
        history: UsageHistory,
        pipe_output: PipeOutput,
        earlier: Collection[asyncio.Task[None]],
    ) -> None:
        """`earlier` are the asyncio tasks that are still closing the calls of former sessions.

        New calls wait for these tasks, because a new call may be the retry of an old call.
        """
        self._node_id = node_id
        self._link = link
        self._runtime = runtime
        self._worker = worker
        self._history = history
        self._pipe_output = pipe_output
        self._earlier = earlier
        self._under_way: dict[str, asyncio.Task[None]] = {}
        self._closing = TaskSet()
        self.transfers = 0
        """How many calls for images and volumes are under way."""

    def begin(self, call: pb.AgentCall) -> None:
        """Starts to handle a manager's request in the background, or cancels it if `call.close` is set."""
        if call.close:
            if call.id in self._under_way:
                self._under_way[call.id].cancel()
            return
        work = _Work(call)
        # Count the transfer before it runs: the agent's very next receive timeout depends on the count.
        self.transfers += work.is_transfer
        serving = self._under_way[call.id] = asyncio.create_task(self._serve(work))
        serving.add_done_callback(lambda _: self._forget(work))

    async def close(self) -> None:
        """Cancels all requests in progress, and waits for their cleanup."""
        await cancel(*self._under_way.values())
        await asyncio.gather(*self._closing.tasks, return_exceptions=True)

    def _forget(self, work: _Work) -> None:
        """Removes a finished request from the requests in progress."""
        self._under_way.pop(work.call.id, None)
        self.transfers -= work.is_transfer

    async def _serve(self, work: _Work) -> None:
        """Handles one request: streams its responses, forwards the caller's input, and cleans up."""

        async def take(message: pb.ExecInput) -> None:
            if work.execution is not None and message.HasField("pipe_from"):
                machine = self._worker.machine(message.pipe_from.task_id)
                source = machine.controller if machine else None
                await self._pipe_output(source, message.pipe_from.spec, work.execution)
            elif work.execution is not None:
                await _forward_input(work.execution, message)
            elif work.is_transfer:
                await work.inputs.put(message)

        responses = self._responses(work)
        try:
            await self._link.answer(responses, take)
        except SwarmletError as error:
            # The caller has gone, or the session has ended.
            log.debug("a manager's call ended", call=work.call.WhichOneof("call"), reason=str(error))
        finally:
            if work.one_off is not None:
                work.one_off.desire(pb.TASK_STATE_SHUTDOWN)
            # Shielded, because this task may be cancelled twice: by the broken stream and by the manager.
            if work.execution is not None:
                await self._closing.run_shielded(work.execution.close())
            elif work.is_transfer:
                await self._closing.run_shielded(responses.aclose())

    async def _responses(self, work: _Work) -> AsyncGenerator[pb.AgentAnswer]:
        """Yields the request's responses, tagged with its id. An error becomes a refusal."""
        try:
            if len(self._under_way) > AT_ONCE_MAX:
                raise Unavailable("too many calls at once")
            if self._earlier:
                await asyncio.wait(self._earlier)
            async with aclosing(self._responses_of(work)) as responses:
                async for response in responses:
                    response.call_id = work.call.id
                    yield response
        except (SwarmletError, TaskFailed) as error:
            yield pb.AgentAnswer(call_id=work.call.id, refusal=str(error))
        except Exception as error:
            log.exception("a manager's call failed", call=work.call.WhichOneof("call"))
            yield pb.AgentAnswer(call_id=work.call.id, refusal=f"it failed: {error!r}")

    async def _responses_of(self, work: _Work) -> AsyncGenerator[pb.AgentAnswer]:
        """Carries out the request according to its kind, and yields the responses."""
        match work.call.WhichOneof("call"):
            case "exec":
                async for output in self._execute(work):
                    yield pb.AgentAnswer(exec=output)
            case "stats":
                async for tasks in measured(self._worker, work.call.stats):
                    yield pb.AgentAnswer(stats=pb.NodeStats(tasks=tasks))
            case "usage_history":
                yield pb.AgentAnswer(usage_history=self._history.series(work.call.usage_history.service_id))
            case "disk_usage":
                kinds = await self._runtime.disk_usage()
                if not work.call.disk_usage.verbose:
                    for kind in kinds:
                        del kind.items[:]
                disk = await self._runtime.disk_space()
                yield pb.AgentAnswer(disk_usage=pb.NodeDiskUsage(kinds=kinds, disk=disk))
            case "prune":
                yield pb.AgentAnswer(pruned=await self._runtime.prune(work.call.prune))
            case "volume":
                async with aclosing(self._runtime.volume_call(work.call.volume, work.queued())) as responses:
                    async for response in responses:
                        yield pb.AgentAnswer(volume=response)
            case "image":
                async with aclosing(self._runtime.image_call(work.call.image, work.queued())) as answers:
                    async for answer in answers:
                        yield pb.AgentAnswer(image=answer)
            case _:
                raise FailedPrecondition("the node's version of Swarmlet does not support this")

    async def _execute(self, work: _Work) -> AsyncGenerator[pb.ExecOutput]:
        """Runs a command in a task, or starts a one-off task; yields start, output and exit code."""
        requested = work.call.exec
        machine = self._worker.machine(requested.task_id)
        if machine is None:
            raise FailedPrecondition(f"task {requested.task_id} is not on the node any more")
        started = pb.ExecStarted(task_id=requested.task_id, node_id=self._node_id)
        try:
            if requested.spec.detach:
                await machine.controller.execute_detached(requested.spec)
                yield pb.ExecOutput(started=started)
                yield pb.ExecOutput(exit_code=0)
                return
            if requested.start:
                execution = await _start(work, machine)
            else:
                work.execution = execution = await machine.controller.execute(requested.spec)
        except TaskFailed as error:
            if error.exit_code is None:
                raise
            yield pb.ExecOutput(started=started)
            yield pb.ExecOutput(stderr=f"{error}\n".encode())
            yield pb.ExecOutput(exit_code=error.exit_code)
            return
        started.tty = execution.has_terminal
        yield pb.ExecOutput(started=started)
        while (output := await execution.read()) is not None:
            stream, data = output
            is_error = stream == pb.LOG_STREAM_STDERR
            yield pb.ExecOutput(stderr=data) if is_error else pb.ExecOutput(stdout=data)
        yield pb.ExecOutput(exit_code=await execution.exit_code())


async def _start(work: _Work, machine: TaskMachine) -> Execution:
    """Starts the task of `service run`. Attaches first, so that no output is lost. Raises TaskFailed."""
    if machine.task.one_off != pb.ONE_OFF_RUN or machine.status.state != pb.TASK_STATE_READY:
        raise TaskFailed("the task does not wait for a client")
    spec = work.call.exec.spec
    work.one_off = machine
    work.execution = await machine.controller.connect(spec)
    await machine.start_for_client()
    if spec.tty:
        # An engine accepts no terminal size before the container has started.
        await work.execution.resize(spec.size)
    return work.execution


async def _forward_input(execution: Execution, message: pb.ExecInput) -> None:
    """Passes stdin data, the end of stdin, or a new terminal size to the running command."""
    match message.WhichOneof("input"):
        case "stdin":
            await execution.write(message.stdin)
        case "stdin_closed":
            await execution.end_input()
        case "size":
            await execution.resize(message.size)
