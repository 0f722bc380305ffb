"""An engine that records when each container ran, and with what."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from swarmlet.api import pb
from swarmlet.network.virtual_services import Address
from swarmlet.runtime.base import TaskResources
from tests.sim.harness.world.lookups import addresses_of
from tests.sim.harness.world.volumes import VolumeEngine
from tests.simulated import Behaviour, SimulatedController
from tests.simulated_sockets import SimulatedSockets

_ENDINGS = {"crash": (3.0, 1), "exit0": (1.0, 0), "oom": (3.0, 137), "late": (20.0, 1)}
"""After how many seconds the programs of these repositories end, and with which code."""


def sockets_of(task: pb.Task) -> SimulatedSockets | None:
    """Returns the sockets of a program that is told to listen. Those of others cannot be observed."""
    container = task.spec.container_spec
    if "LISTEN=80" not in container.env:
        return None
    sockets = SimulatedSockets()
    if not container.image.startswith("exit0"):
        (sockets.loopback_ports if container.image.startswith("deaf") else sockets.ports).update([80, 8000])
    return sockets


@dataclass(eq=False)
class Container:
    task: pb.Task
    secret: str
    started_at: float
    ended_at: float = math.inf
    exit_code: int | None = None
    was_stopped: bool = False
    """Whether it has got a stop signal."""

    @property
    def image(self) -> str:
        return self.task.spec.container_spec.image.partition("@")[0]

    @property
    def node(self) -> str:
        return self.task.node_id

    @property
    def slot(self) -> int | str:
        return self.task.slot or self.node

    @cached_property
    def addresses(self) -> set[Address]:
        return set(addresses_of(self.task).values())

    @property
    def has_completed(self) -> bool:
        return self.exit_code == 0 and not self.was_stopped

    def runs_at(self, time: float) -> bool:
        return self.started_at <= time < self.ended_at

    def __repr__(self) -> str:
        return " ".join(
            filter(None, [f"{self.task.service_name}.{self.slot}", self.image, self.secret, "on", self.node])
        )


class RecordingEngine(VolumeEngine):
    """Runs the images of `settings`, and has overlay networks."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.containers: dict[str, Container] = {}
        """All that have ever started here, by the id of their task."""
        self.has_outage = False
        """Whether new containers fail to start for a cause outside of the swarm, such as a database."""
        self._resources: dict[str, TaskResources] = {}

    async def describe(self) -> pb.NodeDescription:
        description = await super().describe()
        description.engine.runtime = "docker"
        return description

    def controller(
        self, task: pb.Task, resources: TaskResources, progress: Callable[[str], None]
    ) -> SimulatedController:
        self._resources[task.id] = resources
        return super().controller(task, resources, progress)

    def on_started(self, task_id: str) -> None:
        super().on_started(task_id)
        secrets = self._resources[task_id].secrets.values()
        data = "".join(secret.spec.data.decode() for secret in secrets)
        container = self.containers[task_id] = Container(self.known[task_id], data, self.loop.time())
        process = self._tasks[task_id]
        end = process.end

        def record_end(exit_code: int) -> None:
            if container.exit_code is None:
                container.ended_at, container.exit_code = self.loop.time(), exit_code
            end(exit_code)

        process.end = record_end
        if container.image.startswith("sick"):
            self.loop.call_later(1.0, lambda: self.task(task_id) and self.set_health(task_id, "no answer"))

    def on_stopping(self, task_id: str) -> None:
        super().on_stopping(task_id)
        self.containers[task_id].was_stopped = True

    def _behaviour_of(self, task: pb.Task) -> Behaviour:
        repository = task.spec.container_spec.image.partition(":")[0]
        if repository == "reject":
            return Behaviour(reject="no such image")
        if repository == "badstart" or self.has_outage:
            return Behaviour(start_seconds=1.0, fail_start="unhealthy container")
        is_work = task.one_off or task.HasField("job_iteration") or "WORK=1" in task.spec.container_spec.env
        if repository == "crash" or (repository in _ENDINGS and not is_work):
            seconds, exit_code = _ENDINGS[repository]
            return Behaviour(start_seconds=1.0, run_seconds=seconds, exit_code=exit_code)
        return Behaviour(start_seconds=2.0, run_seconds=2.0 if is_work else None, stop_seconds=1.5)
