"""Which snapshots of the repository belong to a volume or a service. Pure.

A snapshot names the service that made it. That service may have been renamed or removed since.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, NotFound
from swarmlet.backups.databases.databases import dump_command
from swarmlet.backups.restic.layout import DUMP, VOLUME, newest
from swarmlet.control.resources.volumes import key_of
from swarmlet.rules.data.backup_coverage import saved_volumes
from swarmlet.rules.data.project_files import is_folder
from swarmlet.rules.data.volumes import LOST, SHARED, VolumeKey, local_mounts, volume_keys
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import claim_of


def snapshots_of(view: Tables, snapshots: Sequence[pb.BackupSnapshot], name: str) -> list[pb.BackupSnapshot]:
    """Returns the named service's snapshots, and those that a removed service made of its volumes."""
    service = view.services.by_name(name)
    if service is None:
        return [snapshot for snapshot in snapshots if snapshot.service == name]
    volumes = saved_volumes(service)

    def is_inherited(snapshot: pb.BackupSnapshot) -> bool:
        if snapshot.kind != VOLUME:
            return is_dump_of(view, snapshot, service)
        return snapshot.volume in volumes and view.services.by_name(snapshot.service) is None

    return [snapshot for snapshot in snapshots if snapshot.service == name or is_inherited(snapshot)]


def snapshots_named(
    view: Tables, snapshots: Sequence[pb.BackupSnapshot], name: str
) -> list[pb.BackupSnapshot]:
    """Returns the snapshots of the service with that name or, if there are none, of the volume."""
    of_volume = [snapshot for snapshot in snapshots if name in snapshot.volume.split("+")]
    return snapshots_of(view, snapshots, name) or of_volume


def choose_source(
    view: Tables, snapshots: Sequence[pb.BackupSnapshot], request: pb.RestoreVolumeRequest
) -> pb.BackupSnapshot:
    """Returns the backup for `--into` or an export, of the volume or else the service that is named."""
    key = key_of(request.name, request.replica)
    if _snapshots_of_volume(view, key, snapshots):
        return choose_snapshot(view, key, snapshots, request, None)
    found = snapshots_named(view, snapshots, key.name)
    if not found:
        raise NotFound(f'no volume or service {key.name} has a backup: see "swarmlet backup ls --snapshots"')
    # The service may have changed its method.
    if found[-1].kind == DUMP:
        return newest_dump([snapshot for snapshot in found if snapshot.kind == DUMP], request)
    volumes = sorted({snapshot.volume for snapshot in found if snapshot.kind == VOLUME})
    if len(volumes) > 1:
        raise InvalidArgument(
            f"service {key.name} has backups of several volumes: name one of {', '.join(volumes)}"
        )
    return choose_snapshot(view, key_of(volumes[0], request.replica), snapshots, request, None)


def newest_dump(dumps: Sequence[pb.BackupSnapshot], request: pb.RestoreVolumeRequest) -> pb.BackupSnapshot:
    """Returns the newest dump up to `request.at`. Raises NotFound."""
    chosen = newest(dumps, request.at.ToDatetime(UTC) if request.HasField("at") else None)
    if chosen is None:
        raise NotFound(f"{request.name} has no dump{_too_recent(dumps)}")
    return chosen


def choose_snapshot(
    view: Tables,
    key: VolumeKey,
    snapshots: Sequence[pb.BackupSnapshot],
    request: pb.RestoreVolumeRequest,
    node: pb.Node | None,
) -> pb.BackupSnapshot:
    """Returns the newest snapshot up to `request.at`: of the volume's files, or a writer's dump."""
    found = _snapshots_of_volume(view, key, snapshots)
    at = request.at.ToDatetime(UTC) if request.HasField("at") else None
    chosen = newest(found, at)
    if chosen is not None and chosen.node:
        # Each node has had data of its own, so the newest backup may well be another node's.
        claimed = (claim_of(view, key) or pb.VolumeClaim()).spec.hostname.removesuffix(LOST)
        origin = request.origin or claimed or (view.hostname(node.id) if node is not None else "")
        origins = sorted({snapshot.node for snapshot in found} - {""})
        if origin not in origins:
            raise (NotFound if request.origin else InvalidArgument)(
                f"volume {key.name} has backups only of {', '.join(origins)}: choose one with --origin"
            )
        chosen = newest([snapshot for snapshot in found if snapshot.node == origin], at)
    if chosen is None:
        raise NotFound(f"volume {key.name} has no backup{_no_backup_hint(view, key, snapshots, found)}")
    return chosen


def _snapshots_of_volume(
    view: Tables, key: VolumeKey, snapshots: Sequence[pb.BackupSnapshot]
) -> list[pb.BackupSnapshot]:
    """Returns the snapshots that can restore the volume: those of its files, and its writers' dumps."""
    found = [s for s in snapshots if s.kind == VOLUME and VolumeKey(s.volume, s.replica or SHARED) == key]
    writers = writers_of(view, key)
    dumps = [
        snapshot for snapshot in snapshots if any(is_dump_of(view, snapshot, service) for service in writers)
    ]
    saver = view.services.by_name(found[-1].service) if found else None
    # A dump says nothing of a shared volume whose files another service backs up.
    if saver is None or dump_command(saver.spec.backup):
        found = sorted([*found, *dumps], key=lambda snapshot: snapshot.time.ToNanoseconds())
    return found


def _too_recent(found: Sequence[pb.BackupSnapshot]) -> str:
    """Returns the end of the error for a time before the oldest snapshot."""
    return f" that old; its oldest is of {found[0].time.ToDatetime():%Y-%m-%d %H:%M:%S} UTC"


def _no_backup_hint(
    view: Tables, key: VolumeKey, snapshots: Sequence[pb.BackupSnapshot], found: Sequence[pb.BackupSnapshot]
) -> str:
    """Returns the end of the error "volume has no backup", with the likely reason; may be empty."""
    if found:
        return _too_recent(found)
    volumes = [volume.name for volume in written_keys(view.services.by_name(key.name) or pb.Service())]
    if volumes and key.name not in volumes:
        return f". That is the name of a service: name its volume, {' or '.join(volumes)}"
    removed = {s.service for s in snapshots if s.kind == DUMP and view.services.by_name(s.service) is None}
    names = ", ".join(sorted(removed))
    return f" (a dump of {names} is found only once that service exists)" if removed else ""


def written_keys(service: pb.Service) -> list[VolumeKey]:
    """Returns the local volumes that the service's first replica writes to."""
    template = service.spec.task_template
    task = pb.Task(
        slot=1, service_id=service.id, service_name=service.spec.name, service_labels=service.spec.labels
    )
    task.spec.container_spec.mounts.extend(
        mount for mount in local_mounts(template) if not (mount.read_only or is_folder(mount))
    )
    return volume_keys(task, template.placement)


def writers_of(view: Tables, key: VolumeKey) -> list[pb.Service]:
    return [service for service in view.services if key in written_keys(service)]


def dumped_volumes(service: pb.Service) -> str:
    """Returns the names of the service's volumes, as its dumps record them."""
    return "+".join(sorted(key.name for key in written_keys(service)))


def is_dump_of(view: Tables, snapshot: pb.BackupSnapshot, service: pb.Service) -> bool:
    """Whether the service has made this dump, or took over all volumes of the removed one that did."""
    if snapshot.kind != DUMP:
        return False
    if source_service := view.services.by_name(snapshot.service):
        return source_service.id == service.id
    makes_dumps = bool(dump_command(service.spec.backup))
    return makes_dumps and bool(snapshot.volume) and snapshot.volume == dumped_volumes(service)
