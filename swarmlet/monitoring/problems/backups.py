"""Problems of backups: jobs that have failed or are overdue, and data without a backup. Pure."""

from collections.abc import Iterator, Mapping
from copy import deepcopy
from dataclasses import replace
from datetime import UTC, datetime

from swarmlet.api import pb
from swarmlet.backups.jobs import (
    CHECK,
    CLUSTER_JOBS,
    PRUNE,
    STATE,
    BackupJob,
    backup_jobs,
    rehearsal_job,
    service_job,
)
from swarmlet.monitoring.health import START_SECONDS, Health
from swarmlet.monitoring.problems.detection import CRITICAL, WARNING, Problem
from swarmlet.monitoring.rows import Row
from swarmlet.rules.data.backup_coverage import (
    ADVICE,
    PATH_ADVICE,
    data_volumes,
    describe_paths,
    saved_volumes,
    unsaved_paths,
)
from swarmlet.rules.data.volumes import describe_volumes, unwritten_folders


class BackupProblems:
    def __init__(self) -> None:
        self._jobs: dict[str, BackupJob] = {}
        self._volumes: dict[str, tuple[str, set[str], set[str]]] = {}
        """By service id: its name, the volumes that need a backup, and those that it saves."""
        self._paths: dict[str, tuple[str, list[str]]] = {}
        """By service id: its name, and the paths of the node that need a backup."""
        self._inventories: dict[str, pb.VolumeInventory] = {}
        """By node id."""
        self._is_paused = False

    def apply(self, event: pb.WatchEvent) -> None:
        """Updates the tracked backup jobs, volumes and paths from a watch event."""
        if event.object.HasField("cluster"):
            self._is_paused = event.object.cluster.HasField("recovery")
            for key in CLUSTER_JOBS:
                self._jobs.pop(key, None)
            self._jobs.update((job.key, deepcopy(job)) for job in backup_jobs(event.object.cluster, ()))
        elif event.object.HasField("node"):
            node = event.object.node
            self._inventories.pop(node.id, None)
            if event.kind != pb.CHANGE_KIND_DELETE and node.description.volumes.names:
                self._inventories[node.id] = deepcopy(node.description.volumes)
        elif event.object.HasField("service"):
            service = event.object.service
            exists = event.kind != pb.CHANGE_KIND_DELETE
            for job in (service_job(service), rehearsal_job(service)):
                self._jobs.pop(job.key, None)
                if exists and service.spec.HasField("backup") and not job.status.is_skipped:
                    self._jobs[job.key] = deepcopy(job)
            self._volumes.pop(service.id, None)
            self._paths.pop(service.id, None)
            if exists and (paths := unsaved_paths(service)):
                self._paths[service.id] = service.spec.name, paths
            if exists and service.spec.task_template.container_spec.mounts:
                self._volumes[service.id] = service.spec.name, data_volumes(service), saved_volumes(service)

    def problems(self, now: float, of_services: Mapping[str, Problem]) -> Iterator[Problem]:
        """Yields data without a backup, and failed or overdue backups unless schedules are paused.

        A node's fault that keeps a whole service from running also explains the failure of its backup.
        """
        for job in () if self._is_paused else self._jobs.values():
            is_overdue = job.is_overdue(datetime.fromtimestamp(now, UTC))
            if job.status.error or is_overdue:
                service_problem = of_services.get(job.key)
                follows = (
                    service_problem.follows
                    if service_problem is not None and service_problem.severity == CRITICAL
                    else {}
                )
                yield replace(_problem(job, is_overdue=is_overdue), follows=follows)
        # Only in a swarm with a repository: others may be backed up in another way.
        if STATE in self._jobs:
            saved = {name for _, _, names in self._volumes.values() for name in names}
            saved |= unwritten_folders(self._inventories.values())
            for service_id, (name, needed, _) in self._volumes.items():
                if unsaved := needed - saved:
                    title, reason = (
                        f"{name} has data without a backup",
                        f"Nothing saves its {describe_volumes(unsaved)}.",
                    )
                    yield Problem(WARNING, "backup", f"{service_id}/none", title, reason, advice=f"{ADVICE}.")
            for service_id, (name, paths) in self._paths.items():
                title, reason = f"{name} has data without a backup", f"Nothing saves {describe_paths(paths)}."
                yield Problem(
                    WARNING, "backup", f"{service_id}/paths", title, reason, advice=f"{PATH_ADVICE}."
                )


def is_stopped_for_backup(service: Row, health: Health, now: float) -> bool:
    """Whether only its backup keeps the service's tasks from running, or has until a moment ago."""
    backup = service["backup"]
    if not backup or not backup["stops"] or health.reason or health.unplaced:
        return False
    return bool(now < max(backup["stoppedUntil"], service["updated"] + START_SECONDS))


def _problem(job: BackupJob, *, is_overdue: bool) -> Problem:
    """Returns the problem of a backup job that has failed or is overdue."""
    status = job.status
    last = (
        f"{status.last_success.ToDatetime():%Y-%m-%d %H:%M} UTC" if status.last_success.seconds else "never"
    )
    command = (
        "check" if job.key == CHECK else f"{'verify' if job.is_rehearsal else 'now'} {job.service}".strip()
    )
    return Problem(
        WARNING if job.key == PRUNE else CRITICAL,
        "backup",
        job.key,
        f"The {job.title} {'has failed' if status.error else 'is overdue'}",
        status.error or "It has not run at its scheduled time; other backups may be ahead of it.",
        status.due_at.seconds if is_overdue else 0,
        f'Last success: {last}. Try again with "swarmlet backup {command}".',
    )
