"""A simulated cluster for scenario tests, with helpers for faults and the final checks.

After each test all faults are healed, and neither `invariants` nor `final_checks` may report anything.
"""

import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from swarmlet.api import pb, taskstate
from tests.sim.harness.checks.final_checks import broken_promises, differences
from tests.sim.harness.runs.cluster_runs import exceptions_are_violations
from tests.sim.harness.world.cluster_world import ClusterWorld, run_in
from tests.sim.harness.world.users import Promises, User, Watching

TIMEOUT_SECONDS = 60.0


class Scenario:
    def __init__(self, world: ClusterWorld) -> None:
        self.world = world
        self.promises = Promises()
        self._people = world.process("people")
        self._user = User(world, self._people, self.promises, random.Random("user"))
        self._watching = [Watching(world, self._people, random.Random("watching"))]

    async def begin(self) -> None:
        await self.world.form()
        for watching in self._watching:
            self._people.spawn(watching.run, "watching")

    # ---- what people do

    async def create(self, spec: pb.ServiceSpec) -> str:
        """Returns the id of the service once all its tasks run."""
        service_id: str = await run_in(self._people, lambda: self._user.create(spec))
        await self.until(lambda: len(self.running(service_id)) == spec.mode.replicated.replicas)
        return service_id

    async def begin_service(self, spec: pb.ServiceSpec, **options: bool) -> str:
        """Creates a service or job, and returns its id without waiting for tasks. See `User.create`."""
        service_id: str = await run_in(self._people, lambda: self._user.create(spec, **options))
        return service_id

    async def update(self, service_id: str, **changes: Any) -> None:
        """See `User.update`; repeated until it is done."""
        await self._insist(lambda: self._user.update(service_id, **changes))

    async def remove(self, service_id: str) -> None:
        await self._insist(lambda: self._user.remove(service_id))

    async def set_node(self, name: str, **changes: Any) -> None:
        await self._insist(lambda: self._user.set_node(name, **changes))

    async def write(self, method: str, request: Any) -> None:
        await self._insist(lambda: self._user.write(method, request))

    async def _insist(self, act: Callable[[], Awaitable[None]]) -> None:
        await run_in(self._people, lambda: self._user.insist(act))

    # ---- what is to be seen

    def service(self, service_id: str) -> pb.Service:
        service = self.world.invariants.truth.view.services.get(service_id)
        assert service is not None
        return service

    def tasks(self, service_id: str) -> list[pb.Task]:
        return self.world.invariants.truth.view.tasks.find("service", service_id)

    def running(self, service_id: str) -> list[pb.Task]:
        """Returns the service's tasks whose stored state and desired state are running."""
        return [task for task in self.tasks(service_id) if taskstate.is_running(task)]

    def completed(self, job_id: str) -> int:
        """How often a task of the job has completed."""
        return sum(taskstate.has_completed(task) for task in self.tasks(job_id))

    def tasks_on(self, name: str) -> list[pb.Task]:
        """Returns a host's tasks whose stored state and desired state are running."""
        tasks = self.world.invariants.truth.view.tasks.find("node", name)
        return [task for task in tasks if taskstate.is_running(task)]

    def in_engine(self, name: str) -> list[str]:
        """Returns the ids of the tasks that a host's engine really runs."""
        return self.world.hosts[name].engine.running_task_ids()

    def leader(self) -> str:
        leader = self.world.leader()
        assert leader is not None
        return leader.address

    def followers(self) -> list[str]:
        return [name for name in self.world.manager_names if name != self.leader()]

    async def until(self, what: Callable[[], bool], seconds: float = TIMEOUT_SECONDS) -> None:
        assert await self.world.until(what, seconds), f"it did not come to that in {seconds:.0f} s"

    async def until_updated(self, service_id: str, seconds: float = TIMEOUT_SECONDS) -> None:
        await self.until(
            lambda: self.service(service_id).update_status.state == pb.UPDATE_STATE_COMPLETED, seconds
        )

    async def end(self) -> None:
        left = await self.differences_at_rest()
        assert [*self.world.invariants.violations, *left] == []

    async def differences_at_rest(self) -> list[str]:
        """Heals everything, and returns what is still not as it should be after a while."""
        world = self.world
        world.heal()
        world.is_peaceful = True
        await world.until(
            lambda: not any(differences(world, self._watching)), TIMEOUT_SECONDS, poll_seconds=0.5
        )
        return [*differences(world, self._watching), *broken_promises(world, self.promises)]


@asynccontextmanager
async def cluster(name: str, directory: Path, **options: Any) -> AsyncIterator[Scenario]:
    """A setting for `story`. The test's name is the seed; `options` are those of `ClusterWorld`."""
    world = ClusterWorld(name, **options)
    with exceptions_are_violations(world):
        try:
            stage = Scenario(world)
            await stage.begin()
            yield stage
            await stage.end()
        finally:
            world.close()
