"""The state machine of one task, from ASSIGNED to a terminal state.

A machine drives one `TaskController` towards the desired state, step by step, and reports every state that it
reaches. It knows nothing of managers: the worker sets its desired state and receives its statuses. Observed
states only move forward, and so does the desired one.

RUNNING means that the task runs, has passed its health check, and has listened on its routed ports. Whether
it is also ready for connections is a separate part of its status, which `agent.ports` keeps up to date.

An unhealthy task keeps running until its desired state is FAILED: see `manager.orchestrator.unhealthy`.

A task that crashes while its node has no leader may be restarted in place, and then stays RUNNING. Its end is
not reported meanwhile, so that no leader has replaced it for that crash.

Some waits have no limit, because giving up could run a task twice. Each wait that lasts therefore puts its
reason into the task's status.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, contextmanager, suppress
from copy import deepcopy
from datetime import datetime
from functools import partial

import structlog
from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.agent.leader_absence import LeaderAbsence
from swarmlet.agent.ports.calls import Services
from swarmlet.agent.ports.watcher import PortWatcher
from swarmlet.agent.restarts_in_place import ABSENCE_SECONDS, Crash, may_restart, plan_restart
from swarmlet.api import pb, taskstate
from swarmlet.api.pb import TaskState
from swarmlet.network.table import ServiceProxy
from swarmlet.rules.services.readiness import route_timeout_seconds, routed_ports
from swarmlet.rules.tasks.closed_ports import describe_closed, describe_fatal_probe
from swarmlet.rules.tasks.stop_settings import grace_period_ns, request_wait_ns
from swarmlet.rules.tasks.task_errors import LOST_MESSAGE
from swarmlet.runtime.base import TaskController, TaskFailed, TaskInterrupted, TaskRejected
from swarmlet.runtime.container_state import UNHEALTHY
from swarmlet.util.backoff import Backoff
from swarmlet.util.task_set import first_of

RETRY_SECONDS = 1.0
RETRY_SECONDS_MAX = 5.0
WAIT_REPORT_SECONDS = 5.0
"""How long a wait lasts before its reason is reported: each report is a write on all managers."""
WAIT_POLL_SECONDS = 1.0
OUTPUT_LINES = 20
OUTPUT_LENGTH_MAX = 2_000
OUTPUT_SECONDS = 5.0
_KILLED_EXIT_CODE = 137
_CONTROL = re.compile(r"\x1b\[[0-9;]*[A-Za-z]|[\x00-\x08\x0b-\x1f\x7f-\x9f]")

log = structlog.get_logger(__name__)


class PortsClosed(TaskFailed):
    """The task has not opened the ports of its routes in time."""


class TaskMachine:
    """Drives one task through its states towards the desired state. The worker creates one per task."""

    def __init__(
        self,
        task: pb.Task,
        make_controller: Callable[[Callable[[str], None]], TaskController],
        network: ServiceProxy,
        *,
        now: Callable[[], datetime],
        changed: Callable[[TaskMachine], None],
        stopping: Callable[[TaskMachine], Sequence[TaskMachine]],
        running: Callable[[pb.Task, TaskController], AbstractAsyncContextManager[None]],
        start_wait_reason: str = "",
        has_session: asyncio.Event,
        absence: LeaderAbsence,
        hostname: str,
        services: Services = tuple,
    ) -> None:
        """`make_controller` is passed the callback for progress; `changed` is called after every new status.

        `stopping` returns the tasks of the same slot on this node that must end before this one starts.
        `running` starts the task, and is left when the task has ended or is to stop.
        """
        self.task = task
        self.status = pb.TaskStatus()
        self.status.CopyFrom(task.status)
        self.desired = task.desired_state
        if task.one_off == pb.ONE_OFF_RUN and task.status.state >= pb.TASK_STATE_STARTING:
            # The client of this `service run` task was connected to the previous daemon.
            self.desired = max(self.desired, pb.TASK_STATE_SHUTDOWN)
        if task.HasField("stop_signalled_at") and taskstate.is_to_run(self.desired):
            # The previous daemon was stopping it for a fault, such as a health check that never passed.
            self.desired = pb.TASK_STATE_FAILED
        self._is_stopped = False
        self._has_client = asyncio.Event()
        self._has_run = False
        self._was_killed = False
        self._output = ""
        self._last_return = Timestamp()
        self._wait_reason: Callable[[], str] = str
        self.controller = make_controller(self._progress)
        self._new_port_watcher = partial(PortWatcher, task, services, now, self._report_ports)
        self._ports = self._new_port_watcher()
        self._absence = absence
        self.unreported_crash: Crash | None = None
        """Set while the task waits for its restart in place."""
        self._network = network
        self._now = now
        self._changed = changed
        self._stopping = stopping
        self._running = running
        self._start_wait_reason = start_wait_reason
        self._has_session = has_session
        self._hostname = hostname
        self._desired_changed = asyncio.Event()
        self._status_changed = asyncio.Event()
        self._is_still = asyncio.Event()
        self.life = asyncio.create_task(self._run())
        """The asyncio task that drives this machine. If it is cancelled, the task's processes keep running.

        It begins after the current iteration of the event loop, during which `lost` may still be called.
        """

    @property
    def has_ended(self) -> bool:
        return taskstate.is_terminal(self.status.state)

    @property
    def has_exited(self) -> bool:
        """Whether the task has ended, or has crashed and waits for its restart in place."""
        return self.has_ended or self.unreported_crash is not None

    @property
    def is_restarting(self) -> bool:
        """Whether the task has been restarted in place, and is not ready yet."""
        restarts = self.status.restarts_in_place
        return restarts.is_starting or bool(restarts.crashed_at and self.status.closed_ports.ports)

    @property
    def is_stopping(self) -> bool:
        """Whether the task has ended or should stop, but some of its processes may still run."""
        return (self.has_ended or not taskstate.is_to_run(self.desired)) and not self._is_still.is_set()

    def desire(self, desired: TaskState.ValueType) -> None:
        """Sets the desired state; a lower one than before is ignored."""
        if desired > self.desired:
            self.desired = desired
            _notify_waiters(self._desired_changed)

    def lost(self) -> None:
        """Ends the task as FAILED: it was started and is gone from this node, and must not run twice."""
        self._end(pb.TASK_STATE_FAILED, LOST_MESSAGE)

    async def reached(self, state: TaskState.ValueType) -> None:
        """Returns when the observed state is `state` or beyond."""
        while self.status.state < state:
            await self._status_changed.wait()

    async def start_for_client(self) -> None:
        """Lets the task of `service run` start, and returns once it has. Raises TaskFailed."""
        self._has_client.set()
        await self.reached(pb.TASK_STATE_RUNNING)
        if not self._has_run:
            raise TaskFailed(self.status.err or "the task was stopped before it started")

    async def check(self, returned_at: Timestamp) -> None:
        """Verifies that the task is still alive after its node was Down, and if so reports that.

        Queries the runtime until it responds or the task ends.

        The managers reinstate a task only on such a report: see `TaskStatus.checked_after`.
        """
        self._last_return = returned_at

        async def ask() -> None:
            is_alive = await self.controller.is_alive()
            if is_alive and not self.has_ended and returned_at == self._last_return:
                status = deepcopy(self.status)
                status.checked_after.CopyFrom(returned_at)
                self._publish(status)

        await first_of(retry_until_done("check", self.task.id, ask), self.reached(pb.TASK_STATE_COMPLETE))

    def report_oom_kills(self, kills: pb.OomKills) -> None:
        """Publishes the task's status with `kills` as its container's out-of-memory kills."""
        status = deepcopy(self.status)
        status.container_status.oom_kills.CopyFrom(kills)
        self._publish(status)

    async def _run(self) -> None:
        """Runs the task until it ends or must stop, then stops it and releases its resources."""
        if not self.has_ended and taskstate.is_to_run(self.desired):
            await first_of(self._live(), self._stop_requested())
        if not self.has_ended and self.unreported_crash is not None:
            await self._report_end(self.unreported_crash.error)
        if not self.has_ended:
            await self._shut_down()
        self.unreported_crash = None
        # A terminal status does not prove an end: it may be the managers', or follow an error of the runtime.
        await self._stop()
        await self._network.withdraw(self.task.id)
        await self._retry("release the resources of", self.controller.release)
        # A container that ended by itself may have been started again by hand.
        await self._retry("confirm the end of", self.controller.terminate)
        self._is_still.set()

    async def remove(self) -> None:
        """Stops the task, and removes everything that is left of it; tries until it works."""
        self.desire(pb.TASK_STATE_REMOVE)
        if self.life.cancelled():
            self.life = asyncio.create_task(self._run())
        await asyncio.gather(self.life, return_exceptions=True)
        await self._network.withdraw(self.task.id)
        await retry_until_done("remove", self.task.id, self.controller.remove)

    async def _live(self) -> None:
        """Starts the task and waits for its end. An error ends the task as FAILED or REJECTED."""
        try:
            await self._prepare()
            crash = await self._run_until_exit()
            while await self._restart_in_place(crash):
                crash = await self._run_until_exit()
            await self._report_end(crash.error)
        except (TaskRejected, TaskFailed) as error:
            await self._fail(error)
        except Exception as error:
            log.exception("runtime failed", task=self.task.id)
            self._end(pb.TASK_STATE_FAILED, f"runtime failed: {error!r}")

    async def _report_end(self, error: TaskFailed | None) -> None:
        """Reports a task that has ended by itself as FAILED, or without an error as COMPLETE."""
        if error is None:
            self._enter(pb.TASK_STATE_COMPLETE, "finished")
        else:
            await self._fail(error)

    async def _fail(self, error: TaskRejected | TaskFailed) -> None:
        """Reports the task as REJECTED or FAILED; as interrupted if an unwritable disk kept it from starting.

        A program that has run stays responsible for its end: it may be what has filled the disk, and an
        update must not carry it to every node.
        """
        if self.status.state >= pb.TASK_STATE_STARTING and not isinstance(error, TaskInterrupted):
            # It may still run, and its replacement can start elsewhere as soon as the failure is reported.
            await self._stop()
        message = str(error)
        if fault := await self.controller.disk_fault():
            cause = f"the engine's disk on {self._hostname} is {fault}"
            has_exited = isinstance(error, TaskFailed) and error.exit_code is not None
            if self._has_run or has_exited:
                message = f"{message}; {cause}"
            else:
                log.info("a task cannot start on this disk", task=self.task.id, error=message)
                error, message = TaskInterrupted(cause), cause
        if isinstance(error, TaskRejected):
            self._end(pb.TASK_STATE_REJECTED, message)
        else:
            await self._keep_output()
            self._end(pb.TASK_STATE_FAILED, message, error)

    async def _prepare(self) -> None:
        """Takes the task through all states up to STARTING."""
        self._enter(pb.TASK_STATE_ACCEPTED, "accepted")
        self._enter(pb.TASK_STATE_PREPARING, "preparing")
        with self._explaining(self.controller.wait_reason):
            await self.controller.prepare()
        self._enter(pb.TASK_STATE_READY, "prepared")
        while self.desired < pb.TASK_STATE_RUNNING:
            await self._desired_changed.wait()
        if self.task.one_off == pb.ONE_OFF_RUN:
            with self._explaining(lambda: "waits for its client to connect"):
                await self._has_client.wait()
        if self.status.state < pb.TASK_STATE_RUNNING:
            # An adopted task may not have started yet, and this server may be a clone of the node.
            await self._has_session.wait()
        if self.status.state < pb.TASK_STATE_STARTING:
            await self._wait_for_predecessors()
        if not taskstate.is_to_run(self.desired):
            # A request to stop has ended one of the waits above, and `_run` is about to cancel `_live`.
            await asyncio.Future()
        self._enter(pb.TASK_STATE_STARTING, "starting")

    async def _run_until_exit(self) -> Crash:
        """Starts the task, reports RUNNING, and returns how it has ended. Raises TaskRejected."""
        try:
            async with AsyncExitStack() as running:
                with self._explaining(self._why_not_started):
                    await running.enter_async_context(self._running(self.task, self.controller))
                self._has_run = True
                await running.enter_async_context(self._ports.watching(self.controller))
                is_new = (
                    self.status.state < pb.TASK_STATE_RUNNING or self.status.restarts_in_place.is_starting
                )
                if is_new and not self._ports.listens.is_set():
                    with self._explaining(self.controller.wait_reason):
                        await self.controller.confirm_health(self._ports.listens)
                if self.status.state == pb.TASK_STATE_RUNNING or await self._opens_ports():
                    await self._serve()
        except TaskFailed as error:
            return Crash(self._now(), error)
        return Crash(self._now(), TaskFailed("task: ended", 0) if self._ports.port_closed_by_probe else None)

    async def _restart_in_place(self, crash: Crash) -> bool:
        """Without a leader, waits for the restart delay and resets the task. Returns whether it has done so.

        A leader that returns before that gets the task's end as usual.
        """
        if not self._absence.is_ongoing or not may_restart(self.task, self.status, crash):
            return False
        self.unreported_crash = crash
        delay, restarts = plan_restart(self.task, self.status, crash)

        async def until_due() -> None:
            await asyncio.sleep(delay.total_seconds())
            await self._absence.until_lasted(ABSENCE_SECONDS)

        await self._stop()
        await self._network.withdraw(self.task.id)
        await first_of(until_due(), self._absence.until_ended())
        if not self._absence.is_ongoing:
            return False
        log.warning("restarting a task without a leader", task=self.task.id, error=restarts.last_error)
        self._is_stopped = False
        try:
            await self.controller.reset()
        except (TaskRejected, TaskFailed) as error:
            log.warning("cannot restart a task without a leader", task=self.task.id, error=str(error))
            return False
        status = deepcopy(self.status)
        status.restarts_in_place.CopyFrom(restarts)
        status.health_error = ""
        # The watcher, the hooks and the relays continue from this status, as after an adoption.
        self.task.status.CopyFrom(status)
        self.task.ClearField("stop_signalled_at")
        self._ports = self._new_port_watcher()
        self._fill_readiness(status)
        self.unreported_crash = None
        self._publish(status)
        return True

    def _why_not_started(self) -> str:
        """Returns what the starting task waits for: the runtime's reason, or else that of the hooks."""
        return self.controller.wait_reason() or self._start_wait_reason

    def _why_closed(self) -> str:
        """Returns the wait reason that names the task's closed ports; empty if there are none."""
        closed = self.status.closed_ports
        return f"waits for its routed ports: {describe_closed(closed)}" if closed.ports else ""

    async def _serve(self) -> None:
        """Reports RUNNING, and watches the task's health until it exits. Raises TaskFailed."""
        self._enter(pb.TASK_STATE_RUNNING, "started", await self._expose())
        first, *_ = await first_of(
            self.controller.wait(), self._watch_health(), self._ports.has_lost_port.wait()
        )
        if first.result():
            # Only its server has ended, as under a supervisor. Its replacement gets no probe.
            await self._stop()
            raise TaskFailed("task: stopped, because it no longer listens")

    async def _watch_health(self) -> None:
        """Reports each time that the task becomes unhealthy or recovers, until cancelled.

        A failed check alone raises nothing. TaskFailed comes only from the runtime.
        """
        while True:
            if not self.status.health_error:
                self._report_health(await self.controller.until_unhealthy())
            first, *_ = await first_of(self.controller.until_recovered(), self._evict_locally())
            first.result()
            self._report_health("")

    async def _evict_locally(self) -> None:
        """Sets the unhealthy task's desired state to FAILED if the leader will not; blocks until cancelled.

        Only jobs and one-off tasks are stopped at once. Without any leader, a replica keeps running: nothing
        could replace it, and it may recover.
        """
        if self.task.one_off or self.task.HasField("job_iteration"):
            self.desire(pb.TASK_STATE_FAILED)
        await asyncio.Future()

    async def _opens_ports(self) -> bool:
        """Waits for the task's routed ports; False if it completes first. Raises TaskFailed."""
        if not routed_ports(self.task):
            return True
        if self._ports.report.closed_ports.ports:
            # After an adoption, the watcher reports nothing if it finds the same ports closed as before.
            self._report_ports()
        try:
            first, *_ = await first_of(self.controller.wait(), self._ports_open_in_time())
            return bool(first.result())
        except PortsClosed:
            await self._stop()
            raise

    async def _ports_open_in_time(self) -> bool:
        """Waits for the routed ports to open. Returns True, or raises PortsClosed."""
        seconds = route_timeout_seconds(self.task)
        try:
            with self._explaining(self._why_closed):
                async with asyncio.timeout(seconds):
                    await self._ports.routes_listen.wait()
        except TimeoutError:
            closed = self.status.closed_ports
            reason = describe_closed(closed) if closed.ports else "its routed ports are closed"
            raise PortsClosed(f"task: after {seconds:.0f} s, {reason}") from None
        return True

    async def _wait_for_predecessors(self) -> None:
        """Waits for earlier tasks of the slot, however long they take: two must not run at once by accident.

        Managers wait for them too, but not for ever, nor if the service was removed and created again.
        """
        while stopping := self._stopping(self):
            self._progress(f"waiting for the end of task {stopping[0].task.id}")
            with self._explaining(stopping[0]._why_awaited):
                await stopping[0]._is_still.wait()

    def _why_awaited(self) -> str:
        """Returns the wait reason for a successor that waits for this task to end."""
        wait_reason = self._wait_reason()
        return f"waits for the end of task {self.task.id}" + (f", which {wait_reason}" if wait_reason else "")

    async def _expose(self) -> Sequence[pb.EndpointAddress]:
        """Makes the task reachable through the service proxy, and returns its addresses."""
        try:
            return await self._network.expose(self.task, self.controller.endpoint_addresses())
        except OSError as error:
            raise TaskFailed(f"cannot make the task reachable: {error}") from error

    async def _stop_requested(self) -> None:
        """Waits until the desired state requires the task to stop."""
        while taskstate.is_to_run(self.desired):
            await self._desired_changed.wait()

    async def _shut_down(self) -> None:
        """Waits for open requests, stops the task, and reports SHUTDOWN, or FAILED if evicted."""
        if not self.task.HasField("stop_signalled_at"):
            await self._wait_for_requests()
        loop = asyncio.get_running_loop()
        began = self.task.stop_signalled_at or loop.time()
        await self._stop()
        exit_code = (self.controller.container_status() or pb.ContainerStatus()).exit_code
        is_overdue = 0 < grace_period_ns(self.task) / 1e9 <= round(loop.time() - began, 2)
        self._was_killed = is_overdue and exit_code == _KILLED_EXIT_CODE
        if self.desired == pb.TASK_STATE_FAILED:
            await self._fail(TaskFailed(self.status.health_error or UNHEALTHY, exit_code))
            return
        await self._keep_output()
        self._enter(pb.TASK_STATE_SHUTDOWN, "shutdown")

    async def _wait_for_requests(self) -> None:
        """Waits, for a limited time, until a running task has finished its open requests."""
        if self.status.state != pb.TASK_STATE_RUNNING:
            return
        namespace, addresses = self.controller.network_namespace(), self.controller.endpoint_addresses()
        with self._explaining(lambda: "waits for its open requests to finish"), suppress(TimeoutError):
            async with asyncio.timeout(request_wait_ns(self.task) / 1e9):
                await self._network.wait_for_requests(self.task, namespace, addresses)

    async def _stop(self) -> None:
        """Stops the task gracefully, however many attempts that takes."""
        if not self._is_stopped:
            await self._retry("stop", self._try_to_stop)
            self._is_stopped = True

    async def _try_to_stop(self) -> None:
        """Tries once to stop the task, and kills it on a runtime defect. Raises TaskFailed for a retry."""
        try:
            await self.controller.shutdown()
        except TaskFailed:
            raise
        except Exception as error:
            log.warning("task did not stop as told, killing it", task=self.task.id, error=str(error))
            await self.controller.terminate()

    async def _retry(self, what: str, act: Callable[[], Awaitable[None]]) -> None:
        """Retries `act` until it succeeds, and shows the last error as the task's wait reason."""
        failure = ""

        def forget_failure() -> None:
            nonlocal failure
            failure = ""

        async def attempt() -> None:
            nonlocal failure
            # An attempt that lasts, as through a grace period, has a reason of its own.
            timer = asyncio.get_running_loop().call_later(WAIT_REPORT_SECONDS, forget_failure)
            try:
                await act()
            except Exception as error:
                failure = f"waits for its node to {what} it: {error}"
                raise
            finally:
                timer.cancel()

        with self._explaining(lambda: failure or self.controller.wait_reason()):
            await retry_until_done(what, self.task.id, attempt)

    @contextmanager
    def _explaining(self, reason: Callable[[], str]) -> Iterator[None]:
        """Shows `reason` in the task's status while the block runs, once it has taken a few seconds."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def report() -> None:
            nonlocal timer
            timer = loop.call_later(WAIT_POLL_SECONDS, report)
            self._report_wait(reason())

        timer = loop.call_later(WAIT_REPORT_SECONDS, report)
        self._wait_reason = reason
        try:
            yield
        finally:
            timer.cancel()
            self._wait_reason = str
            self._report_wait("")

    def _report_wait(self, reason: str) -> None:
        """Publishes what the task waits for in its status, unless that is unchanged or the task has ended."""
        if reason != self.status.wait_reason and not self.has_ended:
            status = deepcopy(self.status)
            status.wait_reason = reason
            self._publish(status)

    def _report_health(self, error: str) -> None:
        """Publishes the health check's error in the task's status. An empty `error` means healthy."""
        log.info("a task's health has changed", task=self.task.id, is_healthy=not error)
        status = deepcopy(self.status)
        status.health_error = error
        self._publish(status)

    async def _keep_output(self) -> None:
        """Reads the last lines of a pre_start step for its final status, as far as its log driver allows."""
        if self.task.one_off != pb.ONE_OFF_PRE_START:
            return
        lines = []
        with suppress(TaskFailed, OSError):
            async with asyncio.timeout(OUTPUT_SECONDS):
                options = pb.LogOptions(stdout=True, stderr=True, tail=OUTPUT_LINES)
                async for record in self.controller.logs(options):
                    lines.append(record.data[-OUTPUT_LENGTH_MAX:].decode(errors="replace"))
        # Some clients that show this output pass control characters on to the terminal.
        text = _CONTROL.sub("", "\n".join(lines))
        self._output = text[-OUTPUT_LENGTH_MAX:].strip("\n")

    def _progress(self, message: str) -> None:
        """Publishes a progress message in the status of a task that is not RUNNING yet.

        Without a message it publishes the volumes that the container has written to, in any state.
        """
        if not message and (container := self.controller.container_status()):
            status = deepcopy(self.status)
            del status.container_status.written_volumes[:]
            status.container_status.written_volumes.extend(container.written_volumes)
            self._publish(status)
        elif not self.has_ended and self.status.state < pb.TASK_STATE_RUNNING:
            self._publish(self._next_status(self.status.state, message))

    def _report_ports(self) -> None:
        """Publishes the port watcher's findings, if they change the task's status."""
        status = deepcopy(self.status)
        self._fill_readiness(status)
        if status.state == pb.TASK_STATE_STARTING and not self._ports.routes_listen.is_set():
            status.closed_ports.CopyFrom(self._ports.report.closed_ports)
            status.message = describe_closed(status.closed_ports)
        if status != self.status:
            self._publish(status)

    def _fill_readiness(self, status: pb.TaskStatus) -> None:
        """Copies the port watcher's findings into `status`. A task that restarts in place is not ready."""
        self._ports.fill(status)
        if status.restarts_in_place.is_starting and not status.HasField("not_ready"):
            status.not_ready.reason = "its node is restarting it after a crash"
            status.not_ready.since.CopyFrom(status.restarts_in_place.crashed_at[-1])

    def _enter(
        self,
        state: TaskState.ValueType,
        message: str,
        addresses: Sequence[pb.EndpointAddress] = (),
    ) -> None:
        """Reports a state, unless the task had already passed it before the daemon was restarted."""
        if state < self.status.state or not taskstate.may_move(self.status.state, state):
            return
        status = self._next_status(state, message)
        if state == pb.TASK_STATE_RUNNING:
            ports = self.controller.port_status()
            if ports is not None:
                status.port_status.CopyFrom(ports)
            for port in (port for address in addresses for port in address.host_ports):
                if port not in status.port_status.ports:
                    status.port_status.ports.append(port)
            status.endpoint_addresses.extend(exposed for exposed in addresses if not exposed.is_ipv6_only)
            for address in status.endpoint_addresses:
                address.ClearField("host_ports")
        self._publish(status)

    def _end(self, state: TaskState.ValueType, err: str, failure: TaskFailed | None = None) -> None:
        """Publishes the task's terminal status with the error `err`."""
        # As in Docker, the message still names the step that failed.
        status = self._next_status(state, self.status.message)
        status.err = err
        if failure is not None and (port := self._ports.port_closed_by_probe):
            status.err = f"{err}; {describe_fatal_probe(port)}"
            status.ended_after_probe = True
        status.interrupted = isinstance(failure, TaskInterrupted)
        if failure is not None and failure.exit_code is not None:
            status.container_status.exit_code = failure.exit_code
        if isinstance(failure, PortsClosed):
            status.closed_ports.CopyFrom(self.status.closed_ports)
        self._publish(status)

    def _next_status(self, state: TaskState.ValueType, message: str) -> pb.TaskStatus:
        """Builds a status in `state` with the current time, container status and port findings."""
        status = pb.TaskStatus(state=state, message=message, output=self._output)
        status.timestamp.FromDatetime(self.unreported_crash.at if self.unreported_crash else self._now())
        status.killed_after_grace = self._was_killed
        if state == pb.TASK_STATE_RUNNING:
            status.health_error = self.status.health_error
        if self.status.HasField("checked_after"):
            status.checked_after.CopyFrom(self.status.checked_after)
        if self.status.HasField("restarts_in_place"):
            status.restarts_in_place.CopyFrom(self.status.restarts_in_place)
            status.restarts_in_place.is_starting = False
        container = self.controller.container_status()
        if container is not None:
            status.container_status.CopyFrom(container)
        self._ports.fill(status)
        return status

    def _publish(self, status: pb.TaskStatus) -> None:
        """Sets the task's status, and notifies the worker and all waiters."""
        self.status = status
        self._changed(self)
        _notify_waiters(self._status_changed)


async def retry_until_done(what: str, task_id: str, act: Callable[[], Awaitable[None]]) -> None:
    """Retries `act` with backoff until it succeeds: a task that may exist must not be reported gone."""
    backoff = Backoff(RETRY_SECONDS, RETRY_SECONDS_MAX)
    while True:
        try:
            await act()
            return
        except Exception as error:
            log.warning(f"could not {what} a task, trying again", task=task_id, error=str(error))
        await asyncio.sleep(backoff.next_seconds())


def _notify_waiters(event: asyncio.Event) -> None:
    """Wakes the current waiters; each checks again what it waits for."""
    event.set()
    event.clear()
