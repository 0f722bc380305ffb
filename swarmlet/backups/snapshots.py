"""Which snapshots of the repository belong to a volume or a service. Pure.

A snapshot names the service that made it. That service may have been renamed or removed since.
`choose_snapshot` decides which backup a volume gets, for restores, restore tests and exports alike.
"""

from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, NotFound
from swarmlet.backups.databases.data_files import directory_in
from swarmlet.backups.databases.databases import can_load, dump_command
from swarmlet.backups.databases.default_method import backup_policy
from swarmlet.backups.restic.layout import DUMP, VOLUME, format_time, newest
from swarmlet.control.resources.volumes import key_of
from swarmlet.rules.data.backup_coverage import mounted_volumes, saved_volumes
from swarmlet.rules.data.service_data import makes_dump, replica_task, service_data
from swarmlet.rules.data.volumes import LOST, SHARED, VolumeKey, volume_argument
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
    candidates = snapshots_named(view, snapshots, key.name)
    if not candidates:
        raise NotFound(f'no volume or service {key.name} has a backup: see "swarmlet backup ls --snapshots"')
    if dump := current_dump(candidates, request):
        return dump
    volumes = sorted({snapshot.volume for snapshot in candidates if snapshot.kind == VOLUME})
    if len(volumes) > 1:
        raise InvalidArgument(
            f"service {key.name} has backups of several volumes: name one of {', '.join(volumes)}"
        )
    return choose_snapshot(view, key_of(volumes[0], request.replica), snapshots, request, None)


def current_dump(
    candidates: Sequence[pb.BackupSnapshot], request: pb.RestoreVolumeRequest
) -> pb.BackupSnapshot | None:
    """Returns the newest of a service's snapshots up to `request.at`; None unless that is a dump.

    The service may have changed its method. Raises NotFound if it began with dumps, after that time.
    """
    chosen = newest(candidates, request.at.ToDatetime(UTC) if request.HasField("at") else None)
    if chosen is None and candidates and candidates[0].kind == DUMP:
        raise NotFound(f"{request.name} has no dump{_too_recent(candidates)}")
    return chosen if chosen is not None and chosen.kind == DUMP else None


def choose_snapshot(
    view: Tables,
    key: VolumeKey,
    snapshots: Sequence[pb.BackupSnapshot],
    request: pb.RestoreVolumeRequest,
    node: pb.Node | None,
) -> pb.BackupSnapshot:
    """Returns the newest snapshot up to `request.at`: of the volume's files, or a writer's dump."""
    candidates = _snapshots_of_volume(view, key, snapshots)
    at = request.at.ToDatetime(UTC) if request.HasField("at") else None
    # A dump of its service's other volumes counts only while it has no backup of its own, as a new volume.
    volume_snapshots = [
        snapshot for snapshot in candidates if key.name in (snapshot.volume or key.name).split("+")
    ]
    chosen = newest(volume_snapshots, at) or newest(candidates, at)
    origins = sorted({snapshot.node for snapshot in candidates} - {""})
    if chosen is not None and (chosen.node or request.origin in origins):
        # Each node has had data of its own, so the newest backup may well be another node's.
        claimed = (claim_of(view, key) or pb.VolumeClaim()).spec.hostname.removesuffix(LOST)
        origin = request.origin or claimed or (view.hostname(node.id) if node is not None else "")
        if origin not in origins:
            raise (NotFound if request.origin else InvalidArgument)(
                f"volume {key.name} has backups only of {', '.join(origins)}: choose one with --origin"
            )
        candidates = [snapshot for snapshot in candidates if snapshot.node == origin]
        chosen = newest(candidates, at)
    if chosen is None:
        raise NotFound(f"volume {key.name} has no backup{_no_backup_hint(view, key, snapshots, candidates)}")
    return chosen


def keys_in_dump(
    view: Tables, service: pb.Service, snapshots: Sequence[pb.BackupSnapshot]
) -> list[VolumeKey]:
    """Returns the volumes that the service's dumps are a backup of.

    A dump does not say which volumes its data came from, and loading it leaves the others empty. So of
    several volumes, it does not stand for one whose files another service backs up, such as uploads. That
    also holds while that service's backups are turned off. It always stands for a known database's directory.
    """
    keys = written_keys(view, service)
    if len(keys) == 1 and can_load(backup_policy(service.spec)):
        return keys
    saved_apart = saved_as_files(other for other in view.services if other.id != service.id)
    uncertain = {key.name for key in keys if len(keys) > 1 and directory_in(service.spec, key.name) is None}
    if can_load(backup_policy(service.spec)):
        saved_apart &= uncertain
    for name, volume in {
        (s.service, s.volume) for s in snapshots if s.kind == VOLUME and s.volume in uncertain
    }:
        saver = view.services.by_name(name)
        if saver is not None and saver.id != service.id and volume in mounted_volumes(saver):
            saved_apart.add(volume)
    return [key for key in keys if key.name not in saved_apart]


def saved_as_files(services: Iterable[pb.Service]) -> set[str]:
    """Returns the names of the volumes whose files these services back up."""
    return {name for saver in services if not makes_dump(saver.spec.backup) for name in saved_volumes(saver)}


def other_backups(
    view: Tables, chosen: pb.BackupSnapshot, keys: Sequence[VolumeKey], snapshots: Sequence[pb.BackupSnapshot]
) -> Iterator[str]:
    """Yields a warning for each restored volume whose data may be in a backup of the other kind instead."""
    for key in keys:
        files = newest((s for s in _files_of(key, snapshots) if s.service != chosen.service), None)
        is_database = any(directory_in(writer.spec, key.name) for writer in writers_of(view, key))
        if chosen.kind == DUMP and not is_database and files is not None:
            yield (
                f"volume {key.name} has only what the dump has put there. For the files that {files.service} "
                f'has saved: "swarmlet volume restore --at {format_time(files)} {volume_argument(key)}"'
            )
        if chosen.kind == DUMP or key.name in saved_as_files(view.services):
            continue
        for writer in writers_of(view, key):
            later = (s for s in snapshots if s.time.seconds > chosen.time.seconds)
            if any(is_dump_of(view, s, writer) for s in later) and key not in keys_in_dump(
                view, writer, snapshots
            ):
                yield (
                    f"service {writer.spec.name} has a newer dump. If that has the data of {key.name}, get "
                    f'it with "swarmlet backup export {writer.spec.name}", and restore it with --file'
                )


def other_origin(snapshot: pb.BackupSnapshot, origin: str) -> list[str]:
    """Returns a warning if the snapshot is a dump that was not, or may not have been, made on `origin`."""
    if snapshot.kind != DUMP or origin in ("", snapshot.dumped_on):
        return []
    if snapshot.dumped_on:
        return [f"the dump has the data of {snapshot.dumped_on}, not of {origin}"]
    return [f"a dump has the data of its service's first task, which may not have run on {origin}"]


def _files_of(key: VolumeKey, snapshots: Sequence[pb.BackupSnapshot]) -> list[pb.BackupSnapshot]:
    return [s for s in snapshots if s.kind == VOLUME and VolumeKey(s.volume, s.replica or SHARED) == key]


def _snapshots_of_volume(
    view: Tables, key: VolumeKey, snapshots: Sequence[pb.BackupSnapshot]
) -> list[pb.BackupSnapshot]:
    """Returns the snapshots that can restore the volume, oldest first: its files, and its writers' dumps."""
    writers = [writer for writer in writers_of(view, key) if key in keys_in_dump(view, writer, snapshots)]
    dumps = [s for s in snapshots if any(is_dump_of(view, s, writer) for writer in writers)]
    return sorted([*_files_of(key, snapshots), *dumps], key=lambda snapshot: snapshot.time.ToNanoseconds())


def _too_recent(candidates: Sequence[pb.BackupSnapshot]) -> str:
    """Returns the end of the error for a time before the oldest snapshot."""
    return f" that old; its oldest is of {candidates[0].time.ToDatetime():%Y-%m-%d %H:%M:%S} UTC"


def _no_backup_hint(
    view: Tables,
    key: VolumeKey,
    snapshots: Sequence[pb.BackupSnapshot],
    candidates: Sequence[pb.BackupSnapshot],
) -> str:
    """Returns the end of the error "volume has no backup", with the likely reason; may be empty."""
    if candidates:
        return _too_recent(candidates)
    for other in (other for service in view.services for other in written_keys(view, service)):
        if other.name == key.name and other != key and _snapshots_of_volume(view, other, snapshots):
            command = f"swarmlet volume restore {volume_argument(other)}"
            return f' of replica {key.replica}. For that of replica {other.replica}, run "{command}"'
    volumes = [volume.name for volume in written_keys(view, view.services.by_name(key.name) or pb.Service())]
    if volumes and key.name not in volumes:
        return f". That is the name of a service: name its volume, {' or '.join(volumes)}"
    removed = {s.service for s in snapshots if s.kind == DUMP and view.services.by_name(s.service) is None}
    names = ", ".join(sorted(removed))
    return f" (a dump of {names} is found only once that service exists)" if removed else ""


def written_keys(view: Tables, service: pb.Service) -> list[VolumeKey]:
    """Returns the local volumes that the first replica writes to. Scaling down may have removed slot 1."""
    tasks = view.tasks.find("service", service.id)
    slots = (task.slot for task in tasks if not task.one_off and task.desired_state != pb.TASK_STATE_REMOVE)
    return _written_in_slot(service, min(slots, default=0) or 1)


def _written_in_slot(service: pb.Service, slot: int) -> list[VolumeKey]:
    items = service_data(service, [replica_task(service, slot)])
    return list(dict.fromkeys(item.key for item in items if item.takes_dump))


def writers_of(view: Tables, key: VolumeKey) -> list[pb.Service]:
    return [service for service in view.services if key in written_keys(view, service)]


def dumped_volumes(service: pb.Service) -> str:
    """Returns the names of the service's volumes, as its dumps record them."""
    return "+".join(sorted(key.name for key in _written_in_slot(service, 1)))


def is_dump_of(view: Tables, snapshot: pb.BackupSnapshot, service: pb.Service) -> bool:
    """Whether the service has made this dump, or has taken over all volumes of the one that did."""
    if snapshot.kind != DUMP:
        return False
    namesake = view.services.by_name(snapshot.service)
    if namesake is not None and (namesake.id == service.id or dumped_volumes(namesake) == snapshot.volume):
        return namesake.id == service.id
    makes_dumps = bool(dump_command(backup_policy(service.spec)))
    return makes_dumps and bool(snapshot.volume) and snapshot.volume == dumped_volumes(service)
