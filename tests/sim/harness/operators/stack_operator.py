"""The simulated operator's commands for a stack, and what it expects of each."""

import asyncio
import json
import random
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, cast

from swarmlet.api import pb, taskstate
from swarmlet.rules.services.revision import Revision, is_unseen
from tests.sim.harness.checks.deployment_invariants import DeploymentChecker, key_of
from tests.sim.harness.checks.final_checks import differences
from tests.sim.harness.operators.operator_base import SETTLE_SECONDS, WAIT_TIMEOUT, Operator
from tests.sim.harness.operators.shop import (
    FOLLOW_SECONDS,
    FOLLOWED,
    SECRET,
    STACK,
    Builds,
    Release,
    ShopEngine,
    StackFiles,
)
from tests.sim.harness.operators.terminal import Result
from tests.sim.harness.runs.schedule import Step
from tests.sim.harness.world.cluster_world import ClusterWorld

STEADY_TIMEOUT_SECONDS = 8.0
"""How long the operator waits for a steady swarm: one with a crashing image never is."""
_ENDED = (0, pb.UPDATE_STATE_COMPLETED, pb.UPDATE_STATE_ROLLBACK_COMPLETED)
_ROLLING = (pb.UPDATE_STATE_UPDATING, pb.UPDATE_STATE_ROLLBACK_STARTED)


@dataclass(frozen=True)
class _Before:
    """The swarm when a command began."""

    is_steady: bool
    calm_since: float
    followed: int
    served: dict[str, Release]
    """By key, of the services whose tasks all ran one release."""


class StackOperator(Operator):
    def __init__(self, world: ClusterWorld, directory: Path, rng: random.Random) -> None:
        super().__init__(world, directory, rng)
        self._builds = builds = Builds(world.registry)
        self._shop = StackFiles(builds.push("app", "good"), builds.push("db", "good"))
        self._edits = 0
        self._before: _Before
        self._watching = ExitStack()
        self.checker = DeploymentChecker(builds, self._tell)
        self._attach(world)

    def _attach(self, world: ClusterWorld) -> None:
        self._enter(world)
        self._previous: dict[str, tuple[int, Release]] = {}
        """By key: a version of the spec, and the release that served before the command that made it."""
        self._watching.enter_context(self.checker.watching(world))
        for host in world.hosts.values():
            engine = cast(ShopEngine, host.engine)
            engine.builds, engine.observer = self._builds, self

    def close(self) -> None:
        self._watching.close()
        self.world.close()

    def task_started(self, task: pb.Task, release: Release) -> None:
        self.checker.task_started(task, release)

    def task_completed(self, task: pb.Task, release: Release) -> None:
        self.checker.task_completed(task, release)

    async def carry_out(self, step: Step, faults: list[Step]) -> None:
        """Carries out one step, with faults that begin during it."""
        args, world = dict(step.args), self.world
        if not args.pop("at_once", False):
            await world.until(self._is_steady, STEADY_TIMEOUT_SECONDS, poll_seconds=0.25)
        self._before = _Before(self._is_steady(), world.calm_since, self.checker.followed, self._served())
        self._begin_faults(faults)
        await getattr(self, step.act)(**args)
        if self.world is world and self._before.followed == self.checker.followed:
            self._remember_previous()

    async def finish(self) -> None:
        """Whatever has happened, a good release must go out once nothing is broken."""
        world = self.world
        await self._end_faults()
        await self._repair()
        db = {"db": "good"} if self._builds.of(self._shop.db_image).quality == "crashing" else {}
        await self.carry_out(Step(0.0, "deploy", {"app": "good", "canary": 0, "must_work": True, **db}), [])
        if world.invariants.violations:
            return
        if not await world.until(lambda: not any(differences(world, [])), SETTLE_SECONDS, poll_seconds=1.0):
            for difference in differences(world, []):
                world.invariants.violation(f"{SETTLE_SECONDS:.0f} s after all was well: {difference}")

    # ---- steps

    async def deploy(self, *, detach: bool = False, must_work: bool = False, **edits: Any) -> None:
        self._edit(edits)
        path = self._shop.write(self._directory)
        words = ["stack", "deploy", "--prune", "--force", "-c", str(path), STACK]
        preview = await self._run(*words, "--dry-run", "--format", "json") if self._is_calm() else None
        tasks, starts = self.checker.running(), len(self.checker.started)
        releases = self.checker.stack_requested(self._shop)
        result = await self._run(*words, *(["--detach"] if detach else [] if must_work else WAIT_TIMEOUT))
        if must_work and result.status:
            self.world.invariants.violation("a good release was not deployed although nothing was broken")
        self._check_result(result, {} if detach else releases)
        if preview is None or result.status or not self._is_calm():
            return
        if preview.status:
            self.world.invariants.violation("the dry run has refused what was then deployed")
        elif detach and self._has_bad_build():
            return
        elif await self.world.until(self._is_steady, STEADY_TIMEOUT_SECONDS) and self._is_calm():
            self.checker.check_dry_run(json.loads(preview.stdout), tasks, starts)

    async def set_image(self, quality: str) -> None:
        if (service := self.checker.service("web")).id:
            image = self._push("app", quality)
            release = self.checker.image_requested(service, image)
            result = await self._run("service", "update", *WAIT_TIMEOUT, "--image", image, f"{STACK}_web")
            self._check_result(result, {"web": release})

    async def push(self, quality: str) -> None:
        self._push("app", quality, tag=FOLLOWED.partition(":")[2])
        followed = self.checker.followed
        if self._shop.follows:
            await self.world.until(lambda: self.checker.followed > followed, FOLLOW_SECONDS, poll_seconds=0.5)

    async def rotate(self) -> None:
        self._edit({"secret": True})
        self._shop.write(self._directory)
        self.checker.secret_requested(self._shop.secret)
        result = await self._run("secret", "update", *WAIT_TIMEOUT, SECRET, str(self._directory / "password"))
        served = self._before.served.items()
        self._check_result(result, {k: r._replace(secret=self._shop.secret) for k, r in served if r.secret})

    async def promote(self) -> None:
        service = self.checker.service("web")
        if service.update_status.state == pb.UPDATE_STATE_HELD:
            result = await self._run("service", "promote", *WAIT_TIMEOUT, service.spec.name)
            self._check_result(result, {"web": self.checker.release_of(service.spec)})

    async def rollback(self, service: str) -> None:
        current = self.checker.service(service)
        if not current.HasField("previous_spec"):
            return
        version, release = self._previous.get(service, (0, None))
        is_known = version == current.spec_version.index
        result = await self._run("service", "rollback", *WAIT_TIMEOUT, current.spec.name)
        if "is being rolled back already" in result.stderr:
            release = self.checker.release_of(current.spec)
        elif release is None or not is_known:
            release = self.checker.release_of(current.previous_spec)
        elif result.status and self._is_calm() and not self._has_bad_build():
            self.world.invariants.violation(f"{service} cannot go back to what served before ({release})")
        self._check_result(result, {service: release})

    async def scale(self, service: str, replicas: int) -> None:
        result = await self._run("service", "scale", *WAIT_TIMEOUT, f"{STACK}_{service}={replicas}")
        if service in self._before.served:
            self._check_result(result, {service: self._before.served[service]})

    async def drain(self, node: str, *, seconds: float = 0.0) -> None:
        """Drains a node for `seconds`, or until the next drain if that is 0."""
        await self._activate_nodes()
        if len(self.world.hosts) > 1:
            await self._run("node", "update", "--availability", "drain", self._id_of(node))
        if seconds:
            await asyncio.sleep(seconds)
            await self._activate_nodes()

    # ---- parts of steps

    def _edit(self, edits: dict[str, Any]) -> None:
        self._edits += 1
        shop, settings = self._shop, dict(edits)
        if settings.get("follows", shop.follows) != shop.follows:
            settings.setdefault("app", "good")
        if quality := settings.pop("app", ""):
            tag = FOLLOWED.partition(":")[2] if settings.get("follows", shop.follows) else ""
            settings["app_image"] = self._push("app", quality, tag=tag)
        if quality := settings.pop("db", ""):
            settings["db_image"] = self._push("db", quality)
        for name in {"config", "secret"} & settings.keys():
            settings[name] = f"{name}-{self._edits}"
        if "web_replicas" in settings:
            settings["replicas"] = {**shop.replicas, "web": settings.pop("web_replicas")}
        self._shop = replace(shop, **settings)
        self._tell(f"edits: {', '.join(f'{name}={value}' for name, value in settings.items()) or 'none'}")

    def _push(self, repository: str, quality: str, *, tag: str = "") -> str:
        image = self._builds.push(repository, quality, tag=tag)
        self._tell(f"pushes {self._builds.of(image).name} ({quality}) as {image}")
        return image

    def _remember_previous(self) -> None:
        for key, release in self._before.served.items():
            service = self.checker.service(key)
            if service.id and self.checker.release_of(service.spec) != release:
                self._previous[key] = (service.spec_version.index, release)

    async def _repair(self) -> None:
        """Undoes what would keep tasks from running."""
        await self._activate_nodes()

    def _check_result(self, result: Result, releases: dict[str, Release]) -> None:
        """`releases` are what status 0 promises."""
        if self.checker.followed != self._before.followed:
            releases = {key: release for key, release in releases.items() if key != "web"}
        for key, release in () if result.status else releases.items():
            self.checker.check_serves(key, release, "status 0", is_calm=self._is_calm())
        for key, release in self._before.served.items():
            if f"service {STACK}_{key} runs its last good revision" in result.stderr and key in releases:
                # The failed command does not wait for replicas that the rollback adds again.
                is_complete = self._is_calm() and f"{STACK}_{key} is scaled down" not in result.stderr
                self.checker.check_serves(key, release, "the rollback", is_calm=is_complete)

    # ---- looking

    def _is_calm(self) -> bool:
        """Whether the step began in a steady swarm, and nothing but its commands has acted since."""
        before = self._before
        is_undisturbed = (before.calm_since, before.followed) == (
            self.world.calm_since,
            self.checker.followed,
        )
        return before.is_steady and is_undisturbed

    def _is_steady(self) -> bool:
        """Whether nothing is broken, and no task is about to start or end."""
        services, running = self._view.services, self.checker.running()
        busy = [t for t in self._view.tasks if taskstate.is_desired(t) or taskstate.is_occupying(t)]
        return (
            self._are_nodes_up()
            and not any(is_unseen(s) or s.update_status.state in _ROLLING for s in services)
            and all(len(self.checker.running(key_of(s.spec.name))) == _replicas(s) for s in services)
            and sorted(t.id for t in busy) == sorted(t.id for t in running if taskstate.is_running(t))
            and all(self._builds.of(t.spec.container_spec.image).quality != "crashing" for t in running)
            and all(self._is_active(t.node_id) and not self._is_to_be_replaced(t) for t in running)
        )

    def _is_to_be_replaced(self, task: pb.Task) -> bool:
        service = self._view.services.get(task.service_id)
        return service is None or (
            service.update_status.state in _ENDED
            and Revision(service, self._view.nodes.get).is_outdated(task)
        )

    def _has_bad_build(self) -> bool:
        images = [service.spec.task_template.container_spec.image for service in self._view.services]
        images += [self._shop.app_image, self._shop.db_image]
        return any(self._builds.of(image).quality not in ("good", "slow") for image in images)

    def _served(self) -> dict[str, Release]:
        if not self._is_steady():
            return {}
        found = {}
        for service in self._view.services:
            key, release = key_of(service.spec.name), self.checker.release_of(service.spec)
            is_whole = {self.checker.given(task) for task in self.checker.running(key)} == {release}
            if is_whole and service.update_status.state in _ENDED:
                found[key] = release
        return found


def _replicas(service: pb.Service) -> int:
    return service.spec.mode.replicated.replicas
