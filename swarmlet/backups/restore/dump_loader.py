"""Loads a dump into new volumes: starts a service's program on them, and pipes the dump into a command there.

The program runs as a one-off task without a network. So no client reaches a database that is half loaded,
and its commands reach neither the server that is in use nor that server's archive.
A status of 0 is not enough: the dump must be whole, the data has to be in the new volumes, and a database
must have the dump's rows.
A restore, a restore into another volume and a rehearsal differ only in the service and volumes they give it.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, NamedTuple

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.backups.databases.accounts import (
    Accounts,
    account_warnings,
    kept_passwords,
    load_input,
    parse_accounts,
)
from swarmlet.backups.databases.databases import (
    DATABASES,
    Database,
    asks_for_restart,
    for_target,
    in_shell,
    reported_warnings,
)
from swarmlet.backups.databases.default_method import backup_policy
from swarmlet.backups.databases.dump_formats import DumpReader
from swarmlet.backups.databases.dump_text import DumpContents, leading_comments
from swarmlet.backups.restore.dump_sources import DumpSource
from swarmlet.backups.restore.scratch_volumes import ScratchVolumes
from swarmlet.backups.restore.task_commands import PROBE_SECONDS, TaskCommands, quoted, serving_tasks
from swarmlet.control.agents import AgentCaller, InputPipe
from swarmlet.control.operations.runs import Runs
from swarmlet.control.operations.volume_calls import has_data
from swarmlet.rules.data.backup_coverage import inner_volumes, mount_with
from swarmlet.rules.data.project_files import COPIES_LABEL, is_folder
from swarmlet.rules.data.volumes import volume_names
from swarmlet.store.one_off import one_off_task
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables
from swarmlet.util.task_set import first_of

READY_TIMEOUT_SECONDS = 120.0
"""How long to wait for the program to listen. Then the command runs anyway: not every program listens."""
INIT_TIMEOUT_SECONDS = 900.0
"""The same for a `database`, whose init scripts may take long."""
ACCOUNTS_TIMEOUT_SECONDS = 30.0
"""For the running server, which may be in any state when somebody restores it."""
STOP_GRACE_PERIOD_NS = 60 * 10**9
OUTPUT_BYTES_MAX = 1000
_NO_NETWORK = "none"
_UNREAD_STATUS = 213
# The input ends only once its source has succeeded. pg_restore does not wait for that.
_RUN_AND_EXPECT_EOF = f'"$@" || exit; if IFS= read -r rest || [ -n "$rest" ]; then exit {_UNREAD_STATUS}; fi'
_PRINT_MISSING = 'for each; do command -v "$each" >/dev/null || echo "$each"; done'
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


class _ProgramEnded(FailedPrecondition):
    """The service's program, started to load a dump, has exited on its own."""


@dataclass
class DumpLoader:
    """Loads one dump. `filled` maps each present volume's name to that of its new volume."""

    store: Store
    agents: AgentCaller
    runs: Runs
    scratch: ScratchVolumes
    now: Callable[[], datetime]
    service: pb.Service
    policy: pb.BackupPolicy
    """Has the `database` or the `restore_command`."""
    dump: DumpSource
    node_id: str
    filled: Mapping[str, str]
    target: str
    """The volume that the user has named."""
    is_copy: bool
    """Whether the dump is not the service's own."""
    unnamed_volumes: set[str] = field(default_factory=set)
    """The anonymous volumes that the program's tasks have created."""
    _task: pb.Task = field(default_factory=pb.Task)
    _warnings: list[str] = field(default_factory=list)
    _reader: DumpReader = field(init=False)
    _comments: bytes = b""
    """The dump's first lines."""
    _is_dump_consumed: bool = False
    """Whether the dump is being read, which is possible only once."""

    async def load(self) -> Loaded:
        """Loads the dump into the new volumes, and verifies the result. Raises FailedPrecondition."""
        database = DATABASES.get(self.policy.database)
        self._reader = DumpReader(await self.dump.head())
        target = self.policy.database or backup_policy(self.service.spec).database
        self._reader.check_head(target, is_loaded_by_command=database is None)
        if database is None:
            return await self._with_program_running(self._load_by_command())
        if database.configure:
            self._comments = leading_comments(self._reader.head)
        if loaded := await self._with_program_running(self._configure_or_load(database)):
            return loaded
        # The load may need the settings, such as a preloaded library. And a server that does not start with
        # them must be found now, while the present data is still in use.
        await self.scratch.until_unused(self.filled.values())
        try:
            return await self._with_program_running(self._load_database(database))
        except _ProgramEnded as error:
            if self._is_dump_consumed:
                raise
            self._warnings[:] = [
                "the settings in the dump's first lines are left out, because the server does not start with "
                f"them: {error.message}"
            ]
        await self.scratch.remove(self.filled.values(), self.node_id)
        return await self._with_program_running(self._initialize_and_load(database))

    async def _with_program_running[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Starts the service's program, awaits the coroutine, and stops the program. Raises _ProgramEnded."""
        started = asyncio.Event()

        async def once_started() -> T:
            await started.wait()
            while not self._task.status.container_status.container_id:
                await asyncio.sleep(PROBE_SECONDS)
                self._task = self.store.view.tasks.get(self._task.id) or self._task
            self.unnamed_volumes |= {
                volume.name for volume in self._task.status.container_status.unnamed_volumes
            }
            return await coroutine

        try:
            done_tasks = await first_of(self._run_program(started), once_started())
        finally:
            coroutine.close()
        result: T = [task.result() for task in done_tasks][-1]
        return result

    async def _run_program(self, started: asyncio.Event) -> None:
        """Runs the service's program as a one-off task until cancelled. Raises _ProgramEnded if it exits."""

        def make_task(view: Tables, task_id: str) -> pb.Task:
            self._task = _loading_task(view, self.service, task_id, self.node_id, self.filled, self.now())
            return self._task

        output = b""
        async with aclosing(self.runs.run_task(make_task, _no_input(), pb.ExecSpec())) as responses:
            async for response in responses:
                started.set()
                output = (output + response.stdout + response.stderr)[-OUTPUT_BYTES_MAX:]
        raise _ProgramEnded(f"{self.service.spec.name} ended before its dump was loaded{quoted(output)}")

    @property
    def _commands(self) -> TaskCommands:
        return TaskCommands(self.store.view, self.agents, self._task)

    async def _load_by_command(self) -> Loaded:
        """Waits for the program, pipes the dump into `restore_command`, and checks the volumes for data."""
        kind, *test = self.service.spec.task_template.container_spec.healthcheck.test or ["NONE"]
        checks = {"CMD": [test], "CMD-SHELL": [["sh", "-c", *test]]}.get(kind, [])
        await self._commands.until_passed([["sh", "-c", _LISTENS], *checks], READY_TIMEOUT_SECONDS)
        await self._pipe_dump(self.policy.restore_command)
        await self._check_volumes()
        if self._reader.has_no_table:
            self._warnings.append("the dump has no tables")
        if self.is_copy:
            self._warnings.append(
                "if the dump has accounts, the restore command may have set their passwords"
            )
        return Loaded(self._warnings)

    async def _configure_or_load(self, database: Database) -> Loaded | None:
        """Applies the dump's settings and loads it. Returns None instead if the server must restart first."""
        await self._until_initialized(database)
        if self._comments:
            output = await self._commands.query(database.configure, self._comments)
            self._warnings += reported_warnings(output)
            if asks_for_restart(output):
                return None
        return await self._load_database(database)

    async def _initialize_and_load(self, database: Database) -> Loaded:
        await self._until_initialized(database)
        return await self._load_database(database)

    async def _until_initialized(self, database: Database) -> None:
        """Waits for the end of the init scripts, and checks that the server is on the new volumes."""
        commands = self._commands
        await self._check_client(database)
        await commands.until_passed([["sh", "-c", _LISTENS]], INIT_TIMEOUT_SECONDS)
        await commands.until_passed([in_shell(database.query)], READY_TIMEOUT_SECONDS)
        self._check_directory((await commands.query(database.directory)).decode(errors="replace").strip())

    async def _check_client(self, database: Database) -> None:
        """Raises FailedPrecondition if the image lacks the database's client."""
        clients = [known_database.client for known_database in DATABASES.values()]
        lookup = await self._commands.run(["sh", "-c", _PRINT_MISSING, "sh", *clients])
        missing = lookup.output.decode(errors="replace").split()
        if database.client in missing:
            others = [
                known_database.title
                for known_database in DATABASES.values()
                if known_database.client not in missing
            ]
            raise FailedPrecondition(
                f"service {self.service.spec.name} cannot load a dump of {database.title}: its image has "
                f"no {database.client}" + (f", but the programs of {others[0]}" if others else "")
            )

    async def _load_database(self, database: Database) -> Loaded:
        """Empties the new server, loads the dump with the kept passwords, and verifies its end and rows."""
        commands = self._commands
        contents = DumpContents(self.policy.database)
        await commands.until_passed([in_shell(database.query)], READY_TIMEOUT_SECONDS)
        running = await self._running_accounts(database)
        new = parse_accounts(await commands.query(database.accounts))
        kept_accounts = kept_passwords(running, new, is_copy=self.is_copy)
        await commands.query(database.prepare)
        output = await self._pipe_dump(
            for_target(database.load, is_copy=self.is_copy), load_input(kept_accounts), contents
        )
        if database.end_marker not in contents.end:
            raise FailedPrecondition(
                f'the dump is truncated, or was not made as "database: {self.policy.database}" makes it. '
                f"{self._recovery_advice()}"
            )
        await self._check_rows(database, contents)
        restored = parse_accounts(await commands.query(database.accounts))
        self._warnings += account_warnings(
            dumped=parse_accounts(output),
            restored=restored,
            running=running,
            kept_accounts=kept_accounts,
            is_copy=self.is_copy,
        )
        if self._comments:
            output += await commands.query(
                for_target(database.authorize, is_copy=self.is_copy), self._comments
            )
        self._warnings += reported_warnings(output)
        rows = sum(table.rows for table in contents.tables)
        if not rows:
            self._warnings.append("the dump has no rows")
        return Loaded(self._warnings, len(contents.tables), rows)

    async def _running_accounts(self, database: Database) -> Accounts:
        """Returns the accounts of the service's server that is in use; none if it does not answer."""
        view = self.store.view
        for task in serving_tasks(view, self.service.id)[:1]:
            with suppress(FailedPrecondition, TimeoutError):
                async with asyncio.timeout(ACCOUNTS_TIMEOUT_SECONDS):
                    return parse_accounts(
                        await TaskCommands(view, self.agents, task).query(database.accounts)
                    )
        return {}

    async def _check_rows(self, database: Database, contents: DumpContents) -> None:
        """Raises FailedPrecondition if a loaded table has fewer rows than the dump."""
        counts = (await self._commands.query(database.query, contents.count_queries())).split()
        # A table of an extension may have rows that no dump has.
        for table, count in zip(contents.tables, counts, strict=True):
            if int(count) < table.rows:
                raise FailedPrecondition(
                    f"table {table.name.decode(errors='replace')} of {self.service.spec.name} has "
                    f"{int(count)} rows after the loading, and {table.rows} in the dump. "
                    f"{self._recovery_advice()}"
                )

    async def _pipe_dump(
        self, script: str, first: bytes = b"", contents: DumpContents | None = None
    ) -> bytes:
        """Pipes `first` and the dump into the script, and the dump into `contents`. Returns the output."""
        inputs = InputPipe()
        is_sent = False
        self._is_dump_consumed = True

        async def send() -> None:
            nonlocal is_sent
            if first:
                await inputs.put(pb.ExecInput(stdin=first))
            async with aclosing(self._checked_chunks()) as chunks:
                async for chunk in chunks:
                    if contents is not None:
                        contents.feed(chunk)
                    await inputs.put(pb.ExecInput(stdin=chunk))
            is_sent = True
            await inputs.put(pb.ExecInput(stdin_closed=True))
            await asyncio.Future()

        command = ["sh", "-c", _RUN_AND_EXPECT_EOF, "sh", *in_shell(script)]
        done_tasks = await first_of(send(), self._commands.run(command, inputs))
        status, output, errors = [task.result() for task in done_tasks][-1]
        subject = f"the restore command of {self.service.spec.name}"
        stderr = quoted(errors.end)
        if status not in (0, _UNREAD_STATUS):
            raise FailedPrecondition(
                f"{subject} failed with status {status}{stderr}\n{self._recovery_advice()}"
            )
        if status or not is_sent:
            raise FailedPrecondition(
                f"{subject} ended before it had read the whole dump{stderr}\n{self._recovery_advice()}"
            )
        if errors.first_error:
            raise FailedPrecondition(
                f"{subject} went on after an error, so data may be missing{quoted(errors.first_error)}\n"
                f"{self._recovery_advice()}"
            )
        if stderr:
            self._warnings.append(f"{subject} succeeded, but wrote to standard error{stderr}")
        return bytes(output)

    async def _checked_chunks(self) -> AsyncGenerator[bytes]:
        """Yields the dump. Raises FailedPrecondition instead of ending if it is truncated or has no data."""
        async with aclosing(self.dump.chunks()) as chunks:
            async for chunk in chunks:
                if data := self._reader.take(chunk):
                    yield data
        if self._reader.is_truncated:
            raise FailedPrecondition(
                f"the dump is truncated: it lacks the last lines of a dump of {self._reader.database}. "
                f"{self.dump.replacement}"
            )
        # A service's own backup may rightly be of a database that was empty.
        if self.is_copy and self._reader.has_no_table:
            raise FailedPrecondition(
                "the dump has no tables and no rows: check which database it was made of"
            )

    def _recovery_advice(self) -> str:
        """Returns what the user can do about a dump that does not load."""
        database = DATABASES.get(self.policy.database)
        if database is not None and self._reader.database not in ("", database.title, database.family):
            return (
                f"This is a dump of {self._reader.database}, and the service has {database.title}. Dump the "
                "application's database without the accounts, and load that with --file and --command"
            )
        if self._reader.needs_other_command(self.policy.restore_command):
            return self._reader.advice
        load = f'load it with "swarmlet volume restore --file FILE {self.target}"'
        if self.policy != backup_policy(self.service.spec):
            load += f" and --database {self.policy.database}" if self.policy.database else " and --command"
        if self.policy.database:
            other = "For the dump of another command, give --command with the one that reads it"
        else:
            other = (
                "The image's init scripts run first, so the dump must drop what they make, as with "
                "--clean --if-exists. For a dump of pg_dumpall, give --database postgres"
            )
        return f"To go on, {self.dump.correction}, and {load}. {other}"

    def _check_directory(self, directory: str) -> None:
        """Raises FailedPrecondition unless the database's data directory is in a new volume."""
        unnamed = [
            pb.Mount(target=volume.target) for volume in self._task.status.container_status.unnamed_volumes
        ]
        mounts = [*unnamed, *self._task.spec.container_spec.mounts]
        if mount_with(mounts, directory).source not in self.filled.values():
            raise FailedPrecondition(
                f"{self.service.spec.name} keeps its data in {directory}, which is not in the volume "
                f"{', '.join(self.filled)}: mount the volume at that path, and restore again"
            )

    async def _check_volumes(self) -> None:
        """Raises FailedPrecondition if the data has not gone into the new volumes."""
        for name, reason in inner_volumes(self.service.spec, self._task):
            if await has_data(self.store.view, self.agents, self.node_id, name):
                raise FailedPrecondition(f"{reason}, and restore again")
        mounts = self._task.spec.container_spec.mounts
        targets = [mount.target for mount in mounts if mount.source in self.filled.values()]
        others = [mount.target for mount in mounts if mount.target not in targets]
        pruned = [word for path in others for word in ("-path", path, "-prune", "-o")]
        probe = ["sh", "-c", _HAS_NO_FILE, "sh", *targets, *pruned, "-type", "f", "-print"]
        if (await self._commands.run(probe, b"")).output:
            raise FailedPrecondition(
                f"the dump was loaded, but there is no file in {', '.join(targets)}: mount the volume "
                f"{', '.join(self.filled)} where {self.service.spec.name} keeps its data, and restore again"
            )


def _loading_task(
    view: Tables, service: pb.Service, task_id: str, node_id: str, filled: Mapping[str, str], now: datetime
) -> pb.Task:
    """Returns a task of the service that can write to nothing but the new volumes.

    It runs beside the service's own tasks, with their spec. Any other writable mount would let a second
    database write to data that is in use, so those become read-only or temporary.
    """
    task = one_off_task(view, service, pb.ONE_OFF_RUN, task_id, now)
    task.node_id = node_id
    # The plan has chosen the node. A constraint may be what keeps the service off it during the restore.
    del task.spec.placement.constraints[:]
    # The replica may have the node's only GPU.
    task.spec.resources.ClearField("reservations")
    task.spec.placement.pin_volumes = False
    # Without any network, the engine's bridge would still lead out, as to the archive of the server in use.
    del task.spec.networks[:]
    task.spec.networks.add(target=(view.networks.by_name(_NO_NETWORK) or pb.Network(id=_NO_NETWORK)).id)
    task.spec.log_driver.CopyFrom(pb.Driver(name="none"))
    container = task.spec.container_spec
    container.stop_grace_period_ns = STOP_GRACE_PERIOD_NS
    present = (view.nodes.get(node_id) or pb.Node()).description.volumes.names
    # In place of a project's folder, the task gets the project's files in a directory of its own.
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
            # The engine would create a missing volume, and the swarm would later take it for data.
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
    """An input stream that stays open and never sends anything."""
    await asyncio.Future()
    yield pb.ExecInput()
