"""The controller that queues backup jobs when they are due. Keys: those of `backups.jobs`."""

from collections.abc import Iterable
from copy import deepcopy
from datetime import UTC, datetime

from swarmlet.api import pb
from swarmlet.api.jobs import next_run
from swarmlet.backups.jobs import CLUSTER_JOBS, REHEARSAL, BackupJob, backup_jobs
from swarmlet.backups.state import editing_status, job_of, queue_run, repository_of
from swarmlet.manager.orchestrator.tasks import CLOCK_SLACK
from swarmlet.manager.reconcile import Key, ReconcilePlan, edit
from swarmlet.store.schedules import are_paused
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange

_CLUSTER = "cluster"


class BackupSchedules:
    name = "backup-schedules"

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        """Returns the keys of the jobs to reconcile after the change."""
        match change.new:
            case pb.Service() as service if service.spec.HasField("backup") or service.HasField(
                "backup_status"
            ):
                return [service.id]
            case pb.Cluster() if change.differs(
                lambda cluster: (cluster.spec.backup, cluster.HasField("recovery"))
            ):
                return [_CLUSTER]
            case pb.Cluster() if change.differs(lambda cluster: cluster.backups):
                return CLUSTER_JOBS
        return []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        return [_CLUSTER, *(service.id for service in view.services if service.HasField("backup_status"))]

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        """Plans to queue the job if it is due, or to clear a status that no longer applies."""
        if key == _CLUSTER:
            cluster = view.cluster() or pb.Cluster()
            if cluster.HasField("backups") and not cluster.spec.backup.repository:
                return ReconcilePlan([_forget_cluster_jobs])
            return ReconcilePlan(others=[job.key for job in backup_jobs(cluster, view.services)])
        job = job_of(view, str(key))
        if job is None:
            service = view.services.get(str(key))
            return ReconcilePlan(
                [_forget(service.id)] if service and service.HasField("backup_status") else []
            )
        if job.status.repository not in ("", repository_of(view).repository):
            return ReconcilePlan([_forget_outcome(job.key, job.status.repository)])
        if are_paused(view) or not job.schedule.cron:
            return ReconcilePlan()
        if _advanced(job, now) != job.status:
            return ReconcilePlan([_advance(job.key, now)])
        return ReconcilePlan(requeue=job.status.next_run.ToDatetime(UTC))


def _advanced(job: BackupJob, now: datetime) -> pb.BackupStatus:
    """Returns the job's status with a due run queued and the next run set. Missed runs become one."""
    status = deepcopy(job.status)
    due = status.next_run.ToDatetime(UTC)
    if status.schedule != job.schedule:
        status.schedule.CopyFrom(job.schedule)
        status.next_run.FromDatetime(next_run(job.schedule, now))
        status.due_at.CopyFrom(status.next_run)
    elif due <= now:
        if not status.HasField("started_at"):
            queue_run(status, now)
        status.next_run.FromDatetime(next_run(job.schedule, now))
    elif due > next_run(job.schedule, now + CLOCK_SLACK):
        # An earlier leader's clock was ahead.
        status.ClearField("schedule")
    return status


@edit
def _advance(tx: Transaction, key: str, now: datetime) -> None:
    """Queues the job if it is due, and stores the time of its next run."""
    if (job := job_of(tx.view, key)) is not None:
        with editing_status(tx, key) as status:
            status.CopyFrom(_advanced(job._replace(status=status), now))


@edit
def _forget_outcome(tx: Transaction, key: str, repository: str) -> None:
    """Clears the job's recorded outcome if it refers to an earlier backup repository."""
    with editing_status(tx, key) as status:
        if status.repository == repository:
            for field in ("repository", "last_success", "size_bytes", "volumes", "unread"):
                status.ClearField(field)
    if key not in CLUSTER_JOBS:
        with editing_status(tx, key + REHEARSAL) as status:
            for name in ("last_success", "summary", "next_run"):
                status.ClearField(name)


@edit
def _forget(tx: Transaction, service_id: str) -> None:
    """Clears the backup statuses of a service that no longer has a backup policy."""
    service = tx.get(pb.Service, service_id)
    if service is not None and not service.spec.HasField("backup"):
        with tx.edit(service) as changed:
            changed.ClearField("backup_status")
            changed.ClearField("rehearsal_status")


def _forget_cluster_jobs(tx: Transaction) -> None:
    """Clears the statuses of the cluster's jobs if the swarm no longer has a repository."""
    cluster = tx.view.cluster()
    if cluster is not None and not cluster.spec.backup.repository:
        with tx.edit(cluster) as changed:
            changed.ClearField("backups")
