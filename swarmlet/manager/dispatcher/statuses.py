"""What agents report, on its way into the store: statuses of tasks in batches, and descriptions of nodes.

An observed state only moves forward, and only the node that has the task may report it; updates that break
either rule are dropped. A report is confirmed once it is committed, so agents repeat reports that were lost
with a leader.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from copy import deepcopy
from datetime import datetime
from functools import partial
from typing import NamedTuple, TypeGuard

import structlog

from swarmlet.api import pb, taskstate
from swarmlet.api.errors import SwarmletError, Unavailable
from swarmlet.api.taskcause import has_cause
from swarmlet.manager.dispatcher.session import Session
from swarmlet.rules.data.inventories import with_known_volumes
from swarmlet.rules.nodes.rejections import is_excused
from swarmlet.rules.services.revision import Revision, revision_digest
from swarmlet.rules.tasks.task_errors import describe_timeout
from swarmlet.store.hostnames import note_hostname
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import Tables, slot_key
from swarmlet.util.histogram import SIZES, Histogram
from swarmlet.util.task_set import TaskSet

BATCH_SECONDS = 0.025
"""How long reports are collected."""
RETRY_SECONDS = 0.2
REPORTS_WAITING_MAX = 200
"""How many reports of one node may wait to be committed."""

REPORTS_AT_A_TIME = 100

log = structlog.get_logger(__name__)


class Report(NamedTuple):
    node_id: str
    updates: Sequence[pb.TaskStatusUpdate]
    confirm: Callable[[], None]
    """Called once everything in the report is committed or known to be without effect."""


class StatusWriter:
    """Collects reports of all sessions; `run` commits them."""

    def __init__(self, store: Store, *, now: Callable[[], datetime]) -> None:
        self.batch_sizes = Histogram(SIZES)
        self._store = store
        self._now = now
        self._reports: list[Report] = []
        self._waiting: Counter[str] = Counter()
        self._wake = asyncio.Event()

    def add(self, report: Report) -> None:
        """Queues a report. Raises Unavailable when the node reports faster than the cluster can store."""
        if self._waiting[report.node_id] >= REPORTS_WAITING_MAX:
            raise Unavailable("too many reports are waiting: report again in a new session")
        self._waiting[report.node_id] += 1
        self._reports.append(report)
        self._wake.set()

    async def run(self) -> None:
        """Commits the queued reports in batches until cancelled, and retries those that fail."""
        while True:
            await self._wake.wait()
            await asyncio.sleep(BATCH_SECONDS)
            self._wake.clear()
            reports, self._reports = self._reports, []
            waiting = await self._commit_all(reports)
            self._reports[:0] = waiting
            self._waiting = Counter(report.node_id for report in self._reports)
            if waiting:
                await asyncio.sleep(RETRY_SECONDS)
                self._wake.set()

    def clear(self) -> None:
        """Discards the queued status reports; the agents repeat them to the next leader."""
        self._reports.clear()
        self._waiting.clear()
        self._wake.clear()

    async def _commit_all(self, reports: list[Report]) -> list[Report]:
        """Commits the reports in batches, so that the event loop is not blocked. Returns those to retry."""
        waiting: list[Report] = []
        # The stable sort groups each node's reports in order, so only a task's latest status is stored.
        reports.sort(key=lambda report: report.node_id)
        for start in range(0, len(reports), REPORTS_AT_A_TIME):
            some = reports[start : start + REPORTS_AT_A_TIME]
            try:
                waiting += await self._commit(some)
            except SwarmletError as error:
                log.warning("task statuses not committed, trying again", error=str(error))
                return waiting + reports[start:]
        return waiting

    async def _commit(self, reports: list[Report]) -> list[Report]:
        """Stores each task's latest status, and confirms the reports.

        Returns the reports that conflicted with other writers and must be retried.
        """
        latest: dict[tuple[str, str], pb.TaskStatus] = {}
        for report in reports:
            for update in report.updates:
                key = (report.node_id, update.task_id)
                earlier = latest.get(key)
                if earlier is None or taskstate.may_move(earlier.state, update.status.state):
                    latest[key] = update.status
        now = self._now()
        units = [_unit(node_id, task_id, status, now) for (node_id, task_id), status in latest.items()]
        self.batch_sizes.observe(len(units))
        await self._store.batch(units)
        waiting, tasks = [], self._store.view.tasks
        for report in reports:
            node_id, task_ids = report.node_id, [update.task_id for update in report.updates]
            if any(
                _accepts(tasks.get(reported_id), node_id, latest[node_id, reported_id])
                for reported_id in task_ids
            ):
                waiting.append(report)
            else:
                report.confirm()
        return waiting


class Descriptions:
    """Stores nodes' descriptions, one write at a time per session. Superseded descriptions are skipped."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._newest: dict[Session, pb.NodeDescription] = {}
        self._storing = TaskSet()

    def take(self, session: Session, description: pb.NodeDescription) -> None:
        """Stores the node's description in the background, and ends the session if that fails."""
        is_storing = session in self._newest
        self._newest[session] = description
        if not is_storing:
            self._storing.spawn(self._store_newest(session))

    async def _store_newest(self, session: Session) -> None:
        """Writes the session's node description until the newest one is stored."""
        stored = None
        try:
            while (description := self._newest[session]) is not stored:
                await self._store.update(partial(_describe, session, description))
                stored = description
        except SwarmletError as error:
            session.close(error)
        finally:
            del self._newest[session]


def _describe(session: Session, description: pb.NodeDescription, transaction: Transaction) -> None:
    """Stores the node's description.

    Does nothing after the session's end: the node may have a new session with a newer description.
    """
    node = transaction.get(pb.Node, session.node_id)
    if node is None or session.closed.is_set():
        return
    description = with_known_volumes(description, node.description)
    if node.description != description:
        with transaction.edit(node) as changed:
            changed.description.CopyFrom(description)
            note_hostname(transaction, node, changed)


def _accepts(task: pb.Task | None, node_id: str, status: pb.TaskStatus) -> TypeGuard[pb.Task]:
    """Whether the status may, and does, change the stored task."""
    if task is None or task.node_id != node_id or status.state < pb.TASK_STATE_ASSIGNED:
        return False
    stored = _as_stored(task, status)
    return taskstate.may_move(task.status.state, stored.state) and task.status != stored


def _as_stored(task: pb.Task, status: pb.TaskStatus) -> pb.TaskStatus:
    """Returns the status to store for an agent's report, keeping what the managers recorded on the task.

    That is the `interrupted` flag, or the error of a timeout, a misplaced task or a lost node. FAILED becomes
    SHUTDOWN for a task that was meant to stop, unless it may return to its slot and is never restarted.
    """
    if task.exceeded_timeout_ns and status.state == pb.TASK_STATE_FAILED:
        # Its agent takes every eviction for a failed health check.
        status = deepcopy(status)
        status.err = describe_timeout(task.exceeded_timeout_ns)
    if taskstate.is_to_run(task.desired_state) and not task.status.interrupted:
        return status
    stored = pb.TaskStatus()
    stored.CopyFrom(status)
    if task.status.interrupted:
        # Agents repeat their reports, and do not know which rejections were excused.
        stored.interrupted = True
        return stored
    # A task that is never restarted has no successor, so only its status shows how its slot has ended.
    is_last = task.may_return and task.spec.restart_policy.condition == pb.RESTART_CONDITION_NONE
    if status.state == pb.TASK_STATE_FAILED and not is_last:
        # The task was abandoned before it ended, as when its node lost power. The service has not failed, so
        # the scheduler must not count a failure against the node.
        stored.state = pb.TASK_STATE_SHUTDOWN
    is_explained = has_cause(task.status, pb.TASK_CAUSE_KIND_MISPLACED) or task.HasField("node_lost_at")
    if is_explained and not status.err and not (task.may_return and status.state == pb.TASK_STATE_COMPLETE):
        stored.err = task.status.err
        if task.status.HasField("cause"):
            stored.cause.CopyFrom(task.status.cause)
    return stored


def _unit(node_id: str, task_id: str, status: pb.TaskStatus, now: datetime) -> Callable[[Transaction], None]:
    """Returns a transaction step that stores the reported status, if the task accepts it."""

    def edit(transaction: Transaction) -> None:
        task = transaction.get(pb.Task, task_id)
        if not _accepts(task, node_id, status):
            return
        with transaction.edit(task) as changed:
            changed.status.CopyFrom(_as_stored(task, status))
            if status.state == pb.TASK_STATE_RUNNING and not changed.HasField("running_since"):
                # Use the leader's clock: updates are monitored by this time, and an agent's may be hours off.
                changed.running_since.FromDatetime(now)
            if task.status.not_ready.is_starting and taskstate.has_been_ready(changed):
                changed.ready_since.FromDatetime(now)
            if not taskstate.is_terminal(task.status.state) and _is_excused(transaction.view, changed):
                changed.status.interrupted = True
        if status.ended_after_probe and not taskstate.is_terminal(task.status.state):
            _remember_fatal_probe(transaction, task)

    return edit


def _is_excused(view: Tables, task: pb.Task) -> bool:
    """Whether the task's failure is excused: it followed a probe, or is a rejection with nodes untried."""
    if task.status.ended_after_probe:
        return True
    service = view.services.get(task.service_id) if task.status.err else None
    return service is not None and is_excused(
        task, service, view.tasks.find("slot", slot_key(task)), view.nodes
    )


def _remember_fatal_probe(transaction: Transaction, task: pb.Task) -> None:
    """Stores that the task's revision gets no more probes, before anything creates its replacement."""
    service = transaction.get(pb.Service, task.service_id)
    if service is None:
        return
    with transaction.edit(service) as changed:
        # An outdated task that has only just started is of the last good revision.
        if Revision(service, transaction.view.nodes.get).is_outdated(task):
            changed.skips_probe = True
        else:
            changed.fatal_probe_digest = revision_digest(service.spec)
