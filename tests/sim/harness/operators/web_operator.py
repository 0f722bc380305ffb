"""An operator who works on a Compose project of a web service, its migration and its database."""

import functools
import random
from contextlib import asynccontextmanager

import yaml

from swarmlet.api.taskstate import is_running
from tests.sim.harness.operators.operator_base import WAIT_TIMEOUT, Operator
from tests.sim.harness.runs.cluster_runs import exceptions_are_violations
from tests.sim.harness.world.cluster_world import ClusterWorld
from tests.sim.harness.world.engine import Engine
from tests.simulated import Behaviour


class OneShotEngine(Engine):
    """Tasks of the image `once` complete."""

    def _behaviour_of_image(self, task):
        is_once = task.spec.container_spec.image.startswith("once")
        return Behaviour(run_seconds=1.0, exit_code=0) if is_once else super()._behaviour_of_image(task)


class WebOperator(Operator):
    """web waits for migrate, and that for db."""

    async def start(self):
        await self.world.form()
        self.started = []
        """The services of the tasks that have started since the last command began."""
        self.stopped = []
        invariants = self.world.invariants
        for event, seen in (("task_started", self.started), ("task_stopping", self.stopped)):
            setattr(invariants, event, functools.partial(self._note, seen, getattr(invariants, event)))
        self.services = {
            "db": {"image": "ok:1", "volumes": ["data:/data"]},
            "migrate": {"image": "once:1", "depends_on": ["db"]},
            "web": {
                "image": "ok:1",
                "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
                "secrets": ["password"],
                "volumes": ["./web.conf:/web.conf:ro"],
                "deploy": {"replicas": 2},
            },
        }
        self.write(password="one", **{"web.conf": "one"})
        self.first = await self.up()

    def _note(self, seen, original, host, task_id):
        seen.append(self.world.hosts[host].engine.known[task_id].service_name.removeprefix("shop_"))
        original(host, task_id)

    def write(self, **files):
        for name, text in files.items():
            (self._directory / name).write_text(text)

    async def up(self, *flags, status=0, **images):
        for key, image in images.items():
            self.services.setdefault(key, {})["image"] = image
        content = {"services": self.services, "secrets": {"password": {"file": "./password"}}}
        self.write(**{"compose.yaml": yaml.safe_dump({**content, "volumes": {"data": {}, "other": {}}})})
        return await self.compose("up", "--pull=never", *WAIT_TIMEOUT, *flags, status=status)

    async def compose(self, *words, status=0):
        project = ("--project-directory", str(self._directory), "-p", "shop")
        return await self.run("compose", *project, *words, status=status)

    async def run(self, *words, status=0):
        self.started.clear()
        self.stopped.clear()
        result = await self._run(*words)
        assert result.status == status, "\n".join(self.story)
        return result.stdout + result.stderr

    def spec(self, key):
        return self._view.services.by_name(f"shop_{key}").spec

    def tasks(self, key):
        return [task for task in self._view.tasks if task.service_name == f"shop_{key}" and is_running(task)]

    def images(self):
        return " ".join(task.spec.container_spec.image for key in ("db", "web") for task in self.tasks(key))

    def files_of_web(self):
        container = self.tasks("web")[0].spec.container_spec
        secret = self._view.secrets.get(container.secrets[0].secret_id)
        return secret.spec.data, self._view.configs.get(container.configs[0].config_id).spec.data


@asynccontextmanager
async def web_project(name, directory):
    """A setting for `story`: a manager and two workers, on which the project is deployed."""
    world = ClusterWorld(
        0, managers=1, workers=2, heartbeat_seconds=0.5, election_seconds=1.5, new_engine=OneShotEngine
    )
    with exceptions_are_violations(world):
        try:
            operator = WebOperator(world, directory, random.Random(0))
            await operator.start()
            yield operator
            assert not world.invariants.violations, world.invariants.violations
        finally:
            world.close()
