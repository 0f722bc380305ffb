"""The control API for backups: queues runs for `scheduled`, reads the repository, and starts restores."""

from collections.abc import AsyncGenerator, AsyncIterator
from functools import partial

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.backups.exports import export_backup
from swarmlet.backups.jobs import CHECK, REHEARSAL, backup_jobs
from swarmlet.backups.repository import Restic
from swarmlet.backups.restore.volume_restores import Restores
from swarmlet.backups.snapshots import snapshots_named
from swarmlet.backups.state import editing_status, job_of, queue_run, repository_of
from swarmlet.control.control import Control
from swarmlet.control.leader_only import LeaderAgents
from swarmlet.control.references import find_named
from swarmlet.control.resources.clusters import require_cluster
from swarmlet.rules.data.backup_coverage import PATH_ADVICE, unsaved_paths
from swarmlet.rules.data.volumes import local_mounts
from swarmlet.store.schedules import check_not_paused
from swarmlet.store.tables import Tables
from swarmlet.store.transaction import CHANGES_MAX, Transaction

SERVICES_MAX = CHANGES_MAX - 1
"""The most services that one request may name."""


class Backups(Control):
    """Adds the operations on backups to the control API."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.restic = Restic(self.store.view, self.runs, own_id=lambda: self.consensus.node_id, now=self.now)
        agents = LeaderAgents(self.agents, self.consensus)
        self.restores = Restores(self.store, agents, self.runs, self.restic, self.now, self.rng)

    def restore_volume(self, request: pb.RestoreVolumeRequest) -> AsyncGenerator[pb.RestoreVolumeResponse]:
        return self._collected(self.restores.restore(request, own_id=self.consensus.node_id))

    def load_volume(
        self, requests: AsyncIterator[pb.LoadVolumeRequest]
    ) -> AsyncGenerator[pb.RestoreVolumeResponse]:
        return self._once(self.restores.load(requests, own_id=self.consensus.node_id))

    def list_snapshots(self, request: pb.ListSnapshotsRequest) -> AsyncGenerator[pb.ListSnapshotsResponse]:
        return self._collected(list_snapshots(self.store.view, self.restic, request))

    def export_dump(self, request: pb.ExportDumpRequest) -> AsyncGenerator[pb.VolumeAnswer]:
        return self._collected(export_backup(self.store.view, self.restic, request))

    async def start_backup(self, request: pb.StartBackupRequest) -> pb.StartBackupResponse:
        """Queues a run of each requested job, and returns the run numbers for the client to wait for."""
        view = self.store.view
        if len(request.services) > SERVICES_MAX:
            raise InvalidArgument(f"name at most {SERVICES_MAX} services, or none for all")
        keys: list[str] = []

        def queue(transaction: Transaction, batch: list[str]) -> None:
            for key in batch:
                with editing_status(transaction, key) as status:
                    queue_run(status, self.now())

        def queue_first_batch(transaction: Transaction) -> None:
            keys[:] = _requested_job_keys(transaction.view, request)
            queue(transaction, keys[:SERVICES_MAX])

        index = await self._commit(request.operation_id, queue_first_batch)
        keys = keys or _requested_job_keys(view, request)
        for start in range(SERVICES_MAX, len(keys), SERVICES_MAX):
            index = await self._commit("", partial(queue, batch=keys[start : start + SERVICES_MAX]))
        statuses = {key: job.status for key in keys if (job := job_of(view, key))}
        runs = {
            key: status.runs + status.HasField("started_at") + status.HasField("queued_at")
            for key, status in statuses.items()
        }
        return pb.StartBackupResponse(index=index, runs=runs)


async def list_snapshots(
    view: Tables, restic: Restic, request: pb.ListSnapshotsRequest
) -> AsyncGenerator[pb.ListSnapshotsResponse]:
    all_snapshots = await restic.snapshots("--host", require_cluster(view).id)
    yield pb.ListSnapshotsResponse(
        snapshots=snapshots_named(view, all_snapshots, request.service) if request.service else all_snapshots
    )


def _requested_job_keys(view: Tables, request: pb.StartBackupRequest) -> list[str]:
    """Returns the keys of the jobs to run. Raises NotFound, and FailedPrecondition if one cannot run."""
    repository_of(view)
    cluster = require_cluster(view)
    check_not_paused(view)
    if request.check:
        return [CHECK]
    services = [find_named(view.services, reference) for reference in request.services]
    for service in services:
        if not service.spec.HasField("backup"):
            name = service.spec.name
            if unsaved_paths(service) and not local_mounts(service.spec.task_template):
                raise FailedPrecondition(f"service {name} has no backups. {PATH_ADVICE}")
            raise FailedPrecondition(
                f'service {name} has no backups: add them with "swarmlet service update --backup-cron '
                f"'0 3 * * *' {name}\""
            )
    if request.verify:
        services = services or [service for service in view.services if service.spec.HasField("backup")]
        if not services:
            raise FailedPrecondition("no service has backups")
        return [service.id + REHEARSAL for service in services]
    return [service.id for service in services] or [
        job.key for job in backup_jobs(cluster, view.services) if job.key != CHECK
    ]
