"""Polls the expected ports of one task for as long as it runs, and reports its readiness when that changes.

A restarted daemon continues from the task's last status, so it repeats neither probes nor reports.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from copy import deepcopy
from datetime import datetime
from functools import partial
from typing import Final

import structlog

from swarmlet.agent.ports.calls import CallDiscovery, Services
from swarmlet.agent.ports.check import PortCheck, PortState
from swarmlet.agent.ports.discovery import PortDiscovery
from swarmlet.agent.ports.shared_timer import poll_until, seconds_to_tick
from swarmlet.agent.ports.sockets import TaskSockets, open_sockets
from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotFound
from swarmlet.rules.services import readiness
from swarmlet.rules.services.callers import names_at
from swarmlet.rules.tasks.closed_ports import describe_closed, describe_stalled
from swarmlet.runtime.base import TaskController
from swarmlet.util.task_set import cancel

STATUS_FIELDS: Final = ("closed_ports", "not_ready", "observed_ports")
"""The messages in a task's status that a watcher fills, besides the text `port_check_error`."""
POLL_SECONDS_MIN = 0.05
POLL_SECONDS_ALERT = 0.25
POLL_SECONDS_IDLE = 1.5
QUICK_START_SECONDS = 30.0
REOPEN_SECONDS = 30.0
"""How long a task that keeps running has to listen again, after its port has closed right after the probe."""

log = structlog.get_logger(__name__)


class PortWatcher:
    def __init__(
        self, task: pb.Task, services: Services, now: Callable[[], datetime], changed: Callable[[], None]
    ) -> None:
        """`task.expected_ports` may change at any time. `changed` is called after `report` has changed."""
        self.report = pb.TaskStatus()
        """Has only the `STATUS_FIELDS` and `port_check_error`."""
        self.routes_listen = asyncio.Event()
        """Set once the task has listened on all its routed ports, or if that cannot be observed."""
        self.listens = asyncio.Event()
        """Set once others could reach the task at some port, or if it is no server."""
        self.has_lost_port = asyncio.Event()
        """Set if `port_closed_by_probe` has stayed closed while the task kept running."""
        self._task = task
        self._services = services
        self._now = now
        self._changed = changed
        self._routed = readiness.routed_ports(task)
        self._checks: dict[int, PortCheck] = {}
        self._expected: pb.ExpectedPorts | None = None
        self._findings: object = None
        self._since: dict[str, float] = {}
        self._is_starting = task.status.state < pb.TASK_STATE_RUNNING or task.status.not_ready.is_starting
        _copy_fields(task.status, self.report)

    @property
    def port_closed_by_probe(self) -> int:
        """The port that closed right after its probe, and has stayed closed; 0 if there is none."""
        return next((port for port, check in self._checks.items() if check.is_closed_by_probe), 0)

    def fill(self, status: pb.TaskStatus) -> None:
        """Copies the task's closed ports, observed ports and readiness into `status`, if that is RUNNING.

        A terminal status gets only `not_ready`, and only if the task never became ready.
        """
        if status.state == pb.TASK_STATE_RUNNING:
            _copy_fields(self.report, status)
        elif status.state > pb.TASK_STATE_RUNNING and self.report.not_ready.is_starting:
            status.not_ready.CopyFrom(self.report.not_ready)

    @asynccontextmanager
    async def watching(self, controller: TaskController) -> AsyncIterator[None]:
        """Watches a started task. `report` is current when the block begins."""
        task = self._task
        is_server = not (task.one_off or task.HasField("job_iteration") or task.endpoint.spec.is_router)
        if not is_server:
            self.listens.set()
        if not (is_server or self._routed) or controller.network_namespace() is None:
            self._assume_ready()
            yield
            return
        has_polled = asyncio.Event()
        polling = asyncio.create_task(self._run(controller, has_polled))
        polling.add_done_callback(lambda _: has_polled.set())
        try:
            await has_polled.wait()
            yield
        finally:
            await cancel(polling)

    async def _run(self, controller: TaskController, has_polled: asyncio.Event) -> None:
        """Polls the task's ports until cancelled. A task that cannot be observed counts as ready."""
        reason = ""
        try:
            async with open_sockets(self._task, controller) as sockets:
                if sockets is not None:
                    await self._keep_polling(sockets, has_polled)
        except NotFound as error:
            # The container is on another host, or it is gone and the task controller is about to report why.
            self.report.port_check_error = error.message
            if self._task.expected_ports.required or self._task.expected_ports.movable:
                self.report.not_ready.reason = "its container has ended"
                self.report.not_ready.is_starting = self._is_starting
            return
        except FailedPrecondition as error:
            reason = error.message
        except Exception as error:
            log.exception("cannot check the ports of a task", task=self._task.id)
            reason = str(error)
        self._assume_ready(reason)

    async def _keep_polling(self, sockets: TaskSockets, has_polled: asyncio.Event) -> None:
        loop = asyncio.get_running_loop()
        began_at = loop.time()
        discovery = PortDiscovery(sockets, self._task, self.report.observed_ports, began_at)
        calls = CallDiscovery(sockets, self._services, self.report.observed_ports.calls, began_at)
        try:
            while True:
                await self._poll(sockets, discovery, calls, loop.time())
                has_polled.set()
                seconds = self._interval_seconds(loop.time() - began_at)
                if seconds < POLL_SECONDS_IDLE or self._is_waiting():
                    await asyncio.sleep(seconds_to_tick(loop.time(), seconds))
                else:
                    await poll_until(partial(self._is_due, sockets, discovery, calls), seconds)
        finally:
            with suppress(OSError):
                await sockets.refresh()
            for check in self._checks.values():
                check.end(loop.time())

    def _assume_ready(self, reason: str = "") -> None:
        """Reports the task as ready, and ends the port wait. `reason` is why no check is possible."""
        self.report = pb.TaskStatus(port_check_error=reason)
        self.routes_listen.set()
        self._changed()

    def _interval_seconds(self, age_seconds: float) -> float:
        """Returns the polling interval: short while the task is new or connections are queued."""
        is_new = age_seconds < QUICK_START_SECONDS
        checks = self._checks.values()
        if (is_new and self._is_starting) or any(check.is_urgent for check in checks):
            return POLL_SECONDS_MIN
        is_alert = is_new or self._is_starting or any(check.queue_length for check in checks)
        return POLL_SECONDS_ALERT if is_alert else POLL_SECONDS_IDLE

    def _is_waiting(self) -> bool:
        return self.report.HasField("closed_ports") or self.report.HasField("not_ready")

    def _needs_discovery(self) -> bool:
        return not (
            self._task.expected_ports.is_disabled and self.routes_listen.is_set() and self.listens.is_set()
        )

    def _is_due(
        self, sockets: TaskSockets, discovery: PortDiscovery, calls: CallDiscovery, now: float
    ) -> bool:
        """Whether a poll could find anything new about a task that waits for no port."""
        return (
            self._expected != self._task.expected_ports
            or sockets.is_outdated()
            or any(map(PortCheck.is_due, self._checks.values()))
            or (discovery.is_due(now) and self._needs_discovery())
            or calls.is_due(now)
        )

    async def _poll(
        self, sockets: TaskSockets, discovery: PortDiscovery, calls: CallDiscovery, now: float
    ) -> None:
        """Runs the port checks and both discoveries once, and updates `report` if needed."""
        await sockets.refresh()
        if self._expected != self._task.expected_ports:
            self._update_checks(sockets)
        has_changed = self._findings is None
        for check in self._checks.values():
            before = check.state
            await check.poll(now)
            has_changed |= check.state is not before
        if has_changed:
            discovery.scan(now)
        if self._needs_discovery():
            discovery.poll(now)
        if discovery.listening:
            self.listens.set()
        if self._duration("probed", now, holds=bool(self.port_closed_by_probe)) >= REOPEN_SECONDS:
            self.has_lost_port.set()
        await calls.poll(now)
        findings = discovery.listening, discovery.on_loopback, calls.findings
        is_waiting = self._is_waiting()
        if has_changed or is_waiting or findings != self._findings:
            self._findings = findings
            self._update_report(discovery, calls, now)

    def _update_checks(self, sockets: TaskSockets) -> None:
        """Rebuilds the set of port checks for the task's current routed and expected ports."""
        expected = self._expected = deepcopy(self._task.expected_ports)
        self._routed = readiness.routed_ports(self._task)
        ports = self._routed.union(expected.required, expected.movable)
        self._checks = {
            port: self._checks.get(port) or self._new_check(sockets, port) for port in sorted(ports)
        }
        self._findings = None

    def _new_check(self, sockets: TaskSockets, port: int) -> PortCheck:
        """Returns a check for the port, which starts as STALLED if the last report says so, else as CLOSED.

        The check makes a probe connection only if the task is starting and was not yet seen to listen there.
        """
        state = PortState.STALLED if port in self.report.not_ready.stalled_ports else PortState.CLOSED
        expected = self._task.expected_ports
        may_probe = not (expected.skips_probe or expected.is_disabled)
        needs_probe = may_probe and self._is_starting and port not in self.report.observed_ports.listening
        return PortCheck(sockets, port, state, needs_probe=needs_probe, is_routed=port in self._routed)

    def _update_report(self, discovery: PortDiscovery, calls: CallDiscovery, now: float) -> None:
        """Rebuilds the readiness report from the port checks, and calls `changed` if it differs."""
        expected = self._task.expected_ports
        closed = self._ports_in(PortState.CLOSED)
        has_moved = readiness.listens_elsewhere(expected, discovery.listening)
        abandoned = closed.intersection(expected.movable) if has_moved else set()
        closed -= abandoned
        callers = names_at(expected.callers, closed)
        stalled = set() if expected.is_disabled else self._ports_in(PortState.STALLED)
        self._is_starting &= bool(closed or stalled)
        waited = self._duration("awaited", now, holds=bool(closed or stalled))
        is_elsewhere = bool(closed & discovery.on_loopback) or (has_moved and bool(callers))
        is_overdue = self._is_overdue(waited, self._duration("elsewhere", now, holds=is_elsewhere))

        report = pb.TaskStatus()
        if closed:
            # A port may have opened between its check and the scan.
            elsewhere = [address for address in discovery.addresses if address not in map(str, closed)]
            report.closed_ports.CopyFrom(pb.ClosedPorts(ports=sorted(closed), listening=elsewhere))
        if not expected.is_disabled:
            report.observed_ports.SetInParent()
            report.observed_ports.listening.extend(sorted(discovery.listening))
            report.observed_ports.on_loopback.extend(sorted(discovery.on_loopback))
            report.observed_ports.abandoned.extend(sorted(abandoned))
        # The services that it calls may have the check, even if this one has not.
        for call in calls.calls():
            report.observed_ports.calls.append(call)
        if (closed or stalled) and not expected.is_disabled:
            not_ready = report.not_ready
            not_ready.CopyFrom(self.report.not_ready)
            not_ready.stalled_ports[:] = sorted(stalled)
            not_ready.reason = (
                describe_closed(report.closed_ports, callers) if closed else describe_stalled(stalled)
            )
            not_ready.is_starting = self._is_starting
            # A port that closes later is a problem at once, so that would be a write for nothing.
            not_ready.is_slow |= waited >= readiness.SLOW_SECONDS and (self._is_starting or not closed)
            not_ready.is_overdue |= is_overdue
            if not not_ready.HasField("since"):
                not_ready.since.FromDatetime(self._now())
        if not closed & self._routed:
            self.routes_listen.set()
        if report != self.report:
            self.report = report
            self._changed()

    def _ports_in(self, state: PortState) -> set[int]:
        return {port for port, check in self._checks.items() if check.state is state}

    def _is_overdue(self, waited_seconds: float, elsewhere_seconds: float) -> bool:
        """Whether the wait for ports has timed out, which is sooner while the task listens elsewhere."""
        is_late = (
            elsewhere_seconds >= readiness.ELSEWHERE_SECONDS or waited_seconds >= readiness.TIMEOUT_SECONDS
        )
        return is_late and waited_seconds >= readiness.start_period_seconds(self._task)

    def _duration(self, condition: str, now: float, *, holds: bool) -> float:
        """Returns for how many seconds the named condition has held without a break."""
        if not holds:
            self._since.pop(condition, None)
            return 0.0
        return now - self._since.setdefault(condition, now)


def _copy_fields(source: pb.TaskStatus, target: pb.TaskStatus) -> None:
    """Replaces the `STATUS_FIELDS` and `port_check_error` of `target` with those of `source`."""
    target.port_check_error = source.port_check_error
    for name in STATUS_FIELDS:
        target.ClearField(name)
        if source.HasField(name):
            getattr(target, name).CopyFrom(getattr(source, name))
