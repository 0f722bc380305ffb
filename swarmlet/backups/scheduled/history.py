"""Gives a new service the last success of its backups from the repository.

After `compose down` and `up`, or a rename, the service is new, but the backups of its data are still there.
"""

import asyncio
from collections.abc import Sequence
from functools import partial

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.backups.databases.databases import dump_command
from swarmlet.backups.databases.default_method import is_dumped_by_default
from swarmlet.backups.repository import Restic
from swarmlet.backups.restic.layout import DUMP, VOLUME
from swarmlet.backups.snapshots import dumped_volumes, snapshots_of
from swarmlet.backups.state import editing_status
from swarmlet.control.resources.clusters import require_cluster
from swarmlet.rules.data.backup_coverage import VOLUMES_SHOWN_MAX, saved_volumes
from swarmlet.store.authors import acting_as, controller
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange

RETRY_SECONDS = 600.0

log = structlog.get_logger(__name__)


async def recall_backups(store: Store, restic: Restic) -> None:
    """Sets the last success of new services from their earlier snapshots. Runs until cancelled.

    Each leader queries the repository once about a service, and again after a service was removed: the
    snapshots of that one can be inherited only then.
    """
    view = store.view
    queried: set[str] = set()
    service_ids: set[str] = set()
    with acting_as(controller("backups")), store.watching(_is_relevant) as watcher:
        while True:
            waiting = _without_success(view)
            previous_ids, service_ids = service_ids, {s.id for s in view.services if _has_backups(s)}
            queried = queried & waiting if previous_ids <= service_ids else set()
            if waiting <= queried:
                await watcher.changed()
                continue
            cluster = require_cluster(view)
            try:
                snapshots = await restic.snapshots("--host", cluster.id)
            except FailedPrecondition as error:
                log.warning("earlier backups could not be listed", error=error.message)
                await asyncio.sleep(RETRY_SECONDS)
                continue
            repository = cluster.spec.backup.repository
            await store.batch(
                partial(_recall, key, snapshots, repository) for key in sorted(waiting - queried)
            )
            queried = waiting


def _without_success(view: Tables) -> set[str]:
    """Returns the ids of the services without a backup run, if the repository has any backup."""
    if not (view.cluster() or pb.Cluster()).backups.state.HasField("last_success"):
        return set()
    return {service.id for service in view.services if _lacks_success(service)}


def _lacks_success(service: pb.Service) -> bool:
    """Whether the service has a backup policy, but no successful backup on record."""
    return service.spec.HasField("backup") and not service.backup_status.HasField("last_success")


def _has_backups(service: pb.Service) -> bool:
    """Whether the service makes backups, or has made one."""
    return service.spec.HasField("backup") or service.backup_status.HasField("last_success")


def _is_relevant(change: ObjectChange) -> bool:
    """Whether the change may add a service that lacks a success, or free backups for such a service."""
    if isinstance(change.new, pb.Cluster):
        return change.differs(lambda cluster: cluster.backups.state.HasField("last_success"))
    if not isinstance(service := change.current, pb.Service):
        return False
    return _has_backups(service) if change.new is None else _lacks_success(service)


def _recall(
    service_id: str, snapshots: Sequence[pb.BackupSnapshot], repository: str, tx: Transaction
) -> None:
    """Records the service's newest snapshots as its last success, if it has none yet."""
    service = tx.get(pb.Service, service_id)
    if service is None or not _lacks_success(service):
        return
    service_snapshots = snapshots_of(tx.view, snapshots, service.spec.name)
    volumes = saved_volumes(service)
    # The dump of an earlier service with this name, but other volumes, is of other data.
    dumps = [
        snapshot
        for snapshot in service_snapshots
        if snapshot.kind == DUMP and snapshot.volume in ("", dumped_volumes(service))
    ]
    if dump_command(service.spec.backup) or (dumps and is_dumped_by_default(service.spec)):
        newest = dumps[-1:]
    else:
        of_files = (
            snapshot
            for snapshot in service_snapshots
            if snapshot.kind == VOLUME and snapshot.volume in volumes
        )
        newest = list(
            {(snapshot.volume, snapshot.replica, snapshot.node): snapshot for snapshot in of_files}.values()
        )
        volumes = {snapshot.volume for snapshot in newest}
    if not newest:
        return
    with editing_status(tx, service_id) as status:
        # A service's data is saved only as recently as the volume whose last backup is the oldest.
        status.last_success.FromNanoseconds(min(snapshot.time.ToNanoseconds() for snapshot in newest))
        status.size_bytes = sum(snapshot.size_bytes for snapshot in newest)
        status.volumes[:] = sorted(volumes)[:VOLUMES_SHOWN_MAX]
        status.repository = repository
