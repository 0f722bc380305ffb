"""Loads a dump into new volumes: starts the service's program on them, and runs its `restore_command` there.

The program runs as a one-off task without the service's networks and ports. So no client reaches a database
that is half loaded, and a command that names the service does not reach the one that is in use.
A status of 0 is not enough: the data has to be in the new volumes, and a database must have the dump's rows.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from datetime import datetime
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.control.agents import AgentCaller, InputPipe
from swarmlet.control.operations.restic import Restic
from swarmlet.control.operations.runs import Runs
from swarmlet.control.operations.volume_calls import call_node
from swarmlet.rules.backups.coverage import inner_volumes, mount_with
from swarmlet.rules.backups.databases import DATABASES, Database, in_shell, restore_command
from swarmlet.rules.backups.dump_text import ClientErrors, DumpContents
from swarmlet.rules.backups.layout import dump_path
from swarmlet.rules.project_files import COPIES_LABEL, is_folder
from swarmlet.rules.volumes import volume_names
from swarmlet.store.one_off import one_off_task
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables
from swarmlet.util.task_set import first_of

READY_TIMEOUT_SECONDS = 120.0
"""After that the command runs anyway: not every program listens."""
INIT_TIMEOUT_SECONDS = 900.0
"""Instead, for a `database`, whose init scripts may take long."""
PROBE_SECONDS = 0.5
STOP_GRACE_PERIOD_NS = 60 * 10**9
OUTPUT_BYTES_MAX = 1000
RESULT_BYTES_MAX = 4 << 20
CHUNK_BYTES = 256 << 10
EMPTY_VOLUME_BYTES = 4096
"""What a directory takes."""
_UNREAD_STATUS = 213
# The input ends only once restic has succeeded. pg_restore does not wait for that.
_THEN_THE_REST = f'"$@" || exit; if IFS= read -r rest || [ -n "$rest" ]; then exit {_UNREAD_STATUS}; fi'
_HAS_NO_FILE = 'command -v find >/dev/null && ! find "$@" | read -r _ && echo none'
# The images of PostgreSQL, MySQL and MongoDB first run a temporary server, which listens on loopback at most.
_LISTENS = (
    "for file in /proc/net/tcp /proc/net/tcp6; do [ -e $file ] || continue; "
    "while read -r _ address _ state _; do case $state/$address in "
    "0A/??????7F:* | 0A/000000000000000000000000010*) ;; 0A/*) exit 0 ;; esac; done <$file; done; exit 1"
)


class Loaded(NamedTuple):
    warnings: Sequence[str] = ()
    tables: int = 0
    rows: int = 0
    """Both are counted only for a `database`."""


class _Result(NamedTuple):
    status: int
    output: bytes
    errors: ClientErrors


@dataclass
class DumpLoader:
    """For one dump. `filled` has the new volumes by the present ones."""

    store: Store
    agents: AgentCaller
    runs: Runs
    restic: Restic
    service: pb.Service
    node_id: str
    filled: Mapping[str, str]
    task: pb.Task = field(default_factory=pb.Task)
    """The program's task, as it was last seen."""
    _started: asyncio.Event = field(default_factory=asyncio.Event)

    async def load(self, snapshot: pb.BackupSnapshot, now: datetime) -> Loaded:
        """Raises FailedPrecondition."""
        ended = await first_of(self._run_program(now), self._load(snapshot))
        loaded: Loaded = [each.result() for each in ended][-1]
        return loaded

    async def _run_program(self, now: datetime) -> None:
        """Runs until it is cancelled."""

        def make_task(view: Tables, task_id: str) -> pb.Task:
            self.task = _loading_task(view, self.service, task_id, self.node_id, self.filled, now)
            return self.task

        output = b""
        async with aclosing(self.runs.run_task(make_task, _no_input(), pb.ExecSpec())) as responses:
            async for response in responses:
                self._started.set()
                output = (output + response.stdout + response.stderr)[-OUTPUT_BYTES_MAX:]
        raise FailedPrecondition(f"{self.service.spec.name} ended while its dump was loaded{_quoted(output)}")

    async def _load(self, snapshot: pb.BackupSnapshot) -> Loaded:
        await self._started.wait()
        while not self.task.status.container_status.container_id:
            await asyncio.sleep(PROBE_SECONDS)
            self.task = self.store.view.tasks.get(self.task.id) or self.task
        if database := DATABASES.get(self.service.spec.backup.database):
            return await self._load_database(snapshot, database)
        kind, *test = self.service.spec.task_template.container_spec.healthcheck.test or ["NONE"]
        checks = {"CMD": [test], "CMD-SHELL": [["sh", "-c", *test]]}.get(kind, [])
        await self._until_passed([["sh", "-c", _LISTENS], *checks], READY_TIMEOUT_SECONDS)
        warnings = await self._run_command(snapshot, None)
        await self._check_volumes()
        return Loaded(warnings)

    async def _load_database(self, snapshot: pb.BackupSnapshot, database: Database) -> Loaded:
        name, contents = self.service.spec.name, DumpContents(self.service.spec.backup.database)
        await self._until_passed([["sh", "-c", _LISTENS]], INIT_TIMEOUT_SECONDS)
        await self._until_passed([in_shell(database.query)], READY_TIMEOUT_SECONDS)
        self._check_directory((await self._query(database.prepare)).decode(errors="replace").strip())
        warnings = await self._run_command(snapshot, contents)
        if database.last_words not in contents.end:
            raise FailedPrecondition(
                f"the dump of {name} is truncated, or was not made by its present settings. To load the dump "
                "of another command, give the service that command and its restore command again"
            )
        counts = (await self._query(database.query, contents.count_queries())).split()
        # A table of an extension may have rows that no dump has.
        for table, count in zip(contents.tables, counts, strict=True):
            if int(count) < table.rows:
                raise FailedPrecondition(
                    f"table {table.name.decode(errors='replace')} of {name} has {int(count)} rows after the "
                    f"loading, and {table.rows} in the dump"
                )
        rows = sum(table.rows for table in contents.tables)
        return Loaded(warnings if rows else [*warnings, "the dump has no rows"], len(contents.tables), rows)

    async def _run_command(self, snapshot: pb.BackupSnapshot, contents: DumpContents | None) -> list[str]:
        """Pipes the dump into the restore command, and into `contents`. Returns warnings."""
        inputs = InputPipe()
        is_sent = False

        async def send() -> None:
            nonlocal is_sent
            arguments = ["dump", "--no-lock", snapshot.id, dump_path(snapshot.service)]
            async with aclosing(self.restic.stream(arguments, node_id=self.node_id)) as chunks:
                async for chunk in chunks:
                    if contents is not None:
                        contents.feed(chunk)
                    await inputs.put(pb.ExecInput(stdin=chunk))
            is_sent = True
            await inputs.put(pb.ExecInput(stdin_closed=True))
            await asyncio.Future()

        command = ["sh", "-c", _THEN_THE_REST, "sh", *in_shell(restore_command(self.service.spec.backup))]
        ended = await first_of(send(), self._exec(command, inputs))
        status, _, errors = [each.result() for each in ended][-1]
        what, said = f"the restore command of {self.service.spec.name}", _quoted(errors.end)
        if status not in (0, _UNREAD_STATUS):
            raise FailedPrecondition(f"{what} failed with status {status}{said}")
        if status or not is_sent:
            raise FailedPrecondition(f"{what} ended before it had read the whole dump{said}")
        if errors.first_error:
            raise FailedPrecondition(
                f"{what} went on after an error, so data may be missing{_quoted(errors.first_error)}\n"
                f'A dump of pg_dumpall loads whole after "swarmlet service update --backup-database postgres '
                f'{self.service.spec.name}", or with "database: postgres" instead of both commands'
            )
        return [f"{what} succeeded, but wrote to standard error{said}"] if said else []

    def _check_directory(self, directory: str) -> None:
        """Raises FailedPrecondition unless the database's data directory is in a new volume."""
        unnamed = [pb.Mount(target=each.target) for each in self.task.status.container_status.unnamed_volumes]
        mounts = [*unnamed, *self.task.spec.container_spec.mounts]
        if mount_with(mounts, directory).source not in self.filled.values():
            raise FailedPrecondition(
                f"{self.service.spec.name} keeps its data in {directory}, which is not in the volume "
                f"{', '.join(self.filled)}: mount the volume at that path, and restore again"
            )

    async def _check_volumes(self) -> None:
        """Raises FailedPrecondition if the data has not gone into the new volumes."""
        for name, reason in inner_volumes(self.service.spec, self.task):
            if await has_data(self.store.view, self.agents, self.node_id, name):
                raise FailedPrecondition(f"{reason}, and restore again")
        mounts = self.task.spec.container_spec.mounts
        targets = [mount.target for mount in mounts if mount.source in self.filled.values()]
        others = [mount.target for mount in mounts if mount.target not in targets]
        pruned = [word for path in others for word in ("-path", path, "-prune", "-o")]
        probe = ["sh", "-c", _HAS_NO_FILE, "sh", *targets, *pruned, "-type", "f", "-print"]
        if (await self._exec(probe, _input(b""))).output:
            raise FailedPrecondition(
                f"the dump was loaded, but there is no file in {', '.join(targets)}: mount the volume "
                f"{', '.join(self.filled)} where {self.service.spec.name} keeps its data, and restore again"
            )

    async def _until_passed(self, probes: Sequence[Sequence[str]], timeout_seconds: float) -> None:
        """Waits until each probe has succeeded, or the time is up."""
        try:
            async with asyncio.timeout(timeout_seconds):
                for probe in probes:
                    while (await self._exec(probe)).status:  # noqa: ASYNC110 - only a probe can tell
                        await asyncio.sleep(PROBE_SECONDS)
        except TimeoutError:
            return

    async def _query(self, script: str, statements: bytes = b"") -> bytes:
        status, output, errors = await self._exec(in_shell(script), _input(statements))
        if status:
            name = self.service.spec.name
            raise FailedPrecondition(f"a query of the new database of {name} failed{_quoted(errors.end)}")
        return output

    async def _exec(
        self, command: Sequence[str], inputs: AsyncIterator[pb.ExecInput] | None = None
    ) -> _Result:
        """Runs a command beside the program. One without input is a probe, and never raises."""
        spec = pb.ExecSpec(command=command, stdin=inputs is not None)
        call = pb.AgentCall(exec=pb.ExecCall(task_id=self.task.id, spec=spec))
        output, errors = bytearray(), ClientErrors()
        try:
            async with aclosing(self.agents.call(self.node_id, call, inputs)) as responses:
                async for response in responses:
                    output += response.exec.stdout[: RESULT_BYTES_MAX - len(output)]
                    errors.feed(response.exec.stderr)
                    if response.exec.HasField("exit_code"):
                        errors.feed(b"\n")
                        return _Result(response.exec.exit_code, bytes(output), errors)
        except SwarmletError as error:
            if inputs is None:
                # If the program has ended, its own output says why.
                return _Result(1, b"", errors)
            raise FailedPrecondition(f"node {self.store.view.hostname(self.node_id)}: {error}") from error
        raise FailedPrecondition(f"node {self.store.view.hostname(self.node_id)} did not finish the command")


async def inspect_volume(view: Tables, agents: AgentCaller, node_id: str, name: str) -> pb.VolumeFacts:
    async with aclosing(call_node(view, agents, node_id, pb.VolumeCall(name=name, inspect=True))) as answers:
        return (await anext(answers)).facts


async def has_data(view: Tables, agents: AgentCaller, node_id: str, name: str) -> bool:
    return (await inspect_volume(view, agents, node_id, name)).size_bytes > EMPTY_VOLUME_BYTES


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
    # In place of a project's folder, the task gets a copy of the files for itself.
    container.labels[COPIES_LABEL] = ""
    for mount in list(filter(is_folder, container.mounts)):
        for config in (config for config in container.configs if config.file.name == mount.target):
            config.file.writable = not mount.read_only
        container.mounts.remove(mount)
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


async def _input(data: bytes) -> AsyncIterator[pb.ExecInput]:
    for start in range(0, len(data), CHUNK_BYTES):
        yield pb.ExecInput(stdin=data[start : start + CHUNK_BYTES])
    yield pb.ExecInput(stdin_closed=True)
    await asyncio.Future()


async def _no_input() -> AsyncIterator[pb.ExecInput]:
    await asyncio.Future()
    yield pb.ExecInput()


def _quoted(output: bytes) -> str:
    text = output.decode(errors="replace").strip()
    return f":\n{text}" if text else ""
