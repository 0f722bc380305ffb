"""Applies the retention to a database that has both dumps and backups of its files. Pure.

restic counts each kind on its own, and would keep the last backups of files for ever.
"""

from collections.abc import Iterator, Sequence

from swarmlet.api import pb
from swarmlet.backups.restic.layout import DUMP
from swarmlet.backups.snapshots import snapshots_of, written_keys
from swarmlet.store.tables import Tables

_PERIODS = {"hourly": "%Y%m%d%H", "daily": "%Y%m%d", "weekly": "%G%V", "monthly": "%Y%m", "yearly": "%Y"}
"""For each rule but `last`, a format of times that is equal within one period."""


def outdated_files(
    view: Tables, service: pb.Service, snapshots: Sequence[pb.BackupSnapshot], keep: pb.BackupRetention
) -> list[str]:
    """Returns the ids of the backups of the database's files that `keep` drops, counting its dumps too.

    `snapshots` are all of the swarm, oldest first.
    """
    volumes = {key.name for key in written_keys(view, service)}
    series = [
        snapshot
        for snapshot in snapshots_of(view, snapshots, service.spec.name)
        # The files of a node's own copy are other data than the dumps have.
        if snapshot.volume in volumes and not snapshot.node
    ]
    kept_ids = set(_kept_ids(series, keep))
    return [snapshot.id for snapshot in series if snapshot.kind != DUMP and snapshot.id not in kept_ids]


def _kept_ids(series: Sequence[pb.BackupSnapshot], keep: pb.BackupRetention) -> Iterator[str]:
    """Yields what restic would keep: the newest of each counted period, and the oldest if a count is left."""
    for field, count in keep.ListFields():
        period = _PERIODS.get(field.name)
        newest_ids = {
            snapshot.time.ToDatetime().strftime(period) if period else snapshot.id: snapshot.id
            for snapshot in series
        }
        yield from list(newest_ids.values())[-count:]
        if len(newest_ids) < count:
            yield from (snapshot.id for snapshot in series[:1])
