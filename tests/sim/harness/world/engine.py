"""The container engine and the load balancer of a simulated host.

The engine outlives the daemon, as a real one does, so its tasks are on the world's
loop and not on a process's. Images say how a task behaves: "ok", "slow", "stubborn",
"crash", "flaky", "badstart", "reject", "hang" and "work", each with any tag. Tasks of jobs that
would run for ever complete after a while, those of pre_start after the seconds in their argument.

An engine can be half alive, as Docker's can: see `EngineState`, `Engine.disk_fault` and `Engine.stale`.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from enum import Enum, auto
from typing import Any, Protocol, cast

from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.api.tasktemplates import container_name
from swarmlet.network.desired_state import Reader
from swarmlet.network.proxy.backends import DRAIN_SECONDS
from swarmlet.network.table import EndpointTable
from swarmlet.rules.data.volumes import written_names
from swarmlet.rules.nodes.disks import FULL
from swarmlet.runtime.base import TaskFailed, TaskInterrupted, TaskRejected, TaskResources
from swarmlet.runtime.docker.config import TASK_NAME_LABEL
from swarmlet.runtime.docker.volumes.checks import other_writer
from tests.sim.harness.world.registry import BROKEN
from tests.simulated import Behaviour, NoProxy, Signal, SimulatedController, SimulatedRuntime, _SimulatedTask

GOOD_IMAGES = ("ok", "slow", "stubborn", "flaky")
BAD_IMAGES = ("crash", "badstart", "reject", "hang")
LONG_JOB = "long:1"
"""The image of a job that runs for ever."""
WORK = "work"
"""An image that completes after a time in which its node can be lost."""
HANG_SECONDS = 3600.0
EVENTS_SECONDS = 5.0
"""From an engine's first answer after a restart until the daemon gets its events again: the longest."""
DISK_CHECK_SECONDS = 10.0
DISK_RECHECK_SECONDS = 1.0
_STOPPED_EXIT_CODE = 143


class EngineState(Enum):
    UP = auto()
    SILENT = auto()
    """Accepts connections, and answers them when it is up again. Its containers run."""
    KILLED = auto()
    """Refuses connections. Its containers run."""
    STARTING = auto()
    """Like SILENT, but it has stopped the containers that it found."""


class EngineObserver(Protocol):
    """Hears what happens in engines, at that moment."""

    def task_started(self, host: str, task_id: str) -> None: ...

    def task_stopping(self, host: str, task_id: str) -> None: ...

    def task_reset(self, host: str, task_id: str) -> None:
        """The ended task has got a new container, for a restart in place."""


class Engine(SimulatedRuntime):
    """The engine of one host. Made on the world's loop."""

    def __init__(self, host: str, *, is_peaceful: Callable[[], bool], observer: EngineObserver) -> None:
        super().__init__(host, behaviour=self._behaviour_of)
        self.host = host
        self.loop: asyncio.AbstractEventLoop = asyncio.get_running_loop()
        self._is_peaceful = is_peaceful
        self._observer = observer
        self.known: dict[str, pb.Task] = {}
        """Every task that was ever made here."""
        self.changed: Callable[[], None] = lambda: None
        """Tells the daemon that the description has changed."""
        self.state = EngineState.UP
        self.has_events = True
        self.disk_fault = ""
        self.known_disk_fault = ""
        """What the daemon's last check has found."""
        self.stale: set[str] = set()
        """Tasks that have ended, and that the list of containers shows as running."""
        self._state_changed = Signal()

    # ---- faults

    def fall_silent(self) -> None:
        if self.state is EngineState.UP:
            self._enter(EngineState.SILENT)

    def kill(self) -> None:
        self.has_events = False
        self._enter(EngineState.KILLED)
        self.changed()

    def begin_start(self) -> None:
        if self.state is EngineState.KILLED:
            for task_id in self.running_task_ids():
                self.end_task(task_id, _STOPPED_EXIT_CODE)
            self.stale.clear()
            self._enter(EngineState.STARTING)

    def recover(self) -> None:
        """Answers again; a killed engine starts first."""
        self.begin_start()
        self._enter(EngineState.UP)
        if not self.has_events:
            self.loop.call_later(EVENTS_SECONDS, self._resume_events)

    def break_disk(self, fault: str) -> None:
        """On a full disk the tasks with volumes exit, and the engine cannot save that."""
        self.disk_fault = fault
        for task_id in self.running_task_ids() if fault == FULL else ():
            if written_names(self.known[task_id]):
                self.end_unlisted(task_id)
        self.loop.call_later(DISK_CHECK_SECONDS, self.check_disk)

    def repair_disk(self) -> None:
        self.disk_fault = ""
        self.loop.call_later(DISK_RECHECK_SECONDS, self.check_disk)

    def end_unlisted(self, task_id: str) -> None:
        """The task fails, and stays in the list of running containers."""
        self.stale.add(task_id)
        self.end_task(task_id, 1)

    def lose_power(self) -> None:
        super().lose_power()
        self.stale.clear()

    def _resume_events(self) -> None:
        if self.state is EngineState.UP and not self.has_events:
            self.has_events = True
            self._enter(EngineState.UP)
            self.changed()

    def _enter(self, state: EngineState) -> None:
        self.state = state
        changed, self._state_changed = self._state_changed, Signal()
        changed.set()

    # ---- what the daemon sees

    async def ping(self) -> None:
        while self.state is not EngineState.UP:
            if self.state is EngineState.KILLED:
                raise Unavailable("cannot connect to the engine")
            await self._state_changed.wait()

    async def until_events_arrive(self) -> None:
        while self.state is not EngineState.UP or not self.has_events:
            await self._state_changed.wait()

    def check_disk(self) -> str:
        if self.known_disk_fault != self.disk_fault:
            self.known_disk_fault = self.disk_fault
            self.changed()
        return self.known_disk_fault

    async def describe(self) -> pb.NodeDescription:
        await self.ping()
        description = await super().describe()
        if self.known_disk_fault:
            description.disk.fault = self.known_disk_fault
        return description

    async def leftovers(self) -> Sequence[str]:
        await self.ping()
        return await super().leftovers()

    async def remove_leftover(self, task_id: str) -> None:
        await self.ping()
        await super().remove_leftover(task_id)

    def controller(
        self, task: pb.Task, resources: TaskResources, progress: Callable[[str], None]
    ) -> SimulatedController:
        controller = _Controller(self, task)
        controller.start_permit = resources.start_permit
        return controller

    # ---- tasks

    def create(self, task: pb.Task, behaviour: Behaviour) -> _SimulatedTask:
        if self.task(task.id) is None:
            self.known[task.id] = task
        return super().create(task, behaviour)

    def task_ids(self) -> list[str]:
        """Returns the ids of all tasks that have a container here, running or not."""
        return list(self._tasks)

    def on_started(self, task_id: str) -> None:
        self._observer.task_started(self.host, task_id)

    def on_stopping(self, task_id: str) -> None:
        self._observer.task_stopping(self.host, task_id)

    def on_reset(self, task_id: str) -> None:
        self.stale.discard(task_id)
        self._observer.task_reset(self.host, task_id)

    def _behaviour_of(self, task: pb.Task) -> Behaviour:
        behaviour = self._behaviour_of_image(task)
        if task.one_off and behaviour.run_seconds is None:
            return replace(behaviour, run_seconds=float(task.spec.container_spec.args[0]), exit_code=0)
        is_short_job = task.HasField("job_iteration") and task.spec.container_spec.image != LONG_JOB
        if is_short_job and behaviour.run_seconds is None:
            seconds = random.Random(f"work {task.id}").choice([0.0, 0.3, 3.0])
            return replace(behaviour, run_seconds=seconds, exit_code=0)
        return behaviour

    def _behaviour_of_image(self, task: pb.Task) -> Behaviour:
        image = task.spec.container_spec.image
        kind = "crash" if BROKEN in image else image.partition(":")[0]
        rng = random.Random(task.id)
        match kind:
            case "slow":
                return Behaviour(prepare_seconds=rng.uniform(0, 3), start_seconds=rng.uniform(0, 3))
            case "stubborn":
                return Behaviour(stop_seconds=rng.choice([0.5, 3.0, 30.0]))
            case "work":
                return Behaviour(run_seconds=rng.uniform(5, 15), exit_code=0)
            case "crash":
                return Behaviour(run_seconds=rng.uniform(0, 2), exit_code=1)
            case "badstart":
                return Behaviour(start_seconds=rng.uniform(0, 1), fail_start="cannot start")
            case "reject":
                return Behaviour(reject="no such image")
            case "hang":
                return Behaviour(start_seconds=HANG_SECONDS)
            case "flaky" if not self._is_peaceful():
                return rng.choice(
                    [
                        Behaviour(),
                        Behaviour(run_seconds=rng.uniform(0, 8), exit_code=rng.choice([0, 1])),
                        Behaviour(fail_start="no luck"),
                        Behaviour(reject="no luck"),
                    ]
                )
        return Behaviour(stop_seconds=rng.choice([0.0, 0.1]))


class _Controller(SimulatedController):
    """Needs the engine's answer for every step, and learns of an end from its events."""

    def __init__(self, engine: Engine, task: pb.Task) -> None:
        super().__init__(engine, task)
        self._engine = engine

    async def prepare(self) -> None:
        await self._answered()
        if self._engine.disk_fault and self._engine.task(self._spec.id) is None:
            raise TaskRejected(f"No such image: {self._spec.spec.container_spec.image} (cannot write)")
        await super().prepare()

    async def start(self) -> None:
        await self._answered()
        task = self._engine.task(self._spec.id)
        if task is not None and not task.running and task.exit_code is None:
            listing = cast(Any, _StaleList(self._engine))
            while self._spec.spec.placement.single_writer and await other_writer(listing, self._spec):  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            if self._engine.disk_fault:
                raise TaskFailed("starting container failed: cannot write")
        await super().start()

    async def wait(self) -> None:
        task = self._existing()
        await task.ended.wait()
        await self._engine.until_events_arrive()
        if task.exit_code == _STOPPED_EXIT_CODE:
            raise TaskInterrupted("task: ended when its engine was restarted", task.exit_code)
        await super().wait()

    async def shutdown(self) -> None:
        await self._answered()
        await super().shutdown()

    async def terminate(self) -> None:
        await self._answered()
        await super().terminate()

    async def reset(self) -> None:
        await self._answered()
        await super().reset()
        self._engine.on_reset(self._spec.id)

    async def remove(self) -> None:
        await self._answered()
        await super().remove()

    async def disk_fault(self) -> str:
        return self._engine.check_disk()

    def wait_reason(self) -> str:
        return "" if self._engine.state is EngineState.UP else "waits for the engine"

    async def _answered(self) -> None:
        try:
            await self._engine.ping()
        except Unavailable as error:
            raise TaskInterrupted(str(error)) from None


class _StaleList:
    """Docker's API for the real guard of single writers.

    It lists only the stale containers: otherwise the guard would hide the managers' mistakes from the checks.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    async def call(self, _method: object, **_options: object) -> list[dict[str, Any]]:
        tasks = [
            self._engine.known[task_id]
            for task_id in self._engine.task_ids()
            if task_id in self._engine.stale
        ]
        return [
            {
                "Id": task.id,
                "State": "running",
                "Labels": {TASK_NAME_LABEL: container_name(task)},
                "Mounts": [{"Name": name, "RW": True} for name in written_names(task)],
            }
            for task in tasks
        ]

    async def inspect(self, _container: str) -> dict[str, Any]:
        return {"State": {"Status": "exited"}}


class RecordingProxy(NoProxy):
    """`ServiceProxy` that knows to which tasks connections go, and where some are still held."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.active: frozenset[str] = frozenset()
        """The tasks that new connections go to."""
        self._held_until: dict[str, float] = {}
        self.table = EndpointTable()
        self.reader = Reader()
        self.blocked_port = 0
        """A port that a program on the host has, so that it cannot be published."""

    async def diagnose(self, examination: pb.NetworkExamination) -> pb.NetworkReport:
        report = pb.NetworkReport(asked_ports=bool(self.blocked_port))
        for service in self.table.services if self.blocked_port else ():
            for port in service.ports:
                error = "another program has the port" if port.published_port == self.blocked_port else ""
                report.ports.add(service_id=service.service_id, port=port, answered=not error, error=error)
        return report

    def leads_to(self, task_id: str, at: float) -> bool:
        return task_id in self.active or self._held_until.get(task_id, 0.0) > at

    async def apply(self, table: EndpointTable) -> None:
        self.table = table
        loop = asyncio.get_running_loop()
        active = frozenset(
            endpoint.task_id
            for service in table.services
            for endpoint in service.endpoints
            if endpoint.state == pb.ENDPOINT_STATE_ACTIVE
        )
        for task_id in sorted(self.active - active):
            held_seconds = self._rng.choice([0.0, 0.0, 0.05, DRAIN_SECONDS])
            self._held_until[task_id] = loop.time() + self._rng.uniform(0, held_seconds)
        self.active = active
        while True:
            now = loop.time()
            self._held_until = {i: at for i, at in self._held_until.items() if at > now}
            if not self._held_until:
                return
            await asyncio.sleep(max(self._held_until.values()) - now)
