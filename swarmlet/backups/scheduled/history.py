"""Gives a new service the last success of its backups from the repository.

After `compose down` and `up`, or a rename, the service is new, but the backups of its data are still there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.backups.databases.databases import dump_command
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
    """Runs until cancelled. Each leader asks the repository once about a service."""
    view = store.view
    asked: set[str] = set()
    with acting_as(controller("backups")), store.watching(_is_relevant) as watcher:
        while True:
            waiting = _without_success(view)
            asked &= waiting
            if waiting <= asked:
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
            await store.batch(partial(_recall, key, snapshots, repository) for key in sorted(waiting - asked))
            asked = waiting


def _without_success(view: Tables) -> set[str]:
    """Returns the ids of the services whose backup has not run yet, if the repository has any backup."""
    if not (view.cluster() or pb.Cluster()).backups.state.HasField("last_success"):
        return set()
    return {service.id for service in view.services if _lacks_success(service)}


def _lacks_success(service: pb.Service) -> bool:
    return service.spec.HasField("backup") and not service.backup_status.HasField("last_success")


def _is_relevant(change: ObjectChange) -> bool:
    if isinstance(change.new, pb.Cluster):
        return change.differs(lambda cluster: cluster.backups.state.HasField("last_success"))
    return isinstance(change.new, pb.Service) and _lacks_success(change.new)


def _recall(
    service_id: str, snapshots: Sequence[pb.BackupSnapshot], repository: str, tx: Transaction
) -> None:
    service = tx.get(pb.Service, service_id)
    if service is None or not _lacks_success(service):
        return
    found = snapshots_of(tx.view, snapshots, service.spec.name)
    volumes = saved_volumes(service)
    if dump_command(service.spec.backup):
        # The dump of an earlier service with this name, but other volumes, is of other data.
        dumps = [each for each in found if each.kind == DUMP and each.volume in ("", dumped_volumes(service))]
        newest = dumps[-1:]
    else:
        of_files = (each for each in found if each.kind == VOLUME and each.volume in volumes)
        newest = list({(each.volume, each.replica, each.node): each for each in of_files}.values())
        volumes = {each.volume for each in newest}
    if not newest:
        return
    with editing_status(tx, service_id) as status:
        # A service's data is saved only as recently as the volume whose last backup is the oldest.
        status.last_success.FromNanoseconds(min(each.time.ToNanoseconds() for each in newest))
        status.size_bytes = sum(each.size_bytes for each in newest)
        status.volumes[:] = sorted(volumes)[:VOLUMES_SHOWN_MAX]
        status.repository = repository
