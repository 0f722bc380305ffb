"""Loads a dump into new volumes: starts the service's program on them, and runs its `restore_command` there.

The program runs as a one-off task without the service's networks and ports. So no client reaches a database
that is half loaded, and a command that names the service does not reach the one that is in use.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.backups.layout import dump_path
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.api.volumes import volume_names
from swarmlet.control.agents import AgentCaller
from swarmlet.control.resources.restic import Restic
from swarmlet.control.resources.runs import Runs
from swarmlet.store.one_off import one_off_task
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables
from swarmlet.util.task_set import first_of

READY_TIMEOUT_SECONDS = 120.0
"""After that the command runs anyway: not every program listens."""
PROBE_SECONDS = 0.5
STOP_GRACE_PERIOD_NS = 60 * 10**9
OUTPUT_BYTES_MAX = 1000
# The images of PostgreSQL, MySQL and MongoDB first run a temporary server, which listens on loopback at most.
_LISTENS = (
    "for file in /proc/net/tcp /proc/net/tcp6; do [ -e $file ] || continue; "
    "while read -r _ address _ state _; do case $state/$address in "
    "0A/??????7F:* | 0A/000000000000000000000000010*) ;; 0A/*) exit 0 ;; esac; done <$file; done; exit 1"
)


@dataclass
class DumpLoader:
    """For one dump."""

    store: Store
    agents: AgentCaller
    runs: Runs
    restic: Restic
    service: pb.Service
    node_id: str
    _task_id: str = ""
    _started: asyncio.Event = field(default_factory=asyncio.Event)

    async def load(self, snapshot: pb.BackupSnapshot, filled: Mapping[str, str], now: datetime) -> list[str]:
        """Returns warnings. `filled` has the new volumes by the present ones. Raises FailedPrecondition."""
        ended = await first_of(self._run_program(filled, now), self._run_command(snapshot))
        warnings: list[str] = [each.result() for each in ended][-1]
        return warnings

    async def _run_program(self, filled: Mapping[str, str], now: datetime) -> None:
        """Runs until it is cancelled."""

        def make_task(view: Tables, task_id: str) -> pb.Task:
            self._task_id = task_id
            return _loading_task(view, self.service, task_id, self.node_id, filled, now)

        output = b""
        async with aclosing(self.runs.run_task(make_task, _no_input(), pb.ExecSpec())) as responses:
            async for response in responses:
                self._started.set()
                output = (output + response.stdout + response.stderr)[-OUTPUT_BYTES_MAX:]
        raise FailedPrecondition(f"{self.service.spec.name} ended while its dump was loaded{_quoted(output)}")

    async def _run_command(self, snapshot: pb.BackupSnapshot) -> list[str]:
        await self._started.wait()
        await self._until_ready()
        inputs: asyncio.Queue[pb.ExecInput] = asyncio.Queue(1)
        is_sent = False

        async def send() -> None:
            nonlocal is_sent
            arguments = ["dump", "--no-lock", snapshot.id, dump_path(snapshot.service)]
            async with aclosing(self.restic.stream(arguments, node_id=self.node_id)) as chunks:
                async for chunk in chunks:
                    await inputs.put(pb.ExecInput(stdin=chunk))
            is_sent = True
            await inputs.put(pb.ExecInput(stdin_closed=True))
            await asyncio.Future()

        async def queued() -> AsyncIterator[pb.ExecInput]:
            while True:
                yield await inputs.get()

        command = ["sh", "-c", self.service.spec.backup.restore_command]
        ended = await first_of(send(), self._exec(command, queued()))
        status, errors = [each.result() for each in ended][-1]
        what = f"the restore command of {self.service.spec.name}"
        if status:
            raise FailedPrecondition(f"{what} failed with status {status}{_quoted(errors)}")
        if not is_sent:
            raise FailedPrecondition(f"{what} ended before it had read the whole dump{_quoted(errors)}")
        return [f"{what} succeeded, but wrote to standard error{_quoted(errors)}"] if errors.strip() else []

    async def _until_ready(self) -> None:
        """Waits until the program listens at a TCP port, and passes the service's health check."""
        kind, *test = self.service.spec.task_template.container_spec.healthcheck.test or ["NONE"]
        checks = {"CMD": [test], "CMD-SHELL": [["sh", "-c", *test]]}.get(kind, [])
        try:
            async with asyncio.timeout(READY_TIMEOUT_SECONDS):
                for probe in (["sh", "-c", _LISTENS], *checks):
                    while (await self._exec(probe))[0]:  # noqa: ASYNC110 - only a probe can tell
                        await asyncio.sleep(PROBE_SECONDS)
        except TimeoutError:
            return

    async def _exec(
        self, command: Sequence[str], inputs: AsyncIterator[pb.ExecInput] | None = None
    ) -> tuple[int, bytes]:
        """Returns the command's exit status, and the end of its standard error."""
        spec = pb.ExecSpec(command=command, stdin=inputs is not None)
        call = pb.AgentCall(exec=pb.ExecCall(task_id=self._task_id, spec=spec))
        errors = b""
        try:
            async with aclosing(self.agents.call(self.node_id, call, inputs)) as responses:
                async for response in responses:
                    errors = (errors + response.exec.stderr)[-OUTPUT_BYTES_MAX:]
                    if response.exec.HasField("exit_code"):
                        return response.exec.exit_code, errors
        except SwarmletError as error:
            if inputs is None:
                # If the program has ended, its own output says why.
                return 1, b""
            raise FailedPrecondition(f"node {self.store.view.hostname(self.node_id)}: {error}") from error
        raise FailedPrecondition(f"node {self.store.view.hostname(self.node_id)} did not finish the command")


def _loading_task(
    view: Tables, service: pb.Service, task_id: str, node_id: str, filled: Mapping[str, str], now: datetime
) -> pb.Task:
    task = one_off_task(view, service, pb.ONE_OFF_RUN, task_id, now)
    task.node_id = node_id
    task.spec.placement.pin_volumes = False
    del task.spec.networks[:]
    task.spec.log_driver.CopyFrom(pb.Driver(name="none"))
    container = task.spec.container_spec
    container.stop_grace_period_ns = STOP_GRACE_PERIOD_NS
    present = (view.nodes.get(node_id) or pb.Node()).description.volumes.names
    for mount in container.mounts:
        name = _local_name(task, mount)
        if name in filled:
            mount.source = filled[name]
            # With a device among them, it would be the present data again.
            mount.volume_options.ClearField("driver_config")
        elif mount.type == pb.MOUNT_TYPE_BIND:
            mount.read_only = True
        elif mount.type == pb.MOUNT_TYPE_VOLUME and mount.source:
            is_missing = bool(name) and name not in present
            if is_missing or not mount.read_only:
                mount.CopyFrom(pb.Mount(type=pb.MOUNT_TYPE_TMPFS, target=mount.target))
    return task


def _local_name(task: pb.Task, mount: pb.Mount) -> str:
    """Returns the name of the mount's local volume, with its template expanded; empty for other mounts."""
    alone = pb.Task()
    alone.CopyFrom(task)
    del alone.spec.container_spec.mounts[:]
    alone.spec.container_spec.mounts.append(mount)
    return "".join(volume_names(alone))


async def _no_input() -> AsyncIterator[pb.ExecInput]:
    await asyncio.Future()
    yield pb.ExecInput()


def _quoted(output: bytes) -> str:
    text = output.decode(errors="replace").strip()
    return f":\n{text}" if text else ""
