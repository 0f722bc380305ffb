"""Runs the queued backup jobs, and stores how they end.

One at a time, oldest first: so the swarm's own runs never lock each other out of the repository.
"""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, SwarmletError, UnknownOutcome
from swarmlet.api.jobs import next_run
from swarmlet.backups.databases.default_method import backup_policy
from swarmlet.backups.jobs import (
    CHECK,
    PRUNE,
    REHEARSAL,
    STATE,
    BackupJob,
    backup_jobs,
    rehearsal_job,
    service_id_of,
)
from swarmlet.backups.repository import LOCKED, Restic, ResticError
from swarmlet.backups.restore.volume_restores import NoRoom, Restores
from swarmlet.backups.scheduled.operations import Operations, Outcome, SavedCopies, StateSource
from swarmlet.backups.scheduled.stopping import UpdateInProgress, awaits_update
from swarmlet.backups.state import editing_status, job_of, queue_run, repository_of
from swarmlet.control.agents import TransientError
from swarmlet.manager.reconcile import WAIT_SECONDS_MAX
from swarmlet.rules.tasks.error_redaction import redact_error
from swarmlet.store.authors import acting_as, controller
from swarmlet.store.schedules import are_paused
from swarmlet.store.store import Store, Transaction
from swarmlet.store.watch import ObjectChange
from swarmlet.util.quantities import format_duration
from swarmlet.util.task_set import first_of

TIMEOUT = timedelta(hours=6)
STOPPED_TIMEOUT = timedelta(hours=1)
RETRY_DELAY = timedelta(minutes=10)
REHEARSAL_PERIOD = timedelta(days=6, hours=12)
"""A rehearsal follows the first backup after this time: once a week, however long it takes."""
REHEARSAL_RETRY_DELAY = timedelta(hours=12)
REHEARSAL_PRECEDENCE = timedelta(minutes=10)
"""Other jobs run before a rehearsal, unless they were queued this much later."""
ERROR_LENGTH_MAX = 1_000

log = structlog.get_logger(__name__)


class BackupRunner:
    def __init__(
        self,
        store: Store,
        restic: Restic,
        restores: Restores,
        state_source: StateSource,
        now: Callable[[], datetime],
    ) -> None:
        self._store = store
        self._operations = Operations(store, restic, restores, state_source, now)
        self._now = now
        self._retries: dict[tuple[str, int, int], SavedCopies] = {}
        """What the failed attempts of a run have saved, by `_run_key` of its queued retry."""
        self._waiting_since: dict[str, datetime] = {}
        """When each queued job first had to wait for an update. Its time behind other jobs does not count."""

    async def run(self) -> None:
        """Requeues interrupted jobs, then runs queued jobs one at a time until cancelled.

        Raises SwarmletError if the store refuses a write.
        """
        with acting_as(controller("backups")):
            interrupted = [job for job in self._jobs() if job.status.HasField("started_at")]
            await self._store.batch(
                partial(_requeue, job.key, job.status.started_at.ToDatetime(UTC)) for job in interrupted
            )
            while True:
                await self._run_job(await self._next_job())

    def _jobs(self) -> list[BackupJob]:
        """Returns all backup jobs, including the services' restore tests."""
        view = self._store.view
        jobs = list(backup_jobs(view.cluster(), view.services))
        return [*jobs, *(rehearsal_job(service) for job in jobs if (service := view.services.get(job.key)))]

    async def _next_job(self) -> BackupJob:
        """Waits until a queued job is due and schedules are not paused, and returns that job."""
        with self._store.watching(_concerns_backups) as watcher:
            while True:
                queued = [job for job in self._jobs() if job.status.HasField("queued_at")]
                self._waiting_since = {
                    job.key: since for job in queued if (since := self._waiting_since.get(job.key))
                }
                runnable = [job for job in queued if not self._awaits_update(job)]
                job = min(runnable, key=partial(_place_in_queue, self._now()), default=None)
                wait_seconds = WAIT_SECONDS_MAX if len(runnable) < len(queued) else None
                if job is not None and not are_paused(self._store.view):
                    wait = job.status.queued_at.ToDatetime(UTC) - self._now()
                    # No run is postponed for longer: the clock of an earlier leader was ahead.
                    if not timedelta(0) < wait <= RETRY_DELAY:
                        return job
                    wait_seconds = min(wait.total_seconds(), WAIT_SECONDS_MAX)
                await watcher.changed(wait_seconds)

    def _awaits_update(self, job: BackupJob) -> bool:
        """Whether the queued job is postponed, because it would stop a service that is being updated."""
        since = self._waiting_since.get(job.key, self._now())
        if has_to_wait := awaits_update(self._store.view, job.key, since, self._now()):
            self._waiting_since[job.key] = since
        return has_to_wait

    async def _run_job(self, job: BackupJob) -> None:
        """Records the job's start, runs it until it ends or is removed, and records the outcome."""
        queued_at, started_at = job.status.queued_at.ToDatetime(UTC), self._now()
        repository = repository_of(self._store.view).repository
        await self._store.update(partial(_record_start, job.key, started_at))
        saved = self._retries.pop(_run_key(job), set())
        waiting_since = self._waiting_since.pop(job.key, started_at)
        finished = (await first_of(self._execute(job, waiting_since, saved), self._until_removed(job.key)))[0]
        outcome = finished.result()
        if isinstance(outcome, UpdateInProgress):
            self._waiting_since[job.key] = waiting_since
            await self._store.update(partial(_requeue, job.key, queued_at))
            return
        if isinstance(outcome, SwarmletError):
            log.warning("backup job failed", job=job.title, error=outcome.message)
        elif outcome is not None:
            log.info("backup job succeeded", job=job.title, bytes=outcome.size_bytes)
        await self._store.update(
            partial(_record_outcome, job.key, outcome, repository, started_at, self._now())
        )
        self._remember_retry(job.key, saved)

    def _remember_retry(self, key: str, saved: SavedCopies) -> None:
        """Keeps `saved` for the job's retry, if one is queued, and forgets the retries that are not."""
        view = self._store.view
        self._retries = {
            run: copies for run, copies in self._retries.items() if run[0] != key and job_of(view, run[0])
        }
        job = job_of(view, key)
        if job is not None and job.status.queued_at.ToDatetime(UTC) > self._now():
            self._retries[_run_key(job)] = saved

    async def _execute(
        self, job: BackupJob, waiting_since: datetime, saved: SavedCopies
    ) -> Outcome | SwarmletError:
        """Runs the job's operation with its timeout. Returns the outcome or the error."""
        service = self._store.view.services.get(service_id_of(job.key)) or pb.Service()
        policy = service.spec.backup
        default = STOPPED_TIMEOUT if policy.stop else TIMEOUT
        timeout = timedelta(microseconds=policy.timeout_ns // 1_000) or default
        if job.is_rehearsal:
            timeout = max(timeout, TIMEOUT)
        try:
            async with asyncio.timeout(timeout.total_seconds()):
                if job.is_rehearsal:
                    return await self._operations.rehearse(service)
                if job.service:
                    return await self._operations.back_up_service(
                        service, waiting_since, self._now() + timeout, saved
                    )
                operations = self._operations
                run = {STATE: operations.back_up_state, PRUNE: operations.prune, CHECK: operations.check}
                return await run[job.key]()
        except TimeoutError:
            limit = format_duration(int(timeout.total_seconds() * 1e9))
            hint = ": allow more time with --backup-timeout" if job.service else ""
            return SwarmletError(f"it did not finish within {limit}{hint}")
        except NotLeader, UnknownOutcome:
            raise
        except SwarmletError as error:
            return error
        except Exception as error:
            log.exception("backup job failed", job=job.title)
            return SwarmletError(f"internal error ({type(error).__name__}); see the leader's log")

    async def _until_removed(self, key: str) -> None:
        """Returns when the job, or at least the record of its run, is gone."""

        def is_removed() -> bool:
            job = job_of(self._store.view, key)
            return job is None or not job.status.HasField("started_at")

        await self._store.until(is_removed, _concerns_backups)


def _run_key(job: BackupJob) -> tuple[str, int, int]:
    """Identifies the job's queued run. The key changes when a user or the schedule asks for a new one."""
    return job.key, job.status.queued_at.ToNanoseconds(), job.status.next_run.seconds


def _place_in_queue(now: datetime, job: BackupJob) -> tuple[bool, datetime]:
    """Returns the job's sort key: due jobs first, then by queue time, with a penalty for restore tests."""
    queued_at = job.status.queued_at.ToDatetime(UTC)
    return queued_at > now, queued_at + REHEARSAL_PRECEDENCE if job.is_rehearsal else queued_at


def _concerns_backups(change: ObjectChange) -> bool:
    return isinstance(change.current, pb.Cluster) or any(
        isinstance(version, pb.Service) and version.HasField("backup_status")
        for version in (change.old, change.new)
    )


def _requeue(key: str, queued_at: datetime, tx: Transaction) -> None:
    """Queues a run again that has begun, but has no outcome. A stopped service starts at once."""
    with editing_status(tx, key) as status:
        queue_run(status, queued_at)
        status.ClearField("started_at")
        status.ClearField("stopped_until")


def _record_start(key: str, now: datetime, tx: Transaction) -> None:
    with editing_status(tx, key) as status:
        status.ClearField("queued_at")
        status.started_at.FromDatetime(now)


def _record_outcome(
    key: str,
    outcome: Outcome | SwarmletError | None,
    repository: str,
    started_at: datetime,
    now: datetime,
    tx: Transaction,
) -> None:
    """Stores a run's outcome in the job's status, and queues a retry or the follow-up jobs."""
    job = job_of(tx.view, key)
    if job is None or outcome is None:
        return
    with editing_status(tx, key) as status:
        status.ClearField("started_at")
        status.ClearField("stopped_until")
        status.runs += 1
        if job.is_rehearsal:
            status.is_skipped = isinstance(outcome, NoRoom)
            has_failed = isinstance(outcome, SwarmletError)
            status.next_run.FromDatetime(now + (REHEARSAL_RETRY_DELAY if has_failed else REHEARSAL_PERIOD))
        if isinstance(outcome, SwarmletError):
            spec = (tx.view.services.get(service_id_of(key)) or pb.Service()).spec
            error = redact_error(
                outcome.message,
                spec.task_template.container_spec,
                scripts=[spec.backup.command, spec.backup.restore_command],
                names=[spec.name, backup_policy(spec).database],
            )
            status.error = error[:ERROR_LENGTH_MAX]
            is_locked = isinstance(outcome, ResticError) and outcome.exit_code == LOCKED
            if is_locked or isinstance(outcome, TransientError):
                queue_run(status, now + RETRY_DELAY)
            return
        status.error = ""
        status.size_bytes = outcome.size_bytes
        status.summary = outcome.summary
        status.volumes[:] = outcome.volumes
        status.unread[:] = outcome.unread
        status.repository = repository
        status.last_success.FromDatetime(started_at)
        if job.schedule.cron:
            status.due_at.FromDatetime(next_run(job.schedule, now))
    if job.is_rehearsal:
        return
    if backup_policy((tx.view.services.get(key) or pb.Service()).spec).database:
        with editing_status(tx, key + REHEARSAL) as status:
            # A time further ahead is from a leader whose clock was wrong.
            if not now < status.next_run.ToDatetime(UTC) <= now + REHEARSAL_PERIOD:
                queue_run(status, now)
    # The state's backup follows a service's, so that it is never older than the data. Old backups are
    # removed only after the state's has succeeded, so a repository that gets no new ones loses none.
    successor = STATE if job.service else {STATE: PRUNE}.get(key)
    if successor is not None:
        with editing_status(tx, successor) as status:
            queue_run(status, now)
