"""The stored settings and progress of backups, for both control and the leader's controllers."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.backups.jobs import CLUSTER_JOBS, BackupJob, cluster_job, job_with_key, service_id_of
from swarmlet.backups.restic.credentials import Credentials, parse_credentials
from swarmlet.store.tables import Tables
from swarmlet.store.transaction import Transaction


def repository_of(view: Tables) -> pb.BackupConfig:
    """Returns the swarm's backup settings. Raises FailedPrecondition if it has no repository."""
    config = (view.cluster() or pb.Cluster()).spec.backup
    if not config.repository:
        raise FailedPrecondition(
            "the swarm has no repository for backups: set one with "
            '"swarmlet swarm update --backup-to URL --backup-secret NAME"'
        )
    return config


def credentials_of(view: Tables, config: pb.BackupConfig, data: bytes | None = None) -> Credentials:
    """Parses the repository's secret, or `data` in its place. Raises InvalidArgument."""
    secret = view.secrets.by_name(config.secret)
    if secret is None:
        raise InvalidArgument(f'secret {config.secret} not found: create it with "swarmlet secret create"')
    try:
        return parse_credentials(secret.spec.data if data is None else data, config.repository)
    except InvalidArgument as error:
        raise InvalidArgument(f"secret {config.secret} cannot be used for backups: {error}") from None


def job_of(view: Tables, key: str) -> BackupJob | None:
    """Returns the backup job with this key; None if it no longer exists."""
    cluster = view.cluster()
    if cluster is None or not cluster.spec.backup.repository:
        return None
    if key in CLUSTER_JOBS:
        return cluster_job(cluster, key)
    service = view.services.get(service_id_of(key))
    return job_with_key(service, key) if service is not None and service.spec.HasField("backup") else None


@contextmanager
def editing_status(tx: Transaction, key: str) -> Iterator[pb.BackupStatus]:
    """Yields the job's status for editing. Changes are dropped if its service was removed."""
    if key in CLUSTER_JOBS:
        cluster = tx.get(pb.Cluster, (tx.view.cluster() or pb.Cluster()).id)
        assert cluster is not None
        with tx.edit(cluster) as changed_cluster:
            yield getattr(changed_cluster.backups, key)
    elif (service := tx.get(pb.Service, service_id_of(key))) is not None:
        with tx.edit(service) as changed:
            yield job_with_key(changed, key).status
    else:
        yield pb.BackupStatus()


def queue_run(status: pb.BackupStatus, at: datetime) -> None:
    """Queues a run for that time, unless one is queued for an earlier time."""
    if not status.HasField("queued_at") or status.queued_at.ToDatetime(UTC) > at:
        status.queued_at.FromDatetime(at)
