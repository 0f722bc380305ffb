"""The jobs that use the backup repository, and their states. For the leader, commands, pages and metrics."""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from swarmlet.api import pb

STATE = "state"
PRUNE = "prune"
CHECK = "check"
CLUSTER_JOBS = (STATE, PRUNE, CHECK)
"""The keys of cluster jobs, also their fields in ClusterBackups. Service jobs are keyed by service id."""
REHEARSAL = "/rehearsal"
"""Appended to a service's id to form the key of its restore test job."""
OVERDUE_AFTER = timedelta(hours=1)
DEFAULT_RETENTION = pb.BackupRetention(last=3, daily=7, weekly=4, monthly=6)
_SCHEDULES = {STATE: "17 2 * * *", PRUNE: "", CHECK: "47 4 * * 0"}
_TITLES = {
    STATE: "backup of the swarm's state",
    PRUNE: "removal of old backups",
    CHECK: "check of the backup repository",
}


class BackupJob(NamedTuple):
    key: str
    service: str
    """The service's name; empty for the cluster's jobs."""
    schedule: pb.Schedule
    """Without `cron` if the job only follows another one."""
    status: pb.BackupStatus

    @property
    def is_rehearsal(self) -> bool:
        """Whether the job is a restore test of a service's backup."""
        return self.key.endswith(REHEARSAL)

    @property
    def title(self) -> str:
        """The job's name in messages, such as "backup of db" or "restore test of db"."""
        if self.is_rehearsal:
            return f"restore test of {self.service}"
        return f"backup of {self.service}" if self.service else _TITLES[self.key]

    def state(self, now: datetime) -> str:
        """Returns "running", "failed", "overdue", "queued", "ok" and, before the first run, "scheduled"."""
        status = self.status
        if status.HasField("started_at"):
            return "running"
        if status.error:
            return "failed"
        if self.is_overdue(now):
            return "overdue"
        if status.HasField("queued_at"):
            return "queued"
        return "ok" if status.HasField("last_success") else "scheduled"

    def is_overdue(self, now: datetime) -> bool:
        """Whether a scheduled run should have succeeded by now. One that is running has a timeout."""
        if not self.status.HasField("due_at") or self.status.HasField("started_at"):
            return False
        return now > self.status.due_at.ToDatetime(UTC) + OVERDUE_AFTER


def backup_jobs(cluster: pb.Cluster | None, services: Iterable[pb.Service]) -> Iterator[BackupJob]:
    """Yields the services' backup jobs, then the cluster's jobs; nothing without a backup repository.

    Jobs that are queued together run in this order. Restore tests are left out.
    """
    if cluster is not None and cluster.spec.backup.repository:
        yield from (service_job(service) for service in services if service.spec.HasField("backup"))
        yield from (cluster_job(cluster, key) for key in CLUSTER_JOBS)


def service_job(service: pb.Service) -> BackupJob:
    """Returns the job that backs up the service, with its schedule and status."""
    return BackupJob(service.id, service.spec.name, schedule_of(service.spec.backup), service.backup_status)


def rehearsal_job(service: pb.Service) -> BackupJob:
    """Returns the job that tests a restore of the service's backup. It has no schedule."""
    return BackupJob(service.id + REHEARSAL, service.spec.name, pb.Schedule(), service.rehearsal_status)


def job_with_key(service: pb.Service, key: str) -> BackupJob:
    """Returns the service's restore test or its backup job, whichever the key names."""
    return rehearsal_job(service) if key.endswith(REHEARSAL) else service_job(service)


def service_id_of(key: str) -> str:
    """Returns the service id in the key of a service's backup job or restore test."""
    return key.removesuffix(REHEARSAL)


def cluster_job(cluster: pb.Cluster, key: str) -> BackupJob:
    """Returns the cluster-wide job that `key` names: the state backup, pruning or the repository check."""
    return BackupJob(key, "", pb.Schedule(cron=_SCHEDULES[key]), getattr(cluster.backups, key))


def schedule_of(policy: pb.BackupPolicy) -> pb.Schedule:
    """Returns the backup policy's cron expression and time zone as a Schedule."""
    return pb.Schedule(cron=policy.cron, time_zone=policy.time_zone)
