"""The runtime of a machine without an engine: a task is a supervised group of real processes.

Called by the agent. Images are not used: the spec's command runs on the node's own file system.

It never uses namespaces, needs no root, and forwards no ports: it reports the address of each
target port of a task.

Programs outlive the daemon; everything that the next daemon needs is in one directory:

    tasks/ID/task.json            address, stop signal and grace period, and the boot of the machine
    tasks/ID/supervisor,program   see `supervisor`
    tasks/ID/exit                 exit code, once ended
    tasks/ID/healthy              present once the health check has passed
    tasks/ID/stdout.log,stderr.log,log-times
    tasks/ID/work/                where the program runs when the spec names no directory
    addresses/A.B.C.D             the id of the task that has this loopback address
"""

import asyncio
import contextlib
import json
import os
import platform
import re
import shutil
import signal
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from swarmlet import __version__
from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.rules.nodes.memory import OUT_OF_MEMORY
from swarmlet.rules.tasks.stop_settings import grace_period_ns
from swarmlet.runtime import procfs
from swarmlet.runtime.base import (
    Execution,
    LogRecord,
    TaskFailed,
    TaskInterrupted,
    TaskRejected,
    TaskResources,
    Usage,
)
from swarmlet.runtime.container_state import HOST_SHUTDOWN, Controller, exit_message
from swarmlet.runtime.early_checks import EarlyCheck
from swarmlet.runtime.process import supervisor
from swarmlet.runtime.process.addresses import claimed_address
from swarmlet.runtime.process.cgroups import ControlGroups
from swarmlet.runtime.process.config import (
    credentials_of,
    plan_command,
    plan_program,
    startable,
    stop_signal_of,
)
from swarmlet.runtime.process.execution import FOLLOW_NEW_LINES, Attachment, ProgramConnection, execute
from swarmlet.runtime.process.health import HealthCheck, early_check_of, monitor_health
from swarmlet.runtime.process.logs import LOG_FILES, LogClock, read_logs
from swarmlet.runtime.process.supervisor import Program, Redirection, SupervisedProgram, run_briefly
from swarmlet.runtime.process.usage import machine_memory_bytes, size_of, usage_of
from swarmlet.runtime.procfs import OWN_NAMESPACE
from swarmlet.runtime.task_files import TaskFiles
from swarmlet.util.task_set import TaskSet, first_of, run_to_completion

_THREADS = 4
_LOG_NOTE_SECONDS = 1.0
_DIALLABLE = (pb.PORT_PROTOCOL_TCP, pb.PORT_PROTOCOL_UDP)
_TASK_ID = re.compile(r"[A-Za-z0-9_-]{1,64}")


@dataclass(frozen=True)
class TaskRecord:
    """The data of a task that a later daemon needs without its spec."""

    boot_id: str
    address: str
    stop_signal: int
    stop_grace_seconds: float


class ProcessRuntime:
    """Implements `runtime.base.Runtime`. One per directory at a time; all methods on one event loop.

    `owner` (the node's id, or any name that is unique on the machine) keeps the memory files, control groups
    and addresses of several daemons apart. Every task gets the variables of `environment`, unless its spec
    sets them.
    """

    name = "process"

    def __init__(
        self,
        directory: Path,
        *,
        owner: str,
        hostname: str,
        environment: Mapping[str, str],
    ) -> None:
        self._hostname = hostname
        self.owner = owner
        self.environment = environment
        self.executor = ThreadPoolExecutor(_THREADS, thread_name_prefix="process-runtime")
        self._tasks_directory = directory / "tasks"
        self._addresses = directory / "addresses"
        self.files = TaskFiles(owner)
        self.cgroups = ControlGroups(re.sub(r"[^A-Za-z0-9_-]", "-", owner))
        self.table = procfs.ProcessTable(self.executor)
        self.boot_id = procfs.boot_id()
        self._programs: dict[str, SupervisedProgram] = {}
        self._records: dict[str, TaskRecord] = {}
        self._clocks: dict[str, LogClock] = {}
        self.background = TaskSet()
        self._noting_logs: asyncio.Task[None] | None = None

    @property
    def hostname(self) -> str:
        """The name that the node was given, or else its host's present one."""
        return self._hostname or socket.gethostname()

    async def ping(self) -> None:
        """Returns at once: this runtime is a part of the daemon."""

    async def describe(self) -> pb.NodeDescription:
        return pb.NodeDescription(
            hostname=self.hostname,
            platform=pb.Platform(architecture=platform.machine(), os=platform.system().lower()),
            resources=pb.Resources(
                nano_cpus=(os.cpu_count() or 1) * 10**9, memory_bytes=machine_memory_bytes()
            ),
            engine=pb.EngineDescription(engine_version=__version__, runtime=self.name),
        )

    def controller(
        self, task: pb.Task, resources: TaskResources, progress: Callable[[str], None]
    ) -> ProcessController:
        return ProcessController(self, task, resources)

    async def leftovers(self) -> Sequence[str]:
        return await self.in_thread(lambda: sorted(path.name for path in self._tasks_directory.glob("*")))

    async def remove_leftover(self, task_id: str) -> None:
        program, record = self.program(task_id), self.record(task_id)
        if program is not None and record is not None:
            await program.stop(record.stop_signal, record.stop_grace_seconds)
        await self.forget(task_id)

    async def disk_usage(self) -> Sequence[pb.DiskUsageKind]:
        """Returns the disk usage of files written by tasks: there are no images."""
        return await self.in_thread(self._disk_usage)

    async def disk_space(self) -> pb.Disk | None:
        return None

    def watch_paths(self, paths: Sequence[str]) -> None:
        """Does nothing, since processes have no mounts."""

    def volume_call(
        self, call: pb.VolumeCall, inputs: AsyncIterator[pb.ExecInput]
    ) -> AsyncGenerator[pb.VolumeAnswer]:
        raise FailedPrecondition("its tasks are processes, which have no volumes")

    def image_call(
        self, call: pb.ImageCall, inputs: AsyncIterator[pb.ExecInput]
    ) -> AsyncGenerator[pb.ImageAnswer]:
        raise FailedPrecondition("its tasks are processes, which have no images")

    async def prune(self, options: pb.PruneOptions) -> pb.NodePruned:
        """Removes nothing: everything stored here belongs to a task."""
        return pb.NodePruned()

    async def close(self) -> None:
        for program in self._programs.values():
            program.unwatch()
        await self.background.cancel()
        self._programs.clear()
        self.executor.shutdown(wait=False)

    def directory_of(self, task_id: str) -> Path:
        if not _TASK_ID.fullmatch(task_id):
            raise ValueError(f"invalid task id {task_id!r}")
        return self._tasks_directory / task_id

    def record(self, task_id: str) -> TaskRecord | None:
        """Returns the task's stored record; None if the task has not been prepared."""
        if task_id not in self._records:
            try:
                values = json.loads((self.directory_of(task_id) / "task.json").read_text())
                self._records[task_id] = TaskRecord(**values)
            except FileNotFoundError, ValueError, TypeError:
                return None  # not prepared, or torn by a crash: it is prepared again
        return self._records[task_id]

    def program(self, task_id: str) -> SupervisedProgram | None:
        """The task's program, running or ended; adopted when an earlier daemon started it."""
        if task_id not in self._programs:
            record = self.record(task_id)
            if record is None:
                return None
            same_boot = record.boot_id == self.boot_id
            adopted = supervisor.adopt(self.directory_of(task_id), self.table, same_boot=same_boot)
            if adopted is None:
                return None
            self._programs[task_id] = adopted
            if self._noting_logs is None or self._noting_logs.done():
                self._noting_logs = self.background.spawn(self._note_logs())
        return self._programs[task_id]

    def clock(self, task_id: str) -> LogClock:
        return self._clocks.setdefault(task_id, LogClock(self.directory_of(task_id)))

    def plan(self, task: pb.Task, resources: TaskResources) -> Program:
        """Prepares the task's files and returns the program to run. Blocking; may be repeated.

        Raises TaskRejected, TaskFailed and OSError.
        """
        spec = task.spec.container_spec
        directory = self.directory_of(task.id)
        credentials = credentials_of(spec.user, spec.groups)
        owner_ids = (credentials.uid, credentials.gid) if credentials else None
        scratch = directory / "work"
        scratch.mkdir(mode=0o700, parents=True, exist_ok=True)
        if owner_ids is not None:
            # To open /dev/stdout, the program needs the permission for its log.
            logs = [directory / name for name in LOG_FILES.values()]
            for path in logs:
                path.touch()
            for path in (scratch, *logs):
                os.chown(path, *owner_ids)
        record = TaskRecord(
            boot_id=self.boot_id,
            address=claimed_address(self._addresses, self.owner, task.id),
            stop_signal=int(stop_signal_of(task)),
            stop_grace_seconds=grace_period_ns(task) / 1e9,
        )
        files = self.files.directory_of(task.id)
        if self.record(task.id) is None or files is None:
            self.files.create(task, resources, owner_ids=owner_ids, relative=True, address=record.address)
            files = self.files.directory_of(task.id)
        program = plan_program(
            task,
            resources,
            address=record.address,
            scratch=scratch,
            files=files,
            cgroups=self.cgroups.create(task.id, task.spec.resources.limits),
            environment=self.environment,
        )
        (directory / "task.json.new").write_text(json.dumps(asdict(record)))
        (directory / "task.json.new").replace(directory / "task.json")
        self._records[task.id] = record
        return program

    async def launch(self, task_id: str, program: Program, redirection: Redirection) -> SupervisedProgram:
        """Starts the program unless it was started before. Raises TaskFailed."""
        try:
            await supervisor.launch(self.directory_of(task_id), program, self.executor, redirection)
        except OSError as error:
            raise TaskFailed(f"cannot start the task on node {self.hostname}: {error}") from error
        launched = self.program(task_id)
        if launched is None:
            raise TaskFailed(f"cannot start the task on node {self.hostname}: its supervisor did not begin")
        return launched

    async def forget(self, task_id: str) -> None:
        """Kills the task's processes and removes all its files."""
        program = self._programs.get(task_id) or self.program(task_id)
        if program is not None:
            await program.kill()
            program.unwatch()

        def remove() -> None:
            record = self.record(task_id)
            remove_tree(self.directory_of(task_id))
            self.files.remove(task_id)
            self.cgroups.remove(task_id)
            if record is not None:
                claims = [self._addresses / record.address]
            else:
                claims = [claim for claim in self._addresses.glob("*") if claim.read_text() == task_id]
            for claim in claims:
                claim.unlink(missing_ok=True)

        await self.in_thread(remove)
        for by_task in (self._programs, self._records, self._clocks):
            by_task.pop(task_id, None)

    async def forget_run(self, task_id: str) -> None:
        """Removes the ended program's state and working directory. Its address, files and logs stay."""
        directory = self.directory_of(task_id)

        def remove() -> None:
            for name in ("supervisor", "program", "exit", "healthy"):
                (directory / name).unlink(missing_ok=True)
            remove_tree(directory / "work")
            self.cgroups.remove(task_id)

        await self.in_thread(remove)
        self._programs.pop(task_id, None)

    async def in_thread[T](self, function: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self.executor, function)

    async def _note_logs(self) -> None:
        """Records the sizes of running tasks' logs, and limits them, once a second while any task runs."""
        while running := [i for i, program in self._programs.items() if not program.ended.is_set()]:
            clocks = [self.clock(task_id) for task_id in running]

            def note(clocks: list[LogClock] = clocks) -> None:
                for clock in clocks:
                    # The daemon may have too many files open just now, and looks again in a second.
                    with contextlib.suppress(OSError):
                        clock.note()

            await self.in_thread(note)
            await asyncio.sleep(_LOG_NOTE_SECONDS)

    def _disk_usage(self) -> list[pb.DiskUsageKind]:
        sizes = {directory.name: size_of(directory) for directory in self._tasks_directory.glob("*")}
        living = {task_id for task_id, program in self._programs.items() if not program.ended.is_set()}
        kind = pb.DiskUsageKind(type="Containers", total=len(sizes), active=len(living & sizes.keys()))
        kind.size_bytes = sum(sizes.values())
        for task_id, size in sizes.items():
            status = "Up" if task_id in living else "Exited"
            kind.items.add(id=task_id, name=task_id, size_bytes=size, status=status)
        kind.reclaimable_bytes = sum(size for task_id, size in sizes.items() if task_id not in living)
        return [kind]


class ProcessController(Controller):
    """Implements `runtime.base.TaskController`."""

    def __init__(self, runtime: ProcessRuntime, task: pb.Task, resources: TaskResources) -> None:
        super().__init__(task, resources)
        self._runtime = runtime
        self._directory = runtime.directory_of(task.id)
        self._plan: Program | None = None
        self._launching: asyncio.Task[SupervisedProgram] | None = None
        self._checking: asyncio.Task[Any] | None = None
        self._check_output = bytearray()
        self._connection: ProgramConnection | None = None

    async def prepare(self) -> None:
        if self._runtime.program(self._task.id) is None:
            self._refuse_unfinished_restart()
            await self._plan_start()

    async def _plan_start(self) -> None:
        plan, hostname = await self._ensure_plan(), self._resources.node_hostname
        self._plan = await self._runtime.in_thread(lambda: startable(plan, hostname))

    async def reset(self) -> None:
        self._forget_run()
        self._plan = self._launching = self._checking = None
        try:
            await run_to_completion(self._runtime.forget_run(self._task.id))
        except OSError as error:
            raise TaskFailed(f"cannot restart the task on node {self._runtime.hostname}: {error}") from error
        await self._plan_start()

    async def start(self) -> None:
        program = self._runtime.program(self._task.id)
        if program is None:
            if self._stopping.is_set():
                raise TaskFailed("task: stopped before it was started")
            if self._launching is None:
                plan = await self._ensure_plan()
                self._launching = asyncio.create_task(self._launch(plan))
            try:
                # If this is cancelled, the start continues, and `shutdown` finds the program.
                with self._waiting_for("its program to be started"):
                    program = await asyncio.shield(self._launching)
            finally:
                self._begun.set()
        check = HealthCheck.from_spec(self._task.spec.container_spec.healthcheck)
        if check is not None and not program.ended.is_set():
            if self._checking is None:
                await self._start_health_checks(check, program)
            await self._until_healthy(program)
            (self._directory / "healthy").touch()

    async def _launch(self, plan: Program) -> SupervisedProgram:
        if self._connection is None:
            return await self._runtime.launch(self._task.id, plan, Redirection())
        return await self._connection.launch(partial(self._runtime.launch, self._task.id, plan))

    async def wait(self) -> None:
        await self._until_ended(self._require_program())

    async def shutdown(self) -> None:
        program = await self._begin_stop()
        if program is not None and program.is_alive:
            if not self._has_stop_signal:
                program.signal(stop_signal_of(self._task))
                self._begin_grace_period()
            await self._wait_for_exit(program)
        await self.terminate()

    async def terminate(self) -> None:
        program = await self._begin_stop()
        if program is not None:
            with self._waiting_for("its killed program to end"):
                await program.kill()

    async def release(self) -> None:
        self._resources = replace(self._resources, secrets={}, configs={})
        await self._runtime.in_thread(lambda: self._runtime.files.remove(self._task.id))

    async def remove(self) -> None:
        await self._begin_stop()
        await self._runtime.forget(self._task.id)

    async def is_alive(self) -> bool:
        program = self._runtime.program(self._task.id)
        return program is None or program.is_alive

    async def disk_fault(self) -> str:
        """Returns no fault: only an engine's disk is checked."""
        return ""

    def container_status(self) -> pb.ContainerStatus | None:
        program = self._runtime.program(self._task.id)
        if program is None:
            return None
        return pb.ContainerStatus(
            container_id=self._task.id, pid=program.pid, exit_code=program.exit_code or 0
        )

    def endpoint_addresses(self) -> Sequence[pb.EndpointAddress]:
        record = self._runtime.record(self._task.id)
        if record is None:
            return []
        endpoint = self._task.endpoint
        ports = endpoint.ports or endpoint.spec.ports
        addresses_by_port: dict[tuple[int, int], pb.EndpointAddress] = {}
        for port in ports:
            if port.protocol in _DIALLABLE:
                address = addresses_by_port.setdefault(
                    (port.protocol, port.target_port), pb.EndpointAddress()
                )
                address.protocol, address.target_port = port.protocol, port.target_port
                address.address, address.port = record.address, port.target_port
                if port.publish_mode == pb.PUBLISH_MODE_HOST:
                    address.host_ports.append(port)
        return [addresses_by_port[key] for key in sorted(addresses_by_port)]

    def network_namespace(self) -> Path | None:
        return OWN_NAMESPACE

    def port_status(self) -> pb.PortStatus | None:
        return None  # The node publishes them, see `endpoint_addresses`.

    async def logs(self, options: pb.LogOptions) -> AsyncIterator[LogRecord]:
        if options.follow and self._runtime.program(self._task.id) is None:
            await first_of(self._begun.wait(), self._stopping.wait())
        program = self._runtime.program(self._task.id)
        if program is None:
            has_ended = asyncio.Event()
            has_ended.set()
        else:
            has_ended = program.ended
        records = read_logs(
            self._directory,
            options,
            clock=self._runtime.clock(self._task.id),
            has_ended=has_ended,
            executor=self._runtime.executor,
        )
        async for record in records:
            yield record

    async def execute(self, spec: pb.ExecSpec) -> Execution:
        program = self._require_program()
        if program.ended.is_set():
            raise TaskFailed("task: is not running")
        if not spec.command:
            return Attachment(self.logs(FOLLOW_NEW_LINES), lambda: program.exit_code or 0)
        try:
            plan = await self._ensure_plan()
            command = await self._runtime.in_thread(lambda: plan_command(plan, spec))
            return await execute(command, spec, table=self._runtime.table, task_ended=program.ended)
        except (OSError, TaskRejected) as error:
            raise TaskFailed(f"cannot run a command in the task: {error}") from error

    async def connect(self, spec: pb.ExecSpec) -> Execution:
        credentials = (await self._ensure_plan()).credentials
        try:
            self._connection = ProgramConnection(spec, credentials)
        except OSError as error:
            raise TaskFailed(f"cannot connect to the task: {error}") from error
        return self._connection

    async def execute_detached(self, spec: pb.ExecSpec) -> None:
        """Starts a command in the background, without its output. It ends with the task or the daemon."""
        self._runtime.background.spawn(_drain(await self.execute(spec)))

    async def usage(self) -> Usage | None:
        program = self._runtime.program(self._task.id)
        if program is None or program.ended.is_set():
            return None
        members = program.members(await self._runtime.table.snapshot())
        limit = self._task.spec.resources.limits.memory_bytes
        return await self._runtime.in_thread(lambda: usage_of([m.pid for m in members], limit))

    async def _ensure_plan(self) -> Program:
        """Returns the program to run, and prepares its files on the first call. Raises TaskFailed."""
        if self._plan is not None:
            return self._plan
        try:
            # Awaited even if cancelled: otherwise the thread could write files after their removal.
            plan = await run_to_completion(
                self._runtime.in_thread(lambda: self._runtime.plan(self._task, self._resources))
            )
        except OSError as error:
            reason = f"{error.strerror or error}{(error.filename and f': {error.filename}') or ''}"
            raise TaskFailed(f"cannot prepare the task on node {self._runtime.hostname}: {reason}") from error
        self._plan = plan
        return plan

    async def _raise_for_end(self) -> None:
        code, record = self._require_program().exit_code or 0, self._runtime.record(self._task.id)
        if record is not None and record.boot_id != self._runtime.boot_id:
            has_exited = (self._directory / "exit").exists()
            raise TaskInterrupted(
                exit_message(code, HOST_SHUTDOWN if has_exited else "its node was restarted"), code
            )
        if code:
            # The group also counts children that were killed long before an unrelated exit.
            is_killed = code == 128 + signal.SIGKILL and self._runtime.cgroups.ran_out_of_memory(
                self._task.id
            )
            if not is_killed and self._launching is None and self._require_program().has_vanished:
                # As when a lab's node is killed, or the container that holds the daemon.
                raise TaskInterrupted(exit_message(code, "ended together with its node"), code)
            raise TaskFailed(exit_message(code, OUT_OF_MEMORY if is_killed else ""), code)

    async def _state(self) -> SupervisedProgram:
        return self._require_program()

    async def _early_check(self) -> EarlyCheck | None:
        return early_check_of(self._task.spec.container_spec.healthcheck)

    async def _health_output(self) -> str:
        return self._check_output.decode(errors="replace")

    def _require_program(self) -> SupervisedProgram:
        program = self._runtime.program(self._task.id)
        if program is None:
            raise TaskFailed(f"task: was not started on node {self._runtime.hostname}, or was removed")
        return program

    async def _begin_stop(self) -> SupervisedProgram | None:
        """Prevents further starts and health checks. Returns the program if it was ever started."""
        self._stopping.set()
        if self._checking is not None:
            # Not awaited: the check's command may be stuck.
            self._checking.cancel()
        if self._launching is not None:
            await asyncio.wait([self._launching])
        return self._runtime.program(self._task.id)

    async def _start_health_checks(self, check: HealthCheck, program: SupervisedProgram) -> None:
        plan = await self._ensure_plan()
        probe = replace(plan, command=check.command, resource_limits={}, cgroups=())

        async def run_check(timeout_seconds: float) -> bool:
            self._check_output.clear()
            try:
                return (
                    await run_briefly(probe, self._runtime.executor, timeout_seconds, self._check_output) == 0
                )
            except OSError:
                # The daemon may have too many files open just now: the next checks are made all the same.
                return False

        if self._task.status.health_error:
            program.became("unhealthy")
        else:
            program.became("healthy" if (self._directory / "healthy").exists() else "starting")
        checking = first_of(monitor_health(check, run_check, program), program.ended.wait())
        self._checking = self._runtime.background.spawn(checking)


async def _drain(execution: Execution) -> None:
    """Waits until the command has ended, and drops its output."""
    try:
        while await execution.read() is not None:
            pass
    finally:
        await execution.close()


def remove_tree(directory: Path) -> None:
    """Removes a directory tree, even parts that the task has made read-only, as Go does with its modules."""
    # Root needs no permission, and could be misled by a symlink that a task swaps in.
    if os.geteuid() != 0:
        for parent, names, _ in os.walk(directory):
            for name in names:
                with contextlib.suppress(OSError):
                    if not Path(parent, name).is_symlink():
                        Path(parent, name).chmod(0o700)
    shutil.rmtree(directory, ignore_errors=True)
