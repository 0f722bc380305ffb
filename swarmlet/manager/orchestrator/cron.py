"""Cron schedules: when the runs of a scheduled job begin.

The service's job status says when the next one is due, so a new leader neither repeats
nor forgets one. Called by `jobs`, which knows whether the run before has ended.
"""

from __future__ import annotations

from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.jobs import begin_run, next_run, note_skipped
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.tasks import CLOCK_SLACK, time_of, unchanged_service
from swarmlet.manager.reconcile import ReconcilePlan, edit
from swarmlet.store.schedules import are_paused
from swarmlet.store.store import Transaction

LATE_MAX = timedelta(minutes=1)
"""A run that begins late by up to this does not count as missed: leaders change, and managers are busy."""
RUNS_AT_ONCE_MAX = 100


def plan_schedule(s: PlanContext, schedule: pb.Schedule, *, is_running: bool, plan: ReconcilePlan) -> None:
    """Adds to `plan` the beginning of a run that is due, or when to look again."""
    status = s.service.job_status
    if not status.HasField("next_run"):
        plan.edits.append(_set_next_run(s, next_run(schedule, s.now)))
        return
    due = time_of(status.next_run)
    # No leader whose clock was right can have put off the next run further than this.
    latest = next_run(schedule, s.now + CLOCK_SLACK)
    if due > latest:
        plan.edits.append(_set_next_run(s, latest))
    elif due > s.now:
        plan.requeue_at(due)
    else:
        plan.edits.append(_begin_or_skip(s, schedule, due, is_running=is_running))


@edit
def _begin_or_skip(
    tx: Transaction, s: PlanContext, schedule: pb.Schedule, due: datetime, *, is_running: bool
) -> None:
    service = unchanged_service(tx, s.service)
    if service is None:
        return
    reason = _reason_to_skip(s, schedule, due, is_running=is_running)
    with tx.edit(service) as changed:
        status = changed.job_status
        if reason:
            note_skipped(status, due, reason)
        else:
            is_beside = is_running and schedule.concurrency == pb.SCHEDULE_CONCURRENCY_ALLOW
            begin_run(status, s.now, beside=is_beside)
        status.next_run.FromDatetime(next_run(schedule, s.now))


def _reason_to_skip(s: PlanContext, schedule: pb.Schedule, due: datetime, *, is_running: bool) -> str:
    """Returns why the run that is due is skipped; empty if it may begin."""
    if are_paused(s.view):
        return "schedules are paused"
    newest = next_run(schedule, max(due - timedelta(seconds=1), s.now - LATE_MAX))
    if newest > s.now and schedule.missed == pb.SCHEDULE_MISSED_SKIP:
        return "no manager led at that time"
    if is_running and schedule.concurrency == pb.SCHEDULE_CONCURRENCY_FORBID:
        return "the previous run had not ended"
    if is_running and len(s.service.job_status.earlier_iterations) >= RUNS_AT_ONCE_MAX - 1:
        return f"{RUNS_AT_ONCE_MAX} earlier runs had not ended"
    return ""


@edit
def _set_next_run(tx: Transaction, s: PlanContext, at: datetime) -> None:
    service = unchanged_service(tx, s.service)
    if service is not None:
        with tx.edit(service) as changed:
            changed.job_status.next_run.FromDatetime(at)
