"""An engine that records when each container ran, and with what."""

from __future__ import annotations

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

    def on_stopping(self, task_id: str) -> None:
        super().on_stopping(task_id)
        self.containers[task_id].was_stopped = True

    def _behaviour_of(self, task: pb.Task) -> Behaviour:
        repository = task.spec.container_spec.image.partition(":")[0]
        if repository == "reject":
            return Behaviour(reject="no such image")
        if repository == "badstart" or self.has_outage:
            return Behaviour(start_seconds=1.0, fail_start="unhealthy container")
        if repository == "crash":
            return Behaviour(start_seconds=1.0, run_seconds=3.0, exit_code=1)
        is_work = task.one_off or task.HasField("job_iteration")
        return Behaviour(start_seconds=2.0, run_seconds=2.0 if is_work else None, stop_seconds=1.5)
