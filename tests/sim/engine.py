"""What runs tasks on a simulated host, and what leads connections to them.

The engine outlives the daemon, as a real one does, so its tasks are on the world's
loop and not on a process's. Images say how a task behaves: "ok", "slow", "stubborn",
"crash", "flaky", "badstart", "reject", "hang" and "work", each with any tag. Tasks of jobs that
would run for ever complete after a while, those of pre_start after the seconds in their argument.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import replace
from typing import Protocol

from swarmlet.api import pb
from swarmlet.network.proxy.backends import DRAIN_SECONDS
from swarmlet.network.table import EndpointTable
from tests.sim.registry import BROKEN
from tests.simulated import Behaviour, NoProxy, SimulatedRuntime, _SimulatedTask

GOOD_IMAGES = ("ok", "slow", "stubborn", "flaky")
BAD_IMAGES = ("crash", "badstart", "reject", "hang")
LONG_JOB = "long:1"
"""The image of a job that runs for ever."""
WORK = "work"
"""An image that completes after a time in which its node can be lost."""
HANG_SECONDS = 3600.0


class EngineObserver(Protocol):
    """Hears what happens in engines, at that moment."""

    def task_started(self, host: str, task_id: str) -> None: ...

    def task_stopping(self, host: str, task_id: str) -> None: ...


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

    def create(self, task: pb.Task, behaviour: Behaviour) -> _SimulatedTask:
        if self.task(task.id) is None:
            self.known[task.id] = task
        return super().create(task, behaviour)

    def task_ids(self) -> list[str]:
        """Everything that this engine has something of, running or not."""
        return list(self._tasks)

    def on_started(self, task_id: str) -> None:
        self._observer.task_started(self.host, task_id)

    def on_stopping(self, task_id: str) -> None:
        self._observer.task_stopping(self.host, task_id)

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


class RecordingProxy(NoProxy):
    """`ServiceProxy` that knows to which tasks connections go, and where some are still held."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.active: frozenset[str] = frozenset()
        """The tasks that new connections go to."""
        self._held_until: dict[str, float] = {}

    def leads_to(self, task_id: str, at: float) -> bool:
        return task_id in self.active or self._held_until.get(task_id, 0.0) > at

    async def apply(self, table: EndpointTable) -> None:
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
