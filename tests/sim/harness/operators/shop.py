"""The stack that the simulated operator runs: its Compose file, its images, and how their tasks behave.

`db` has an image of its own. `web`, `worker` and the optional `migrate` share the application's image and
a config; all but `worker` have the secret, and `db` may have a volume.
No image, config or secret ever gets the same content twice.
"""

import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import yaml

from swarmlet.api import pb
from swarmlet.runtime.base import TaskResources
from tests.sim.harness.world.registry import Registry, digest
from tests.sim.harness.world.volumes import VolumeEngine
from tests.simulated import Behaviour, SimulatedController, _SimulatedTask

STACK = "shop"
SECRET = f"{STACK}_password"
VOLUME = f"{STACK}_data"
FOLLOWED = "app:latest"
FOLLOW_SECONDS = 10
MONITOR_SECONDS = 1
CRASH_SECONDS = 0.3
"""Well within the monitor time, so that every update notices it."""
STARTED, HEALTHY, COMPLETED = "service_started", "service_healthy", "service_completed_successfully"


class Release(NamedTuple):
    """What a task runs with; empty for what its service does not have."""

    image: str
    config: str
    secret: str

    def __str__(self) -> str:
        return " + ".join(filter(None, self))


@dataclass(frozen=True)
class Build:
    name: str
    quality: str
    """"good", "slow" to start, "crashing" as a server, or with a "failing migration"."""


class Builds:
    """All images that were pushed."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._by_digest: dict[str, Build] = {}

    def push(self, repository: str, quality: str, *, tag: str = "") -> str:
        """Returns the image's name, with a tag of its own unless one is given."""
        number = len(self._by_digest) + 1
        name = f"{repository}:{tag or number}"
        self._registry.digests[name] = digest(number)
        self._by_digest[digest(number)] = Build(f"{repository}-{number}", quality)
        return name

    def of(self, image: str) -> Build:
        """The build that an image's name means now."""
        name, _, pinned = image.partition("@")
        return self._by_digest[pinned or self._registry.digests[name]]


@dataclass
class StackFiles:
    """The operator's files, as they are now."""

    app_image: str
    db_image: str
    config: str = "config-0"
    secret: str = "secret-0"
    replicas: dict[str, int] = field(default_factory=lambda: {"db": 1, "web": 2, "worker": 1})
    web_needs_db: str = ""
    """A condition of `depends_on`; empty for none."""
    worker_needs_web: str = ""
    has_migrate: bool = False
    has_volume: bool = False
    pre_start_steps: int = 0
    canary: int = 0
    follows: bool = False
    order: str = "stop-first"
    parallelism: int = 1
    failure_action: str = "pause"

    def write(self, directory: Path) -> Path:
        """Returns the path of the Compose file."""
        (directory / "password").write_text(self.secret)
        content = {
            "services": self.services(),
            "configs": {"settings": {"content": self.config}},
            "secrets": {"password": {"file": "./password"}},
            "volumes": {"data": {}},
        }
        path = directory / "compose.yaml"
        path.write_text(yaml.dump(content, Dumper=_Dumper))
        return path

    def services(self) -> dict[str, dict[str, Any]]:
        app = {"image": self.app_image, "configs": ["settings"]}
        services: dict[str, dict[str, Any]] = {
            "db": {"image": self.db_image, "secrets": ["password"], "deploy": self._deploy("db")},
            "web": {
                **app,
                "secrets": ["password"],
                "ports": ["8080:80"],
                "deploy": self._deploy("web"),
                "depends_on": _depends_on(db=self.web_needs_db, migrate=COMPLETED * self.has_migrate),
                "pre_start": [{"command": ["migrate", str(step)]} for step in range(self.pre_start_steps)],
                "x-swarmlet": {
                    "update_canary": self.canary,
                    "follow_image": f"{FOLLOW_SECONDS * self.follows}s",
                },
            },
            "worker": {
                **app,
                "deploy": self._deploy("worker"),
                "depends_on": _depends_on(web=self.worker_needs_web),
            },
        }
        if self.has_volume:
            services["db"]["volumes"] = ["data:/data"]
            services["db"]["x-swarmlet"] = {"pin_volumes": True, "single_writer": True}
        if self.has_migrate:
            services["migrate"] = {
                **app,
                "secrets": ["password"],
                "deploy": {"mode": "replicated-job", "restart_policy": {"condition": "none"}},
                "depends_on": _depends_on(db=self.web_needs_db),
            }
        return services

    def _deploy(self, key: str) -> dict[str, Any]:
        rollback = {"monitor": f"{MONITOR_SECONDS}s", "order": self.order, "parallelism": self.parallelism}
        return {
            "replicas": self.replicas[key],
            "restart_policy": {"delay": "2s"},
            "update_config": {**rollback, "failure_action": self.failure_action},
            "rollback_config": rollback,
        }


def _depends_on(**conditions: str) -> dict[str, Any]:
    return {key: {"condition": condition} for key, condition in conditions.items() if condition}


_Dumper = getattr(yaml, "CSafeDumper", yaml.SafeDumper)


class TaskObserver(Protocol):
    def task_started(self, task: pb.Task, release: Release) -> None: ...

    def task_completed(self, task: pb.Task, release: Release) -> None:
        """It has done its work, and was not stopped."""


class ShopEngine(VolumeEngine):
    """Runs the shop's images, and reports what each task was really given."""

    builds: Builds
    observer: TaskObserver

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._resources: dict[str, TaskResources] = {}
        self.releases: dict[str, Release] = {}
        """By the ids of the tasks that were ever made here."""

    def controller(
        self, task: pb.Task, resources: TaskResources, progress: Callable[[str], None]
    ) -> SimulatedController:
        self._resources[task.id] = resources
        return super().controller(task, resources, progress)

    def create(self, task: pb.Task, behaviour: Behaviour) -> _SimulatedTask:
        if self.task(task.id) is None:
            resources = self._resources[task.id]
            self.releases[task.id] = Release(
                self.builds.of(task.spec.container_spec.image).name,
                _text(resources.configs.values()),
                _text(resources.secrets.values()),
            )
        return super().create(task, behaviour)

    def on_started(self, task_id: str) -> None:
        super().on_started(task_id)
        self.observer.task_started(self.known[task_id], self.releases[task_id])

    def on_completed(self, task_id: str) -> None:
        self.observer.task_completed(self.known[task_id], self.releases[task_id])

    def _behaviour_of(self, task: pb.Task) -> Behaviour:
        quality, rng = self.builds.of(task.spec.container_spec.image).quality, random.Random(task.id)
        if task.one_off or task.HasField("job_iteration"):
            exit_code = int(quality == "failing migration")
            return Behaviour(run_seconds=rng.choice([0.1, 0.5, 2.0]), exit_code=exit_code)
        if quality == "crashing":
            return Behaviour(run_seconds=CRASH_SECONDS, exit_code=1)
        if quality == "slow":
            return Behaviour(prepare_seconds=rng.uniform(0, 1), start_seconds=rng.uniform(1, 3))
        return Behaviour(stop_seconds=rng.choice([0.0, 0.1, 1.0]))


def _text(files: Iterable[pb.Secret | pb.Config]) -> str:
    return "".join(file.spec.data.decode() for file in files)
