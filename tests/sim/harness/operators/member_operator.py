"""An operator who runs a clustered program with the real commands: as one service, or as one for each member.

`budget_invariants` judges every stop. `fewest` counts in the engines how many members really ran.
"""

import asyncio
import random
import shlex
import sys
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import yaml

from swarmlet.api import pb, taskstate
from swarmlet.monitoring.problems.detection import Problem
from swarmlet.monitoring.view_model import NO_STANDING, ViewModel
from tests.sim.harness.checks.budget_invariants import BudgetChecker
from tests.sim.harness.checks.release_invariants import ReleaseChecker
from tests.sim.harness.operators.operator_base import Operator
from tests.sim.harness.operators.ssh_steps import hosts_without_ssh
from tests.sim.harness.operators.terminal import Result
from tests.sim.harness.runs.cluster_runs import exceptions_are_violations
from tests.sim.harness.world.cluster_hosts import EPOCH
from tests.sim.harness.world.cluster_world import ClusterWorld
from tests.sim.harness.world.volumes import VolumeEngine
from tests.simulated import Behaviour

STACK = "m"
SHARE = "/mnt/nas"
"""Where all hosts have mounted a file server."""
LATE_CRASH_SECONDS = 25.0
CRASH_SECONDS = {"early": 4.0, "looping": 8.0, "late": LATE_CRASH_SECONDS}
"""The images that crash, with the time for which they run."""
HARMLESS_CHANGES = (
    "--replicas 4",
    "--replicas 2",
    "--label-add note=x",
    "--max-unavailable 2",
    "--autoscale min=4,max=5,cpu=70",
    "--constraint-add node.hostname!=gone",
)
"""Flags of `service update` that replace no task."""
_AT_REST = (pb.UPDATE_STATE_NONE, pb.UPDATE_STATE_COMPLETED, pb.UPDATE_STATE_ROLLBACK_COMPLETED)


class MemberEngine(VolumeEngine):
    """Also knows the images of `CRASH_SECONDS`, and "slowstop". "ok" takes 1 s to start."""

    async def describe(self) -> pb.NodeDescription:
        description = await super().describe()
        description.volumes.shared_mounts.append(SHARE)
        return description

    def _behaviour_of_image(self, task: pb.Task) -> Behaviour:
        match task.spec.container_spec.image.partition(":")[0]:
            case kind if kind in CRASH_SECONDS:
                return Behaviour(start_seconds=1.0, run_seconds=CRASH_SECONDS[kind], exit_code=1)
            case "slowstop":
                return Behaviour(stop_seconds=3600.0)
            case "ok":
                return Behaviour(start_seconds=1.0, stop_seconds=0.2)
        return super()._behaviour_of_image(task)


def member_file(
    *,
    replicas: tuple[int, ...] = (3,),
    image: str = "ok:1",
    limit: int | None = 1,
    has_volumes: bool = True,
    hostname: str = "",
    per_node: int = 1,
    extension: Mapping[str, Any] | None = None,
    **rollout: Any,
) -> dict[str, Any]:
    """A Compose file with a service for each of `replicas`: "db", or the group "db1", "db2" and so on."""
    names = ["db"] if len(replicas) == 1 else [f"db{number}" for number in range(1, len(replicas) + 1)]
    budget = {"max_unavailable": limit, **({"max_unavailable_group": "db"} if len(names) > 1 else {})}
    rollout = {"monitor": "10s", **rollout}
    services = {
        name: {
            "image": image,
            "hostname": hostname,
            "secrets": ["key"],
            "volumes": [f"{name}:/data"] if has_volumes else [],
            "deploy": {
                "replicas": count,
                "placement": {"max_replicas_per_node": per_node},
                "restart_policy": {"delay": "2s"},
                "update_config": dict(rollout),
            },
            "x-swarmlet": {
                "pin_volumes": has_volumes,
                **({} if limit is None else budget),
                **(extension or {}),
            },
        }
        for name, count in zip(names, replicas, strict=True)
    }
    volumes = {name: {"name": name + "-{{.Task.Slot}}"} for name in names}
    return {"services": services, "volumes": volumes, "secrets": {"key": {"external": True}}}


class MemberOperator(Operator):
    def __init__(self, world: ClusterWorld, directory: Path, rng: random.Random) -> None:
        super().__init__(world, directory, rng)
        self.checker = BudgetChecker(self._view, world.invariants.violation)
        self.settings: dict[str, Any] = {}
        """Those of `member_file` that were deployed last."""
        self.case: dict[str, Any] = {}
        self.fewest = 0
        """The lowest number of running members since `count_from_now`."""
        self.most_of_one = 0
        """The highest number of tasks that one member has had running at once."""
        self._secrets = 0
        self._contexts = ExitStack()
        self._contexts.enter_context(hosts_without_ssh(world, set()))
        self._contexts.enter_context(world.invariants.truth.watching(self.checker.hear))
        releases = ReleaseChecker({"late": LATE_CRASH_SECONDS}, self._view, world.invariants.violation)
        self._contexts.enter_context(world.invariants.truth.watching(releases.hear))
        self._counting = world.loop.call_soon(self._count)

    def close(self) -> None:
        self._counting.cancel()
        self._contexts.close()
        self.world.close()

    # ---- acts

    async def start(self, **settings: Any) -> None:
        await self.run("secret create key FILE")
        await self.deploy(**settings)
        await self.until_at_rest()
        self.count_from_now()

    async def run(self, line: str) -> Result:
        """Runs a command line, in which FILE stands for a file with new content."""
        self._secrets += 1
        (file := self._directory / "key").write_text(f"key {self._secrets}")
        return await self._run(*shlex.split(line.replace("FILE", str(file))))

    async def deploy(self, *flags: str, **changes: Any) -> Result:
        self.settings |= changes
        (file := self._directory / "compose.yaml").write_text(yaml.safe_dump(member_file(**self.settings)))
        words = ("stack", "deploy", "--resolve-image", "never", *(flags or ["--detach=false"]))
        return await self._run(*words, "-c", str(file), STACK)

    def crash_member(self, number: int) -> None:
        if tasks := self.running():
            task = tasks[number % len(tasks)]
            if (running := self.world.hosts[task.node_id].engine.task(task.id)) is not None:
                running.end(1)

    async def recover(self) -> None:
        """Ends all faults and drains."""
        await self._end_faults()
        await self._activate_nodes()

    # ---- what is to be seen

    def services(self) -> list[pb.Service]:
        return sorted(self._view.services, key=lambda service: service.spec.name)

    def running(self) -> list[pb.Task]:
        return sorted(filter(taskstate.is_running, self._view.tasks), key=lambda task: task.name)

    def images(self) -> Counter[str]:
        return Counter(task.spec.container_spec.image for task in self.running())

    def waits(self) -> list[str]:
        return [service.budget_wait.reason for service in self.services() if service.HasField("budget_wait")]

    def view_model(self) -> ViewModel:
        """What `status` and the dashboard show now."""
        model, view = ViewModel({**NO_STANDING, "leader": "m0"}), self._view
        tables = {"node": view.nodes, "service": view.services, "task": view.tasks}
        model.apply(
            pb.WatchEvent(object={kind: stored}) for kind, table in tables.items() for stored in table
        )
        now = EPOCH.timestamp() + self.world.time()
        list(model.evaluate(now))
        model.changes(now)
        return model

    def problems(self) -> list[Problem]:
        return [problem for problem in self.view_model().problems if problem.kind == "service"]

    def is_at_rest(self) -> bool:
        """Whether all replicas run with their service's spec, and nothing waits."""
        wanted = [task for task in self._view.tasks if taskstate.is_desired(task)]
        specs = {service.id: service.spec for service in self.services()}
        return (
            len(wanted) == len(self.running()) == sum(s.mode.replicated.replicas for s in specs.values())
            and all(t.spec.container_spec == specs[t.service_id].task_template.container_spec for t in wanted)
            and all(service.update_status.state in _AT_REST for service in self.services())
            and not self.waits()
        )

    async def until_at_rest(self, seconds: float = 300.0) -> None:
        if not await self.world.until(self.is_at_rest, seconds, poll_seconds=0.5):
            self.world.invariants.violation(f"the members do not come to rest ({self.waits()})")

    def count_from_now(self) -> None:
        self.fewest, self.most_of_one = len(self._members()), 0

    def _count(self) -> None:
        members = self._members()
        self.fewest = min(self.fewest, len(members))
        self.most_of_one = max([self.most_of_one, *members.values()])
        self._counting = self.world.loop.call_later(0.1, self._count)

    def _members(self) -> Counter[str]:
        engines = [host.engine for host in self.world.hosts.values()]
        return Counter(
            engine.known[task_id].name for engine in engines for task_id in engine.running_task_ids()
        )


@asynccontextmanager
async def operating(directory: Path, seed: int = 0, **options: Any) -> AsyncIterator[MemberOperator]:
    """Forms a swarm and yields its operator. `options` are those of `ClusterWorld`."""
    options = {"managers": 1, "workers": 3, "heartbeat_seconds": 0.5, "election_seconds": 1.5, **options}
    world = ClusterWorld(seed, new_engine=MemberEngine, **options)
    with exceptions_are_violations(world):
        operator = MemberOperator(world, directory, random.Random(seed))
        try:
            await world.form()
            await asyncio.sleep(1.0)
            yield operator
        finally:
            operator.close()


@asynccontextmanager
async def on_workers(
    name: str, directory: Path, world: dict[str, Any] | None = None, **case: Any
) -> AsyncIterator[MemberOperator]:
    """A setting for `story`: workers run all tasks, by default three. The operator has the story's case."""
    async with operating(directory, **world or {}) as operator:
        operator.case = case
        await operator.run("node update --availability pause m0")
        try:
            yield operator
        finally:
            sys.stdout.write("\n".join(operator.story))
        assert operator.world.invariants.violations == [], operator.world.invariants.violations
