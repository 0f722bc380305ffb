"""The operator of a history: keeps the files, runs the commands, and looks at the swarm."""

import asyncio
import itertools
import random
import shlex
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import yaml

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired_up, is_occupying, is_ready
from tests.sim.harness.histories.containers import Container
from tests.sim.harness.histories.past import Past
from tests.sim.harness.histories.records import Record, Service, Snapshot
from tests.sim.harness.histories.settings import SECRET, VOLUME, Settings
from tests.sim.harness.operators.operator_base import Operator
from tests.sim.harness.operators.terminal import Result
from tests.sim.harness.world.cluster_hosts import EPOCH
from tests.sim.harness.world.cluster_world import ClusterWorld, run_in
from tests.sim.harness.world.registry import digest

STACK = "shop"
SHARED_NETWORK = "front"
WAIT_SECONDS = 45
_AWAITED_KINDS = ("deploy", "update", "restart", "promote", "rollback", "rollback_to", "rollback_stack")


class HistoryOperator(Operator):
    """Works on the service `web`, which stands alone or belongs to a project with `api` and `migrate`."""

    def __init__(self, world: ClusterWorld, directory: Path, rng: random.Random) -> None:
        super().__init__(world, directory, rng)
        self.tool = "service"
        """The group of commands that deploys: "service", "compose" or "stack"."""
        self.choices: set[str] = set()
        """What was decided before the first deployment: traits of `web`, and `acts.EXTRAS`."""
        self.files: dict[str, Settings] = {}
        self.needs: dict[str, set[str]] = {}
        """The `depends_on` of the files."""
        self.main = "web"
        self.secret = ""
        self.past = Past()
        self.repeat: Callable[..., Awaitable[None]] | None = None
        """Repeats the last command that changed a service."""
        self.has_failed = False
        self.stderr = ""
        """That of the last command."""
        self.numbers = itertools.count(1)
        self._traits: dict[str, frozenset[str]] = {}
        self.begin_record()

    def close(self) -> None:
        self.world.close()

    def begin_record(self) -> Record:
        now = self.look()
        self.record = Record(
            now,
            now,
            now,
            good={key: past.good for key, past in self.past.services.items()},
            settled={key: past.settled for key, past in self.past.services.items()},
            kept={key: past.kept for key, past in self.past.services.items()},
            needs={key: self.past.dependencies(key) for key in now.services},
        )
        return self.record

    def note(self, text: str) -> None:
        self._tell(f"# {text}")

    def name(self, key: str) -> str:
        return key if self.tool == "service" else f"{STACK}_{key}"

    def build(self, repository: str) -> str:
        """Pushes a new image, and returns its name."""
        number = next(self.numbers)
        self.world.registry.digests[f"{repository}:{number}"] = digest(number)
        return f"{repository}:{number}"

    def new_secret(self) -> Path:
        self.secret = f"secret-{next(self.numbers)}"
        (path := self._directory / SECRET).write_text(self.secret)
        return path

    def dependencies(self, key: str) -> set[str]:
        """Returns the services that one depends on in the files, directly or not."""
        direct = self.needs.get(key, set())
        return direct.union(*map(self.dependencies, direct))

    # ---- commands

    async def run(self, line: str) -> int:
        result = await self._run(*shlex.split(line))
        self.stderr = result.stderr
        return result.status

    async def observe(self, line: str) -> Result:
        """Runs a command that changes nothing, and is no part of the act."""
        return await self._run(*shlex.split(line))

    async def prepare(self, line: str) -> None:
        """Runs a command that has no reason to fail."""
        if await self.run(line):
            self.world.invariants.violation(f"a command has failed without a cause ({line})")

    async def command(self, kind: str, line: str, aims: dict[str, list[Settings]]) -> None:
        """Runs the command of an act. WAIT stands for the flags that say how it waits."""
        record = self.record
        record.kind, record.aims = kind, aims
        self._traits |= {key: settings[0].traits for key, settings in aims.items() if settings}
        timeout, mode = f"--wait-timeout {WAIT_SECONDS}s", "" if record.is_detached else record.mode
        # A wait cannot know that the command has accepted a paused update.
        is_split = mode == "wait" and kind in _AWAITED_KINDS and aims and not record.accepts_pause
        flags = timeout + " --detach" * bool(record.is_detached or is_split)
        if mode == "undo" and kind == "deploy":
            flags += " --rollback-on-failure"
            record.origins = self.past.origins_of_deployment(record)
            skipping = [
                key
                for key in record.origins
                if self.past.services[key].has_unproven_release(record.before.services[key])
            ]
            record.may_be_refused = self.past.may_refuse_rollback(
                record.origins, force=False, skipping=skipping
            )
        record.status = await self.run(line.replace("WAIT", flags))
        if is_split and not record.status:
            await asyncio.sleep(self._rng.choice([0, 0, 4, 10]))
            record.wait_began_at = self.world.time()
            names = " ".join(self.name(key) for key, settings in aims.items() if settings)
            is_whole = kind == "deploy" and not record.is_partial
            record.status = await self.run(
                f"stack wait {timeout} {STACK}" if is_whole else f"service wait {timeout} {names}"
            )
        record.at_exit, record.host = self.look(), self._last_host
        self.has_failed = bool(record.status)

    async def change(self, by: str, key: str, **changes: Any) -> None:
        """Changes a service by "file" or by "hand"."""
        self.repeat = lambda **more: self.change(by, key, **changes | more)
        if by == "file":
            self.files[key] = replace(self.files[key], **changes)
            await self.deploy()
            return
        present = self.services[key].settings
        adds_port = changes.get("has_port") and not present.has_port
        self.record.accepts_pause = not (changes.get("image") or adds_port)
        line = f"service update WAIT {present.update_flags(changes)} {self.name(key)}"
        await self.command("update", line, {key: [replace(present, **changes)]})

    async def release_as_colleague(self, name: str, image: str) -> None:
        """Uses the API, because the terminal runs one command at a time."""
        self.note(f"a colleague releases {image}")
        service, leader = self._view.services.by_name(name), self.world.leader()
        request = pb.UpdateServiceRequest(
            service_id=service.id, version=service.version.index, spec=service.spec
        )
        request.spec.task_template.container_spec.image = f"{image}@{self.world.registry.digests[image]}"
        await run_in(leader.listener.process, lambda: leader.control.update_service(request))

    async def deploy(self, only: str = "", flags: str = "") -> None:
        """Deploys the files, or `only` one service of a project with its dependencies."""
        self.record.is_partial = bool(only)
        aims: dict[str, list[Settings]] = {} if only else {key: [] for key in self.services}
        for key, settings in self.files.items():
            if only and key not in (only, *self.dependencies(only)):
                continue
            aims[key] = [replace(settings, secret=settings.secret and self.secret)]
            needs = "".join(f", needs {other}" for other in sorted(self.needs.get(key, ())))
            self.note(f"{key}: {aims[key][0]}{needs}")
        self.record.needs = {key: self.dependencies(key) for key in self.files}
        path = self.write(self.files, self.needs)
        lines = {
            "compose": f"compose -f {path} -p {STACK} up {flags or '--remove-orphans'} WAIT {only}",
            "stack": f"stack deploy -c {path} --prune WAIT {STACK}",
        }
        await self.command("deploy", lines[self.tool], aims)

    def write(self, files: dict[str, Settings], needs: dict[str, set[str]]) -> Path:
        networks = {name for settings in files.values() for name in settings.networks}
        content = {
            "services": {key: settings.compose(needs.get(key, ())) for key, settings in files.items()},
            "networks": {name: {"external": name == SHARED_NETWORK} for name in networks},
            "secrets": {SECRET: {"external": True}} if self.secret else {},
            "volumes": {VOLUME: {}} if "uploads" in self.choices else {},
        }
        (path := self._directory / "compose.yaml").write_text(yaml.safe_dump(content))
        return path

    # ---- what is to be seen

    @property
    def services(self) -> dict[str, Service]:
        """The services as they were when the present act began."""
        return self.record.before.services

    def containers(self) -> list[Container]:
        found = [run for host in self.world.hosts.values() for run in host.engine.containers.values()]
        return sorted(found, key=lambda container: container.started_at)

    def look(self) -> Snapshot:
        hosts = self.world.hosts.values()
        stored = {key: self._view.services.by_name(self.name(key)) for key in self._traits}
        return Snapshot(
            self.world.time(),
            {key: self._service(key, service) for key, service in stored.items() if service is not None},
            {node.id: node for node in self._view.nodes},
            frozenset(host.name for host in hosts if host.daemon is None),
            any(host.daemon.proxy.blocked_port for host in hosts if host.daemon),
            self._view.services.by_name("rival") is not None,
        )

    def _service(self, key: str, service: pb.Service) -> Service:
        own = [container for container in self.containers() if container.task.service_id == service.id]
        containers = [container for container in own if not container.task.one_off]
        settings = self._settings(key, service.spec)
        return Service(
            settings,
            pb.UpdateState.Name(service.update_status.state).removeprefix("UPDATE_STATE_").lower(),
            self._view.history.revisions_of(service.id)[-1].number,
            service.spec.task_template.force_update,
            containers,
            [container for container in own if container.task.one_off],
            [container for container in containers if container.exit_code is None],
            service.job_status.job_iteration.index,
            self._failed_slots(service),
            self._idle_seconds(service, is_work=settings.is_job),
        )

    def _failed_slots(self, service: pb.Service) -> set[int | str]:
        return {
            task.slot or task.node_id
            for task in self._view.tasks.find("service", service.id)
            if task.job_iteration.index == service.job_status.job_iteration.index
            if task.status.state in (pb.TASK_STATE_FAILED, pb.TASK_STATE_REJECTED)
        }

    def _idle_seconds(self, service: pb.Service, *, is_work: bool) -> float:
        now = EPOCH.timestamp() + self.world.time()
        tasks = self._view.tasks.find("service", service.id)
        for task in tasks:
            is_due_tomorrow = task.start_after.seconds > now + 3600
            is_at_rest = is_due_tomorrow or (is_ready(task) and not (is_work or task.one_off))
            if (is_desired_up(task) or is_occupying(task)) and not is_at_rest:
                return 0.0
        return now - max(stored.updated_at.seconds for stored in (service, *tasks))

    def _settings(self, key: str, spec: pb.ServiceSpec) -> Settings:
        template, view = spec.task_template, self._view
        networks = {view.networks.get(network.target).spec.name for network in template.networks}
        secrets = [view.secrets.get(secret.secret_id) for secret in template.container_spec.secrets]
        return Settings(
            image=template.container_spec.image.partition("@")[0],
            replicas=spec.mode.replicated.replicas or spec.mode.replicated_job.total_completions,
            constraints=tuple(sorted(template.placement.constraints)),
            networks=tuple(sorted({name.removeprefix(f"{STACK}_") for name in networks} - {"default"})),
            has_port=bool(spec.endpoint_spec.ports),
            secret="".join(secret.spec.data.decode() for secret in secrets),
            label=spec.labels.get("build", ""),
            traits=self._traits[key],
        )
