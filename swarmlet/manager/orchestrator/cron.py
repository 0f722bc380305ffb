"""Cron schedules: when the runs of a scheduled job begin.

The service's job status stores when the next run is due, so a new leader neither repeats nor misses a run.
Called by `jobs`, which knows whether the previous run has ended.
"""

from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.jobs import begin_run, has_fixed_times, next_run, note_skipped
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.tasks import CLOCK_SLACK, time_of, unchanged_service
from swarmlet.manager.reconcile import ReconcilePlan, edit
from swarmlet.store.schedules import are_paused
from swarmlet.store.store import Transaction

LATE_MAX = timedelta(minutes=1)
"""A run that begins late by up to this does not count as missed: leaders change, and managers are busy."""
RUNS_AT_ONCE_MAX = 100
STEP_BACK_MAX = timedelta(days=1)
"""If the clock is set back by more than this, a schedule follows the new time at once."""


def plan_schedule(context: PlanContext, schedule: pb.Schedule, active: set[int], plan: ReconcilePlan) -> None:
    """Plans to start or skip a job's run that is due; otherwise schedules the next run.

    `active` are the iterations that are at work. A new run replaces all others, whatever the concurrency.
    """
    status = context.service.job_status
    if not status.HasField("next_run"):
        plan.edits.append(_set_next_run(context, next_run(schedule, context.now)))
        return
    due = time_of(status.next_run)
    latest = _latest_due(schedule, time_of(status.last_execution), context.now)
    if due > latest:
        plan.edits.append(_set_next_run(context, latest))
    elif due > context.now:
        plan.requeue_at(due)
    else:
        plan.edits.append(_begin_or_skip(context, schedule, due, active))


def _latest_due(schedule: pb.Schedule, last_run: datetime, now: datetime) -> datetime:
    """Returns when the next run is due at the latest. A later time was stored by a clock that was ahead.

    Runs that have happened are not repeated when the clock shows their times again. But a job that runs
    every few minutes or hours keeps its pace, and does not pause until the clock has caught up.
    """
    upcoming = next_run(schedule, now + CLOCK_SLACK)
    if not upcoming <= last_run < now + STEP_BACK_MAX:
        return upcoming
    is_frequent = not has_fixed_times(schedule) and next_run(schedule, upcoming) <= last_run
    return upcoming if is_frequent else next_run(schedule, last_run)


@edit
def _begin_or_skip(
    tx: Transaction, context: PlanContext, schedule: pb.Schedule, due: datetime, active: set[int]
) -> None:
    """Starts the due run or records why it is skipped, and stores the time of the next run."""
    service = unchanged_service(tx, context.service)
    if service is None:
        return
    reason = _reason_to_skip(context, schedule, due, active)
    with tx.edit(service) as changed:
        status = changed.job_status
        if reason:
            note_skipped(status, due, reason)
        else:
            begin_run(status, context.now)
            if schedule.concurrency == pb.SCHEDULE_CONCURRENCY_ALLOW:
                status.earlier_iterations.extend(sorted(active))
        status.next_run.FromDatetime(next_run(schedule, context.now))


def _reason_to_skip(context: PlanContext, schedule: pb.Schedule, due: datetime, active: set[int]) -> str:
    """Returns why the run that is due is skipped; empty if it may begin."""
    if are_paused(context.view):
        return "schedules are paused"
    newest = next_run(schedule, max(due - timedelta(seconds=1), context.now - LATE_MAX))
    if newest > context.now and schedule.missed == pb.SCHEDULE_MISSED_SKIP:
        return "no manager led at that time"
    if active and schedule.concurrency == pb.SCHEDULE_CONCURRENCY_FORBID:
        return "the previous run had not ended"
    if len(active) >= RUNS_AT_ONCE_MAX:
        return f"{RUNS_AT_ONCE_MAX} earlier runs had not ended"
    return ""


@edit
def _set_next_run(tx: Transaction, context: PlanContext, at: datetime) -> None:
    """Stores `at` as the time of the job's next run, unless the service has changed since it was planned."""
    service = unchanged_service(tx, context.service)
    if service is not None:
        with tx.edit(service) as changed:
            changed.job_status.next_run.FromDatetime(at)
