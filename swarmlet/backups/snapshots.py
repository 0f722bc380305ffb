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
    """Returns those that the service has made, and those that a removed one has made of its volumes."""
    service = view.services.by_name(name)
    if service is None:
        return [each for each in snapshots if each.service == name]
    volumes = saved_volumes(service)

    def is_inherited(snapshot: pb.BackupSnapshot) -> bool:
        if snapshot.kind != VOLUME:
            return is_dump_of(view, snapshot, service)
        return snapshot.volume in volumes and view.services.by_name(snapshot.service) is None

    return [each for each in snapshots if each.service == name or is_inherited(each)]


def snapshots_named(
    view: Tables, snapshots: Sequence[pb.BackupSnapshot], name: str
) -> list[pb.BackupSnapshot]:
    """Returns those of the service with that name or, if there are none, of the volume."""
    of_volume = [each for each in snapshots if name in each.volume.split("+")]
    return snapshots_of(view, snapshots, name) or of_volume


def choose_source(
    view: Tables, snapshots: Sequence[pb.BackupSnapshot], request: pb.RestoreVolumeRequest
) -> pb.BackupSnapshot:
    """Returns the backup for `--into` or an export, of the volume or else the service that is named."""
    key = key_of(request.name, request.replica)
    if _of_volume(view, key, snapshots):
        return choose_snapshot(view, key, snapshots, request, None)
    found = snapshots_named(view, snapshots, key.name)
    if not found:
        raise NotFound(f'no volume or service {key.name} has a backup: see "swarmlet backup ls --snapshots"')
    # The service may have changed its method.
    if found[-1].kind == DUMP:
        return newest_dump([each for each in found if each.kind == DUMP], request)
    volumes = sorted({each.volume for each in found if each.kind == VOLUME})
    if len(volumes) > 1:
        raise InvalidArgument(
            f"service {key.name} has backups of several volumes: name one of {', '.join(volumes)}"
        )
    return choose_snapshot(view, key_of(volumes[0], request.replica), snapshots, request, None)


def newest_dump(dumps: Sequence[pb.BackupSnapshot], request: pb.RestoreVolumeRequest) -> pb.BackupSnapshot:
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
    """Returns the newest one of the volume's files, or of a dump of a service that writes to it."""
    found = _of_volume(view, key, snapshots)
    at = request.at.ToDatetime(UTC) if request.HasField("at") else None
    chosen = newest(found, at)
    if chosen is not None and chosen.node:
        # Each node has had data of its own, so the newest backup may well be another node's.
        claimed = (claim_of(view, key) or pb.VolumeClaim()).spec.hostname.removesuffix(LOST)
        origin = request.origin or claimed or (view.hostname(node.id) if node is not None else "")
        origins = sorted({each.node for each in found} - {""})
        if origin not in origins:
            raise (NotFound if request.origin else InvalidArgument)(
                f"volume {key.name} has backups only of {', '.join(origins)}: choose one with --origin"
            )
        chosen = newest([each for each in found if each.node == origin], at)
    if chosen is None:
        raise NotFound(f"volume {key.name} has no backup{_hint(view, key, snapshots, found)}")
    return chosen


def _of_volume(
    view: Tables, key: VolumeKey, snapshots: Sequence[pb.BackupSnapshot]
) -> list[pb.BackupSnapshot]:
    found = [s for s in snapshots if s.kind == VOLUME and VolumeKey(s.volume, s.replica or SHARED) == key]
    writers = writers_of(view, key)
    dumps = [each for each in snapshots if any(is_dump_of(view, each, service) for service in writers)]
    saver = view.services.by_name(found[-1].service) if found else None
    # A dump says nothing of a shared volume whose files another service backs up.
    if saver is None or dump_command(saver.spec.backup):
        found = sorted([*found, *dumps], key=lambda each: each.time.ToNanoseconds())
    return found


def _too_recent(found: Sequence[pb.BackupSnapshot]) -> str:
    return f" that old; its oldest is of {found[0].time.ToDatetime():%Y-%m-%d %H:%M:%S} UTC"


def _hint(
    view: Tables, key: VolumeKey, snapshots: Sequence[pb.BackupSnapshot], found: Sequence[pb.BackupSnapshot]
) -> str:
    if found:
        return _too_recent(found)
    volumes = [each.name for each in written_keys(view.services.by_name(key.name) or pb.Service())]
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
        m for m in local_mounts(template) if not (m.read_only or is_folder(m))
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
    if maker := view.services.by_name(snapshot.service):
        return maker.id == service.id
    makes_dumps = bool(dump_command(service.spec.backup))
    return makes_dumps and bool(snapshot.volume) and snapshot.volume == dumped_volumes(service)
