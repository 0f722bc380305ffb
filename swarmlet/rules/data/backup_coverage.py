"""Which data the backups of services cover, and which they do not. For commands, pages and the leader."""

from collections.abc import Collection, Iterable, Iterator
from pathlib import PurePosixPath

from swarmlet.api import pb
from swarmlet.rules.data.service_data import (
    NO_BACKUP_LABEL,
    DataItem,
    DataKind,
    anonymous_data,
    makes_dump,
    needs_backup,
    service_data,
)
from swarmlet.rules.data.volumes import describe_volumes, local_mounts, unwritten_folders, written_volumes
from swarmlet.util.plurals import plural

ADVICE = (
    'Add "backup" below x-swarmlet, or use --backup-cron; an anonymous volume needs a name first. '
    f"The service label {NO_BACKUP_LABEL}=PATH says that the volume at that path needs none"
)
PATH_ADVICE = (
    "Backups do not read bind mounts: keep the data in a named volume, or save a dump with "
    f"--backup-command. The service label {NO_BACKUP_LABEL}=PATH says that the mount at PATH needs none"
)
_UNREAD_ADVICE = (
    "If each replica has data of its own, back up the volumes instead of a dump. If one dump has it all, say "
    f"so with the service label {NO_BACKUP_LABEL}=PATH, where PATH is the mount's target, and back up again"
)
VOLUMES_SHOWN_MAX = 100
"""The maximum number of volumes that the status of a backup lists."""


def saves_nothing(spec: pb.ServiceSpec) -> bool:
    """Whether the service has a backup policy, but neither a dump nor a volume for it to save."""
    return spec.HasField("backup") and not makes_dump(spec.backup) and not local_mounts(spec.task_template)


def lacks_restore_volume(spec: pb.ServiceSpec) -> bool:
    """Whether the service can load a dump, but writes to no named local volume to load it into."""
    return bool(spec.backup.database or spec.backup.restore_command) and not written_volumes(
        spec.task_template
    )


def data_volumes(service: pb.Service) -> set[str]:
    """Returns the names of the service's volumes that need a backup, unless they are `unwritten_folders`."""
    return {item.key.name for item in _volumes(service) if item.needs_backup}


def unsaved_paths(service: pb.Service) -> list[str]:
    """Returns the host paths with the service's data that no backup covers. Only a dump covers paths."""
    if makes_dump(service.spec.backup):
        # The status of the dump names the paths of other replicas: see `unread_warnings`.
        return []
    paths = (item for item in service_data(service) if item.kind is DataKind.PATH)
    return sorted({item.key.name for item in paths if item.needs_backup})


def describe_paths(paths: Collection[str]) -> str:
    """Returns a text like "the node's paths /srv/a, /srv/b"."""
    return f"the node's {plural(len(paths), 'path')} {', '.join(paths)}"


def saved_volumes(service: pb.Service) -> set[str]:
    """Returns the names of the volumes that the service's backup saves. A dump is of its first replica."""
    return {item.key.name for item in _volumes(service) if item.is_saved}


def mounted_volumes(service: pb.Service) -> set[str]:
    """Returns the names of the local volumes that the service's replicas mount."""
    return {item.key.name for item in _volumes(service)}


def added_volumes(service: pb.Service) -> list[str]:
    """Returns the volumes that the service's next backup saves, and its last one did not."""
    last = service.backup_status.volumes
    return sorted(saved_volumes(service) - set(last)) if 0 < len(last) < VOLUMES_SHOWN_MAX else []


def unsaved_volumes(
    services: Iterable[pb.Service], volumes: Iterable[pb.Volume], nodes: Iterable[pb.Node]
) -> dict[str, list[str]]:
    """Returns the names of the volumes that need a backup and have none, by service name.

    Anonymous volumes are looked up in `volumes`. Project folders that `nodes` report as unwritten need none.
    """
    by_name = {service.spec.name: service for service in services}
    # A volume that several services mount needs the backup of only one of them.
    saved = {name for service in by_name.values() for name in saved_volumes(service)}
    unwritten = unwritten_folders(node.description.volumes for node in nodes)
    unsaved = {name: data_volumes(service) - saved - unwritten for name, service in by_name.items()}
    # No spec lists a volume without a name. It counts as data once it is claimed for a service's slot.
    for volume in volumes:
        service = by_name.get(volume.unnamed.service)
        if service is not None and volume.HasField("claim"):
            item = anonymous_data(service, volume.name, volume.unnamed)
            if item.needs_backup and not item.is_saved:
                unsaved[service.spec.name].add(volume.name)
    return {service: sorted(names) for service, names in sorted(unsaved.items()) if names}


def unsaved_warnings(unsaved: dict[str, list[str]]) -> list[str]:
    """Returns a warning for each service in the result of `unsaved_volumes`; the last one adds advice."""
    lines = [f"no backup of the {describe_volumes(names)} of {service}" for service, names in unsaved.items()]
    return [*lines[:-1], f"{lines[-1]}.\n{ADVICE}"] if lines else []


def unsaved_path_warnings(services: Iterable[pb.Service]) -> list[str]:
    """Returns a warning for each service with host paths that no backup covers; the last adds advice."""
    unsaved = sorted((service.spec.name, unsaved_paths(service)) for service in services)
    lines = [f"no backup of {describe_paths(paths)} of {service}" for service, paths in unsaved if paths]
    return [*lines[:-1], f"{lines[-1]}.\n{PATH_ADVICE}"] if lines else []


def unread_warnings(service: str, status: pb.BackupStatus) -> list[str]:
    """Returns a warning if the service's last dump has left out the data of other replicas."""
    text = f"the dump of {service} ran in one replica, and did not read {', '.join(status.unread)}"
    return [f"{text}.\n{_UNREAD_ADVICE}"] if status.unread else []


def inner_volumes(spec: pb.ServiceSpec, task: pb.Task) -> Iterator[tuple[str, str]]:
    """Yields the volumes that the task's image declares inside a named one: each name, and a warning."""
    mounts = task.spec.container_spec.mounts
    named = [mount for mount in local_mounts(task.spec) if not mount.read_only]
    for volume in task.status.container_status.unnamed_volumes:
        outer = mount_with(mounts, volume.target)
        is_inside = outer in named and PurePosixPath(outer.target) != PurePosixPath(volume.target)
        if is_inside and needs_backup(spec, volume.target):
            reason = (
                f"what {spec.name} writes to {volume.target} is not in the volume at {outer.target}, but in "
                f"an anonymous one that its image declares there. Mount the named volume at {volume.target}"
            )
            yield volume.name, reason


def mount_with(mounts: Iterable[pb.Mount], path: str) -> pb.Mount:
    """Returns the innermost mount that has the path; an empty one if there is none."""
    around = (mount for mount in mounts if PurePosixPath(path).is_relative_to(mount.target))
    return max(around, key=lambda mount: len(PurePosixPath(mount.target).parts), default=pb.Mount())


def _volumes(service: pb.Service) -> list[DataItem]:
    """Returns the local volumes that the service's spec gives its replicas."""
    return [item for item in service_data(service) if item.kind is not DataKind.PATH]
