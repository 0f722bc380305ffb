"""Kills or freezes a real command at one of its writes, and describes the swarm that is left."""

import asyncio
import io
import shlex
import tarfile
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext
from copy import deepcopy
from pathlib import Path
from typing import Any
from unittest import mock

from swarmlet import version
from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.cli.commands import node_install
from swarmlet.cli.commands.compose import import_steps
from swarmlet.cli.commands.swarm import recovery
from swarmlet.client.errors import failures_of
from swarmlet.client.remote import session
from swarmlet.control.base import ControlBase
from swarmlet.control.interface import OPERATIONS
from swarmlet.provision import enroll, rolling, upgrade
from swarmlet.provision.host import Host
from swarmlet.transport.ttrpc.blocking import Stub
from tests.sim.harness.operators import lockstep
from tests.sim.harness.operators.ssh_steps import hosts_without_ssh
from tests.sim.harness.operators.terminal import Result, Terminal
from tests.sim.harness.runs.cluster_runs import exceptions_are_violations
from tests.sim.harness.world.cluster_world import ClusterWorld
from tests.sim.harness.world.volumes import VolumeEngine

KILLED = 137
_CHANGES = {operation.rpc for operation in OPERATIONS if operation.is_change} - {
    "ExportVolume",
    "CheckServices",
}
"""An export changes nothing. A check is part of the wait, which follows the end of the command's record."""
_OLD_VERSION = "0.12.0"


class Trial:
    """A swarm of a manager and three workers. `writes` has those of the last command that was watched."""

    def __init__(self, world: ClusterWorld, directory: Path) -> None:
        self.world = world
        self.directory = directory
        self.view = world.invariants.truth.view
        self.writes: list[str] = []
        self.upgraded: set[str] = set()
        self.boots: Counter[str] = Counter()
        self.addresses: dict[str, str] = {}
        """Further addresses that hosts report."""

    async def run(self, line: str) -> Result:
        """Runs a command line, in which DIR stands for the trial's directory."""
        words = shlex.split(line.replace("DIR", str(self.directory)))
        return await asyncio.wait_for(Terminal(self.world, self.directory).run("m0", words), 900)

    async def succeed(self, line: str) -> None:
        result = await self.run(line)
        assert result.status == 0, (line, result)

    async def watch(
        self,
        line: str,
        *,
        kill_after: int = 0,
        freeze_at: int = 0,
        meanwhile: Callable[[], Awaitable[None]] | None = None,
    ) -> Result:
        """Runs a command. It is killed after that write, or frozen before it until `meanwhile` ends."""
        self.writes = []
        main: list[Any] = []
        awake = asyncio.Event()
        awake.set()
        original = Stub.__getattr__

        async def freeze() -> None:
            assert meanwhile is not None
            awake.clear()
            await meanwhile()
            awake.set()

        def method(stub: Stub, name: str) -> Callable[..., Any]:
            real = original(stub, name)

            def call(*arguments: Any, **options: Any) -> Any:
                thread = lockstep.current_thread()
                main[:] = main or [thread]
                if thread.program is not main[0].program:
                    return real(*arguments, **options)
                is_dead = 0 < kill_after <= len(self.writes)
                if thread is not main[0]:
                    # Such as the one that reports that the command is alive.
                    lockstep.block_on(asyncio.Event().wait if is_dead else awake.wait)
                elif is_dead:
                    raise SystemExit(KILLED)
                elif name in _CHANGES:
                    self.writes.append(name)
                    if len(self.writes) == freeze_at:
                        lockstep.block_on(freeze)
                return real(*arguments, **options)

            return call

        with mock.patch.object(Stub, "__getattr__", method):
            return await self.run(line)

    async def outcome(self) -> dict[str, Any]:
        """All that users can tell of the swarm once it has come to rest, without ids, times and places."""
        await asyncio.sleep(15)
        view = self.view
        volumes = (volume for host in self.world.hosts.values() for volume in host.engine.volumes.items())
        return {
            "services": {service.spec.name: self._without_ids(service.spec) for service in view.services},
            "tasks": sorted(
                (t.service_name, *t.spec.container_spec.env) for t in view.tasks if is_running(t)
            ),
            "networks": sorted(network.spec.name for network in view.networks),
            "files": {f.spec.name: f.spec.data for f in (*view.secrets, *view.configs) if not f.replaced_by},
            "volumes": sorted((name, copy.data) for name, copy in volumes),
            "claims": sorted(claim.spec.name for claim in view.volume_claims),
            "nodes": {node.id: deepcopy(node.spec) for node in view.nodes},
            "upgraded": sorted(self.upgraded),
            "boots": dict(self.boots),
        }

    def _without_ids(self, spec: pb.ServiceSpec) -> pb.ServiceSpec:
        spec = deepcopy(spec)
        task = spec.task_template
        # A restart that is repeated restarts again.
        task.force_update = min(task.force_update, 1)
        for attachment in task.networks:
            attachment.target = self.view.networks.get(attachment.target).spec.name
        for secret in task.container_spec.secrets:
            secret.secret_id = self.view.secrets.get(secret.secret_id).spec.data.hex()
        for config in task.container_spec.configs:
            config.config_id = self.view.configs.get(config.config_id).spec.data.hex()
        return spec

    @contextmanager
    def hosts(self) -> Iterator[None]:
        """Hosts with an engine and without ssh, which have an old version until they are upgraded."""
        prepare, crash = ControlBase._prepare, self.world.crash

        def with_version(control: ControlBase, value: Any) -> None:
            prepare(control, value)
            if isinstance(value, pb.Node):
                is_new = value.id in self.upgraded
                value.description.swarmlet_version = version.current() if is_new else _OLD_VERSION
                value.description.engine.runtime = "docker"

        def count_boot(name: str, *, power: bool = False) -> None:
            self.boots[name] += power
            crash(name, power=power)

        def addresses(host: Host) -> set[str]:
            return {host.destination.host, self.addresses.get(host.destination.host, "")}

        with ExitStack() as stack:
            for patch in (
                hosts_without_ssh(self.world, set()),
                mock.patch.object(upgrade, "is_begun", rolling.is_begun),
                mock.patch.object(Host, "activate", lambda host: self.upgraded.add(host.destination.host)),
                mock.patch.object(Host, "addresses", property(addresses)),
                mock.patch.object(ControlBase, "_prepare", with_version),
                mock.patch.object(self.world, "crash", count_boot),
                mock.patch.object(session, "share", lambda _: None),
                mock.patch.object(enroll, "parallel_failures_of", failures_of),
                mock.patch.object(node_install, "diagnose_new_nodes", lambda _: True),
                mock.patch.object(recovery, "diagnose_new_nodes", lambda _: True),
                mock.patch.object(import_steps, "OldServer", _OldServer),
            ):
                stack.enter_context(patch)
            yield


class _OldServer:
    """Docker Compose has left the project's volumes there, with a file each."""

    def __init__(self, _address: str, project: str) -> None:
        volume = {"Labels": {"com.docker.compose.project": project}, "Options": None}
        self.volumes = lambda: {f"{project}_{name}": volume for name in ("data", "uploads")}
        self.containers, self.opened, self.create_marker = list, nullcontext, lambda: "marker"

    def first_entries(self, source: str) -> list[tarfile.TarInfo]:
        folder, file = tarfile.TarInfo("data"), tarfile.TarInfo(f"data/{source}")
        folder.type = tarfile.DIRTYPE
        return [folder, file] if source in self.volumes() else []

    @contextmanager
    def archive(self, source: str, _part: str = "") -> Iterator[io.BytesIO]:
        packed = io.BytesIO()
        with tarfile.open(fileobj=packed, mode="w") as archive:
            for member in self.first_entries(source):
                archive.addfile(member)
        yield io.BytesIO(packed.getvalue())


@asynccontextmanager
async def trial(directory: Path) -> AsyncIterator[Trial]:
    world = ClusterWorld(
        0, managers=1, workers=3, heartbeat_seconds=5, election_seconds=5, new_engine=VolumeEngine
    )
    subject = Trial(world, directory)
    with exceptions_are_violations(world), subject.hosts():
        try:
            await world.form()
            await asyncio.sleep(1.0)
            yield subject
            assert not world.invariants.violations, world.invariants.violations
        finally:
            world.close()
