"""Drives the program of one task: starts it, checks its health and stops it."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from swarmlet.api import pb
from swarmlet.rules.nodes.memory import OUT_OF_MEMORY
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
from swarmlet.runtime.process.config import (
    plan_command,
    startable,
    stop_signal_of,
)
from swarmlet.runtime.process.execution import FOLLOW_NEW_LINES, Attachment, ProgramConnection, execute
from swarmlet.runtime.process.health import HealthCheck, early_check_of, monitor_health
from swarmlet.runtime.process.logs import read_logs
from swarmlet.runtime.process.supervisor import Program, Redirection, SupervisedProgram, run_briefly
from swarmlet.runtime.process.usage import usage_of
from swarmlet.runtime.procfs import OWN_NAMESPACE
from swarmlet.util.task_set import first_of, run_to_completion

if TYPE_CHECKING:
    from swarmlet.runtime.process.runtime import ProcessRuntime

_DIALLABLE = (pb.PORT_PROTOCOL_TCP, pb.PORT_PROTOCOL_UDP)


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
            plan, hostname = await self._ensure_plan(), self._resources.node_hostname
            self._plan = await self._runtime.in_thread(lambda: startable(plan, hostname))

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
        found: dict[tuple[int, int], pb.EndpointAddress] = {}
        for port in ports:
            if port.protocol in _DIALLABLE:
                address = found.setdefault((port.protocol, port.target_port), pb.EndpointAddress())
                address.protocol, address.target_port = port.protocol, port.target_port
                address.address, address.port = record.address, port.target_port
                if port.publish_mode == pb.PUBLISH_MODE_HOST:
                    address.host_ports.append(port)
        return [found[key] for key in sorted(found)]

    def network_namespace(self) -> Path | None:
        return OWN_NAMESPACE

    def port_status(self) -> pb.PortStatus | None:
        return None  # The node publishes them, see `endpoint_addresses`.

    async def logs(self, options: pb.LogOptions) -> AsyncIterator[LogRecord]:
        if options.follow and self._runtime.program(self._task.id) is None:
            await first_of(self._begun.wait(), self._stopping.wait())
        program = self._runtime.program(self._task.id)
        if program is None:
            ended = asyncio.Event()
            ended.set()
        else:
            ended = program.ended
        records = read_logs(
            self._directory,
            options,
            clock=self._runtime.clock(self._task.id),
            ended=ended,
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
            why = f"{error.strerror or error}{(error.filename and f': {error.filename}') or ''}"
            raise TaskFailed(f"cannot prepare the task on node {self._runtime.hostname}: {why}") from error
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
