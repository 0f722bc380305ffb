"""Problems of backups: jobs whose last run has failed, or that are overdue. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from datetime import UTC, datetime

from swarmlet.api import pb
from swarmlet.api.backups.jobs import CHECK, CLUSTER_JOBS, PRUNE, BackupJob, backup_jobs, service_job
from swarmlet.dashboard.problems import CRITICAL, START_SECONDS, WARNING, Health, Problem
from swarmlet.dashboard.rows import Row


class BackupProblems:
    def __init__(self) -> None:
        self._jobs: dict[str, BackupJob] = {}
        self._is_paused = False

    def apply(self, event: pb.WatchEvent) -> None:
        if event.object.HasField("cluster"):
            self._is_paused = event.object.cluster.HasField("recovery")
            for key in CLUSTER_JOBS:
                self._jobs.pop(key, None)
            self._jobs.update((job.key, deepcopy(job)) for job in backup_jobs(event.object.cluster, ()))
        elif event.object.HasField("service"):
            service = event.object.service
            self._jobs.pop(service.id, None)
            if event.kind != pb.CHANGE_KIND_DELETE and service.spec.HasField("backup"):
                self._jobs[service.id] = deepcopy(service_job(service))

    def problems(self, now: float) -> Iterator[Problem]:
        """Yields failed and overdue backups; none while schedules are paused, which is its own problem."""
        for job in () if self._is_paused else self._jobs.values():
            is_overdue = job.is_overdue(datetime.fromtimestamp(now, UTC))
            if job.status.error or is_overdue:
                yield _problem(job, is_overdue=is_overdue)


def is_stopped_for_backup(service: Row, health: Health, now: float) -> bool:
    """Whether only its backup keeps the service's tasks from running, or has until a moment ago."""
    backup = service["backup"]
    if not backup or not backup["stops"] or health.reason or health.unplaced:
        return False
    return bool(now < max(backup["stoppedUntil"], service["updated"] + START_SECONDS))


def _problem(job: BackupJob, *, is_overdue: bool) -> Problem:
    status = job.status
    last = (
        f"{status.last_success.ToDatetime():%Y-%m-%d %H:%M} UTC" if status.last_success.seconds else "never"
    )
    command = "check" if job.key == CHECK else f"now {job.service}".strip()
    return Problem(
        WARNING if job.key == PRUNE else CRITICAL,
        "backup",
        job.key,
        f"The {job.title} {'has failed' if status.error else 'is overdue'}",
        status.error or "It has not run at its scheduled time; other backups may be ahead of it.",
        status.due_at.seconds if is_overdue else 0,
        f'Last success: {last}. Try again with "swarmlet backup {command}".',
    )
