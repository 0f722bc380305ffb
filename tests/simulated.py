"""A simulated runtime, whose tasks are timers that behave as the test specifies.

It serves simulations and tests of thousands of nodes. Task state is kept in the runtime, not in the
controllers, so a second agent adopts tasks as it would adopt containers. It uses only the event loop's time,
so it works on a virtual clock.
"""

import asyncio
import hashlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from swarmlet import __version__
from swarmlet.api import pb
from swarmlet.network.table import EndpointTable
from swarmlet.rules.tasks.stop_settings import grace_period_ns
from swarmlet.runtime.base import Execution, LogRecord, TaskFailed, TaskRejected, TaskResources, Usage
from swarmlet.runtime.container_state import exit_message
from swarmlet.runtime.kernel_memory import MemorySample
from swarmlet.runtime.process.execution import FOLLOW_NEW_LINES, Attachment

_KILLED_EXIT_CODE = 137
_EPOCH = datetime.fromtimestamp(0, UTC)


@dataclass(frozen=True)
class Behaviour:
    """What a simulated task does. The default prepares at once, starts and runs for ever."""

    reject: str = ""
    """Not empty: `prepare` raises TaskRejected with this text."""
    prepare_seconds: float = 0.0
    fail_start: str = ""
    """Not empty: `start` raises TaskFailed with this text, after `start_seconds`."""
    start_seconds: float | None = None
    """None: the runtime's own."""
    run_seconds: float | None = None
    """How long it runs before it ends by itself with `exit_code`; None: for ever."""
    exit_code: int = 0
    stop_seconds: float = 0.0
    """From the stop signal to the end; a longer one than the grace period is killed then."""
    memory_bytes: int = 0
    log_lines: tuple[str, ...] = ()
    """Written to stdout when the task starts."""


class Signal:
    """An event that tasks of any process may wait for."""

    def __init__(self) -> None:
        self._set = False
        self._waiters: list[asyncio.Future[None]] = []

    def set(self) -> None:
        self._set = True
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)
        self._waiters.clear()

    def is_set(self) -> bool:
        return self._set

    async def wait(self) -> bool:
        if not self._set:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiters.append(waiter)
            await waiter
        return True


@dataclass
class _SimulatedTask:
    pid: int
    behaviour: Behaviour
    running: bool = False
    exit_code: int | None = None
    cpu_seconds: float = 0.0
    measured_at: float = 0.0
    ended: Signal = field(default_factory=Signal)
    health_error: str = ""
    health_changed: Signal = field(default_factory=Signal)
    timer: asyncio.TimerHandle | None = None

    def end(self, exit_code: int) -> None:
        if self.timer is not None:
            self.timer.cancel()
        if self.exit_code is None:
            self.running = False
            self.exit_code = exit_code
            self.ended.set()


class SimulatedRuntime:
    """Implements `base.Runtime`. `behaviour` is asked once per task, when it is prepared."""

    name = "simulated"

    def __init__(
        self,
        hostname: str,
        *,
        cpus: int = 4,
        memory_bytes: int = 8 << 30,
        start_seconds: float = 0.01,
        behaviour: Callable[[pb.Task], Behaviour] | None = None,
    ) -> None:
        self.watched_paths: Sequence[str] = ()
        self.hostname = hostname
        self.cpus = cpus
        self.memory_bytes = memory_bytes
        self.start_seconds = start_seconds
        self.behaviour = behaviour or (lambda _task: Behaviour())
        self.loop: asyncio.AbstractEventLoop | None = None
        """The loop of the tasks' timers, if they outlive that of the agent."""
        self.cpus_used = 0.0
        """By each task that runs."""
        self.starts: list[str] = []
        """Ids of the tasks in the order of their starts; one that is adopted is not started again."""
        self._tasks: dict[str, _SimulatedTask] = {}
        self._last_pid = 1000

    async def ping(self) -> None:
        pass

    async def describe(self) -> pb.NodeDescription:
        return pb.NodeDescription(
            hostname=self.hostname,
            platform=pb.Platform(architecture="x86_64", os="linux"),
            resources=pb.Resources(nano_cpus=self.cpus * 10**9, memory_bytes=self.memory_bytes),
            engine=pb.EngineDescription(engine_version=__version__, runtime=self.name),
        )

    def controller(
        self, task: pb.Task, resources: TaskResources, progress: Callable[[str], None]
    ) -> SimulatedController:
        return SimulatedController(self, task)

    async def leftovers(self) -> Sequence[str]:
        return list(self._tasks)

    async def remove_leftover(self, task_id: str) -> None:
        self.forget(task_id)

    async def disk_usage(self) -> Sequence[pb.DiskUsageKind]:
        running = len(self.running_task_ids())
        return [pb.DiskUsageKind(type="Containers", total=len(self._tasks), active=running)]

    async def measure_memory(self) -> MemorySample:
        used = {task_id: task.behaviour.memory_bytes for task_id, task in self._tasks.items() if task.running}
        return MemorySample(self.memory_bytes, max(0, self.memory_bytes - sum(used.values())), used)

    async def disk_space(self) -> pb.Disk | None:
        return None

    def watch_paths(self, paths: Sequence[str]) -> None:
        self.watched_paths = paths

    async def image_call(
        self, call: pb.ImageCall, inputs: AsyncIterator[pb.ExecInput]
    ) -> AsyncGenerator[pb.ImageAnswer]:
        """Supports only `inspect`, and has every image."""
        assert call.HasField("inspect"), call
        yield pb.ImageAnswer(facts=pb.ImageFacts(exists=True), is_done=True)

    async def prune(self, options: pb.PruneOptions) -> pb.NodePruned:
        return pb.NodePruned()

    async def close(self) -> None:
        return

    def running_task_ids(self) -> list[str]:
        return [task_id for task_id, task in self._tasks.items() if task.running]

    def end_task(self, task_id: str, exit_code: int = _KILLED_EXIT_CODE) -> None:
        """As if the program had exited, or had been killed from outside."""
        self._tasks[task_id].end(exit_code)

    def set_health(self, task_id: str, error: str) -> None:
        """Makes the task's health check fail with this error, or pass if it is empty."""
        task = self._tasks[task_id]
        task.health_error = error
        changed, task.health_changed = task.health_changed, Signal()
        changed.set()

    def lose_power(self) -> None:
        """Every task is gone without a trace, as after a reboot of the host."""
        for task_id in list(self._tasks):
            self.forget(task_id)

    def task(self, task_id: str) -> _SimulatedTask | None:
        return self._tasks.get(task_id)

    def create(self, task: pb.Task, behaviour: Behaviour) -> _SimulatedTask:
        if task.id not in self._tasks:
            self._last_pid += 1
            self._tasks[task.id] = _SimulatedTask(self._last_pid, behaviour)
        return self._tasks[task.id]

    def start_task(self, task_id: str) -> None:
        task = self._tasks[task_id]
        task.running = True
        self.starts.append(task_id)
        self.on_started(task_id)

        def finish() -> None:
            if task.behaviour.exit_code == 0:
                self.on_completed(task_id)
            task.end(task.behaviour.exit_code)

        if task.behaviour.run_seconds is not None:
            loop = self.loop or asyncio.get_running_loop()
            task.timer = loop.call_later(task.behaviour.run_seconds, finish)

    def check_may_start(self, task: pb.Task) -> None:
        """Raises TaskRejected if a subclass refuses a task that it has prepared."""

    def on_started(self, task_id: str) -> None:
        """Tells a subclass that a task has begun to run."""

    def on_stopping(self, task_id: str) -> None:
        """Tells a subclass that a running task gets its stop signal."""

    def on_completed(self, task_id: str) -> None:
        """Tells a subclass that a task ends by itself, with success."""

    def forget(self, task_id: str) -> None:
        task = self._tasks.pop(task_id, None)
        if task is not None:
            task.end(_KILLED_EXIT_CODE)

    def address_of(self, task_id: str) -> str:
        digest = hashlib.sha256(f"{self.hostname}/{task_id}".encode()).digest()
        return f"10.{digest[0]}.{digest[1]}.{digest[2]}"


class SimulatedController:
    """Implements `base.TaskController`."""

    def __init__(self, runtime: SimulatedRuntime, task: pb.Task) -> None:
        self._runtime = runtime
        self._spec = task
        self.start_permit = TaskResources().start_permit

    async def prepare(self) -> None:
        if self._runtime.task(self._spec.id) is not None:
            return
        behaviour = self._runtime.behaviour(self._spec)
        if behaviour.prepare_seconds:
            await asyncio.sleep(behaviour.prepare_seconds)
        if behaviour.reject:
            raise TaskRejected(behaviour.reject)
        self._runtime.create(self._spec, behaviour)

    async def start(self) -> None:
        task = self._runtime.task(self._spec.id)
        if task is not None and task.running:
            return
        self._runtime.check_may_start(self._spec)
        task = self._existing()
        if task.exit_code is None:
            seconds = task.behaviour.start_seconds
            async with self.start_permit():
                await asyncio.sleep(self._runtime.start_seconds if seconds is None else seconds)
            task = self._existing()
        if task.behaviour.fail_start:
            raise TaskFailed(task.behaviour.fail_start)
        if task.running or task.exit_code is not None:
            return
        self._runtime.start_task(self._spec.id)

    async def wait(self) -> None:
        task = self._existing()
        await task.ended.wait()
        if task.exit_code:
            raise TaskFailed(exit_message(task.exit_code), task.exit_code)

    async def confirm_health(self, listens: asyncio.Event) -> None:
        return

    async def until_unhealthy(self) -> str:
        task = self._existing()
        while not task.health_error:
            await task.health_changed.wait()
        return task.health_error

    async def until_recovered(self) -> None:
        task = self._existing()
        while task.health_error:
            await task.health_changed.wait()

    async def shutdown(self) -> None:
        task = self._runtime.task(self._spec.id)
        if task is None or task.exit_code is not None:
            return
        if not task.running:
            task.end(0)
            return
        self._runtime.on_stopping(self._spec.id)
        grace_seconds = grace_period_ns(self._spec) / 1e9
        if task.behaviour.stop_seconds:
            await asyncio.sleep(min(task.behaviour.stop_seconds, grace_seconds))
        task.end(0 if task.behaviour.stop_seconds <= grace_seconds else _KILLED_EXIT_CODE)

    async def terminate(self) -> None:
        task = self._runtime.task(self._spec.id)
        if task is not None:
            task.end(_KILLED_EXIT_CODE)

    async def reset(self) -> None:
        behaviour = self._existing().behaviour
        self._runtime.forget(self._spec.id)
        self._runtime.create(self._spec, behaviour)

    async def release(self) -> None:
        return

    async def remove(self) -> None:
        self._runtime.forget(self._spec.id)

    async def is_alive(self) -> bool:
        await self._runtime.ping()
        task = self._runtime.task(self._spec.id)
        return task is None or task.exit_code is None

    async def disk_fault(self) -> str:
        return ""

    def wait_reason(self) -> str:
        return ""

    def container_status(self) -> pb.ContainerStatus | None:
        task = self._runtime.task(self._spec.id)
        if task is None:
            return None
        return pb.ContainerStatus(
            container_id=self._spec.id,
            pid=task.pid if task.running else 0,
            exit_code=task.exit_code or 0,
        )

    def endpoint_addresses(self) -> Sequence[pb.EndpointAddress]:
        address = self._runtime.address_of(self._spec.id)
        return [
            pb.EndpointAddress(
                protocol=port.protocol, target_port=port.target_port, address=address, port=port.target_port
            )
            for port in self._spec.endpoint.ports
        ]

    def network_namespace(self) -> Path | None:
        return None

    def port_status(self) -> pb.PortStatus | None:
        host_ports = [p for p in self._spec.endpoint.ports if p.publish_mode == pb.PUBLISH_MODE_HOST]
        return pb.PortStatus(ports=host_ports) if host_ports else None

    async def logs(self, options: pb.LogOptions) -> AsyncIterator[LogRecord]:
        task = self._runtime.task(self._spec.id)
        if task is None or not (options.stdout or not options.stderr):
            return
        lines = task.behaviour.log_lines
        for line in lines if options.tail < 0 else lines[len(lines) - min(options.tail, len(lines)) :]:
            yield LogRecord(_EPOCH, pb.LOG_STREAM_STDOUT, line.encode())
        if options.follow:
            await task.ended.wait()

    async def execute(self, spec: pb.ExecSpec) -> Execution:
        """Echoes the command instead of running it. Without a command, follows the task's log."""
        task = self._existing()
        if not task.running:
            raise TaskFailed(f"Container {self._spec.id} is not running")

        async def echo() -> AsyncIterator[LogRecord]:
            yield LogRecord(_EPOCH, pb.LOG_STREAM_STDOUT, " ".join(spec.command).encode())

        return Attachment(
            echo() if spec.command else self.logs(FOLLOW_NEW_LINES), lambda: task.exit_code or 0
        )

    async def connect(self, spec: pb.ExecSpec) -> Execution:
        task = self._existing()
        return Attachment(
            self.logs(pb.LogOptions(stdout=True, follow=True, tail=-1)), lambda: task.exit_code or 0
        )

    async def execute_detached(self, spec: pb.ExecSpec) -> None:
        await self.execute(spec)

    async def usage(self) -> Usage | None:
        task = self._runtime.task(self._spec.id)
        if task is None or not task.running:
            return None
        now = asyncio.get_running_loop().time()
        if task.measured_at:
            task.cpu_seconds += self._runtime.cpus_used * (now - task.measured_at)
        task.measured_at = now
        return Usage(task.cpu_seconds, 1 << 20, 1 << 30, 1)

    def _existing(self) -> _SimulatedTask:
        task = self._runtime.task(self._spec.id)
        if task is None:
            raise TaskFailed("No such container: " + self._spec.id)
        return task


class NoProxy:
    """Publishes nothing; tasks are reported where their runtime says they are."""

    async def apply(self, table: EndpointTable) -> None:
        return

    async def expose(
        self, task: pb.Task, addresses: Sequence[pb.EndpointAddress]
    ) -> Sequence[pb.EndpointAddress]:
        return addresses

    async def wait_for_requests(
        self, task: pb.Task, namespace: Path | None, addresses: Sequence[pb.EndpointAddress]
    ) -> None:
        return

    async def withdraw(self, task_id: str) -> None:
        return

    def errors(self) -> Sequence[str]:
        return []

    async def diagnose(self, examination: pb.NetworkExamination) -> pb.NetworkReport:
        return pb.NetworkReport()

    async def close(self) -> None:
        return


class MemoryJournal:
    """A node's tasks, remembered by this process."""

    def __init__(self) -> None:
        self._tasks: dict[str, pb.Task] = {}

    def load(self) -> list[pb.Task]:
        return list(self._tasks.values())

    def put(self, task: pb.Task) -> None:
        self._tasks[task.id] = task

    def remove(self, task_id: str) -> None:
        self._tasks.pop(task_id, None)
