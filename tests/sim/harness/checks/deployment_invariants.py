"""What deployments promise. Judged by the operator's files and commands, and by what engines started.

1. Every task runs a release (image, config and secret) that one command asked for.
2. No task starts before its gates: `pre_start` and `depends_on`.
3. Without faults, the dry run names exactly the tasks that are then started.
4. After status 0 the new release serves, and after a rollback the old one.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any, cast

from swarmlet.api import pb, taskstate
from swarmlet.store.watch import ObjectChange
from tests.sim.harness.operators.shop import (
    COMPLETED,
    HEALTHY,
    STACK,
    Builds,
    Release,
    ShopEngine,
    StackFiles,
)
from tests.sim.harness.world.cluster_world import ClusterWorld


@dataclass(frozen=True)
class Need:
    """A service that has to be up with a release before its dependent may start."""

    key: str
    release: Release
    tasks: int = 0
    """How many must have started."""
    must_complete: bool = False
    steps: int = 0
    """How many `pre_start` steps must have succeeded."""


@dataclass(frozen=True)
class Gates:
    """The pre_start steps and dependencies that must succeed before a release may start."""

    steps: int = 0
    needs: Sequence[Need] = ()


class DeploymentChecker:
    """Checks the four rules above. Services are named by their keys in the Compose file."""

    def __init__(self, builds: Builds, tell: Callable[[str], None]) -> None:
        """`tell` adds a line to the run's story."""
        self._builds = builds
        self._tell = tell
        self._requested: defaultdict[str, dict[Release, list[Gates]]] = defaultdict(dict)
        self._data: dict[str, str] = {}
        """Of all secrets and configs that ever existed, by id."""
        self._rotated = ""
        self._completed: set[tuple[str, str, str]] = set()
        """Jobs by service, image and config: a new secret alone runs no migration again."""
        self._steps: defaultdict[tuple[str, str, str], set[str]] = defaultdict(set)
        """The steps that have succeeded, likewise."""
        self._starts: Counter[tuple[str, Release]] = Counter()
        self.started: list[pb.Task] = []
        self.followed = 0
        """How often a service got the new image of its tag."""

    def watching(self, world: ClusterWorld) -> AbstractContextManager[object]:
        """Judges that world meanwhile. What it has learnt also holds for one that is restored from it."""
        self._world = world
        self._view = world.invariants.truth.view
        self._violation = world.invariants.violation
        return world.invariants.truth.watching(self._hear)

    # ---- what is asked for

    def stack_requested(self, shop: StackFiles) -> dict[str, Release]:
        """Call it before `stack deploy`. Returns the release of each service."""
        services = shop.services()
        releases = {
            key: Release(
                self._builds.of(service["image"]).name,
                shop.config * ("configs" in service),
                shop.secret * ("secrets" in service),
            )
            for key, service in services.items()
        }
        steps = {key: len(service.get("pre_start", ())) for key, service in services.items()}
        for key, service in services.items():
            needs = []
            for other, dependency in service.get("depends_on", {}).items():
                need = Need(other, releases[other], steps=steps[other])
                if dependency["condition"] == COMPLETED:
                    need = replace(need, must_complete=True)
                elif dependency["condition"] == HEALTHY or steps[key]:
                    canary = shop.canary * (other == "web")
                    need = replace(need, tasks=min(shop.replicas[other], canary or shop.replicas[other]))
                needs.append(need)
            self._request(key, releases[key], Gates(steps[key], needs))
            self._request_rotation(key, releases[key])
        return releases

    def _request_rotation(self, key: str, release: Release) -> None:
        """A file that changes only a secret rotates it, also for the tasks that a canary holds back."""
        service = self.service(key)
        if service.gate.HasField("stable") and self.release_of(service.spec)[:2] == release[:2]:
            stable = self.release_of(service.gate.stable.spec)
            for gates in list(self._requested[key].get(stable, ())):
                self._request(key, stable._replace(secret=release.secret), gates)

    def image_requested(self, service: pb.Service, image: str) -> Release:
        """Call it before `service update --image`."""
        release = self.release_of(service.spec)._replace(image=self._builds.of(image).name)
        self._request(key_of(service.spec.name), release, Gates(len(service.spec.pre_start.steps)))
        return release

    def secret_requested(self, data: str) -> None:
        """Call it before `secret update`, which leaves images and configs as they are."""
        self._rotated = data
        for key, releases in self._requested.items():
            for release, alternatives in list(releases.items()):
                for gates in list(alternatives) if release.secret else ():
                    self._request(key, release._replace(secret=data), gates)

    def _request(self, key: str, release: Release, gates: Gates) -> None:
        alternatives = self._requested[key].setdefault(release, [])
        if gates not in alternatives:
            alternatives.append(gates)

    def _hear(self, change: ObjectChange) -> bool:
        match change.old, change.new:
            case _, pb.Secret() | pb.Config() as new:
                self._data[new.id] = new.spec.data.decode()
            case pb.Service() as old, pb.Service() as new if self._is_followed(old, new):
                self.followed += 1
                key, release = key_of(new.spec.name), self.release_of(new.spec)
                self._tell(f"{key} follows its tag to {release.image}")
                for secret in (release.secret, self._rotated or release.secret):
                    self._request(key, release._replace(secret=secret), Gates(len(new.spec.pre_start.steps)))
        return False

    def _is_followed(self, old: pb.Service, new: pb.Service) -> bool:
        """Whether the leader has given a service what its tag has, and nothing else."""
        before, after = (service.spec.task_template.container_spec for service in (old, new))
        is_rollback = new.update_status.state == pb.UPDATE_STATE_ROLLBACK_STARTED
        return (
            bool(old.spec.follow_image_ns)
            and before.image != after.image
            and not is_rollback
            and "follow-image" in self._world.invariants.authors
            and (before.configs, before.secrets) == (after.configs, after.secrets)
        )

    def release_of(self, spec: pb.ServiceSpec | pb.TaskSpec) -> Release:
        container = (spec.task_template if isinstance(spec, pb.ServiceSpec) else spec).container_spec
        return Release(
            self._builds.of(container.image).name,
            "".join(self._data[config.config_id] for config in container.configs),
            "".join(self._data[secret.secret_id] for secret in container.secrets),
        )

    # ---- 1 and 2

    def task_started(self, task: pb.Task, release: Release) -> None:
        key, name = key_of(task.service_name), _name(task)
        self._tell(f"{self._view.hostname(task.node_id)} starts {name}: {release}")
        self.started.append(task)
        if not task.one_off:
            self._starts[key, release] += 1
        alternatives = self._requested[key].get(release)
        if alternatives is None:
            self._violation(f"{name} runs a combination that no command asked for ({release})")
        elif task.one_off != pb.ONE_OFF_RUN:
            closed = [next(self._closed(gates, task, release), "") for gates in alternatives]
            if all(closed):
                self._violation(f"{name} ({release}) has started before {closed[-1]}")

    def task_completed(self, task: pb.Task, release: Release) -> None:
        key = key_of(task.service_name)
        if task.one_off == pb.ONE_OFF_PRE_START:
            self._steps[key, release.image, release.config].add(task.spec.container_spec.args[-1])
        elif not task.one_off:
            self._completed.add((key, *release[:2]))

    def _closed(self, gates: Gates, task: pb.Task, release: Release) -> Iterator[str]:
        if not task.one_off and not self._has_passed(key_of(task.service_name), release, gates.steps):
            yield "its pre_start had succeeded"
        for need in gates.needs:
            if not self._has_passed(need.key, need.release, need.steps):
                yield f"the pre_start of its dependency had succeeded ({need.key})"
            if self._starts[need.key, need.release] < need.tasks:
                yield f"its dependency was up ({need.key})"
            if need.must_complete and (need.key, *need.release[:2]) not in self._completed:
                yield f"its dependency had completed ({need.key})"

    def _has_passed(self, key: str, release: Release, steps: int) -> bool:
        """Also true of an image and config that run already, or that were asked for with fewer steps."""
        fewest = min(
            gates.steps
            for other, alternatives in self._requested[key].items()
            if other[:2] == release[:2]
            for gates in alternatives
        )
        return len(self._steps[key, release.image, release.config]) >= min(steps, fewest)

    # ---- 3

    def check_dry_run(self, preview: Mapping[str, Any], before: Sequence[pb.Task], starts: int) -> None:
        """`before` are the tasks that ran, and `starts` how many had been started, before the deployment."""
        changes = {change["Name"]: change for change in preview["Changes"] if change["Kind"] == "service"}
        started, running = self.started[starts:], {task.id for task in self.running()}
        for name in sorted({*changes, *(task.service_name for task in [*before, *started])}):
            change = changes.get(name, {})
            tasks = Counter(change.get("Tasks", {}))
            mine = [task for task in started if task.service_name == name]
            ended = sum(task.service_name == name and task.id not in running for task in before)
            found = {
                "steps": sum(bool(task.one_off) for task in mine),
                "started": sum(not task.one_off for task in mine),
                "ended": ended,
            }
            named = {
                "steps": change.get("PreStartSteps", 0),
                "started": tasks["Replaced"] + tasks["Created"],
                "ended": tasks["Replaced"] + tasks["Removed"],
            }
            if held_after := change.get("HeldAfter", 0):
                # The tasks that the hold keeps are not replaced yet.
                service = self.service(key_of(name))
                kept = sum(task.spec != service.spec.task_template for task in self.running(key_of(name)))
                named["canaries"], found["canaries"] = held_after, len(self.running(key_of(name))) - kept
                for counts in (named, found):
                    counts["added"] = counts.pop("started") - counts.pop("ended")
            if found != named:
                self._violation(f"the dry run named other tasks than followed: {name} {named}, not {found}")

    # ---- 4

    def check_serves(self, key: str, release: Release, after: str, *, is_calm: bool) -> None:
        """Checks that the service serves `release`. `after` names the event that promised it.

        Unless `is_calm`, tasks may have been lost since they served.
        """
        service = self.service(key)
        if self.release_of(service.spec) != release:
            self._violation(
                f"after {after}, {key} is set to ({self.release_of(service.spec)}), not ({release})"
            )
        elif service.HasField("job_status"):
            if (key, *release[:2]) not in self._completed:
                self._violation(f"after {after}, {key} has not completed ({release})")
        else:
            for text in self._differences(service, release, is_calm=is_calm):
                self._violation(f"after {after}, {key} {text}")

    def _differences(self, service: pb.Service, release: Release, *, is_calm: bool) -> Iterator[str]:
        key, replicas = key_of(service.spec.name), service.spec.mode.replicated.replicas
        serving = [task for task in self.running(key) if taskstate.is_running(task)]
        others = [self.given(task) for task in serving if self.given(task) != release]
        is_held = service.update_status.state == pb.UPDATE_STATE_HELD
        wanted = min(replicas, service.spec.canary.tasks) if is_held else replicas
        if others and not is_held:
            yield f"still serves ({others[0]}) beside or instead of ({release})"
        if self._starts[key, release] < wanted or (is_calm and len(serving) - len(others) < wanted):
            yield f"serves ({release}) with too few tasks ({len(serving) - len(others)} of {wanted})"
        if is_calm and len(serving) != replicas:
            yield f"has another number of tasks ({len(serving)}, not {replicas})"
        for host in self._world.hosts.values() if is_calm and service.endpoint.ports else ():
            if host.daemon is not None and not host.daemon.proxy.active >= {task.id for task in serving}:
                yield f"gets no requests from a node ({host.name})"

    # ---- looking

    def service(self, key: str) -> pb.Service:
        """Returns the service with this key, or an empty one if there is none."""
        return next((s for s in self._view.services if s.spec.name == f"{STACK}_{key}"), pb.Service())

    def running(self, key: str = "") -> list[pb.Task]:
        """The stored tasks, of one service or all, that engines run."""
        ids = [task_id for host in self._world.hosts.values() for task_id in host.engine.running_task_ids()]
        tasks = [task for task in map(self._view.tasks.get, ids) if task is not None and not task.one_off]
        return [task for task in tasks if key in ("", key_of(task.service_name))]

    def given(self, task: pb.Task) -> Release:
        return cast(ShopEngine, self._world.hosts[task.node_id].engine).releases[task.id]


def key_of(service_name: str) -> str:
    return service_name.removeprefix(f"{STACK}_")


def _name(task: pb.Task) -> str:
    kind = {pb.ONE_OFF_PRE_START: "pre_start", pb.ONE_OFF_RUN: "run"}.get(task.one_off, task.slot)
    return f"{key_of(task.service_name)}.{kind}"
