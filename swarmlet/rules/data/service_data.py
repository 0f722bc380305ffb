"""Lists a service's data, and what its backup policy does with each item. Pure.

Backups, restores, the recovery of a swarm, warnings and advice all read this list, so that they agree.
"""

import posixpath
from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import Enum, auto
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.rules.data.project_files import is_folder
from swarmlet.rules.data.storage import name_for, storages
from swarmlet.rules.data.volumes import VolumeKey, local_mounts, may_inherit_unnamed, mount_key

NO_BACKUP_LABEL = "swarmlet.no-backup"
"""A service label that lists the container paths, separated by commas, whose volumes need no backup."""
_REPLICAS_MAX = 100


class DataKind(Enum):
    VOLUME = auto()
    """A named local volume."""
    FOLDER = auto()
    """The volume of a project's folder. It has data only once a task has written to it."""
    ANONYMOUS = auto()
    """A volume without a name that belongs to a slot."""
    PATH = auto()
    """A writable bind mount of a node's path."""


class DataItem(NamedTuple):
    """A volume or a path that one task mounts."""

    key: VolumeKey
    kind: DataKind
    target: str
    is_writable: bool
    needs_backup: bool
    is_saved: bool
    """Whether the service's backup has its data. A dump is taken to have that of the task that makes it."""

    @property
    def takes_dump(self) -> bool:
        """Whether a database dump can be loaded into this volume or path."""
        return self.kind is DataKind.VOLUME and self.is_writable


def service_data(service: pb.Service, tasks: Sequence[pb.Task] = ()) -> list[DataItem]:
    """Returns the data of these tasks of the service; by default, that which its spec gives its replicas.

    The first task is the one that makes dumps. Only tasks know their anonymous volumes.
    """
    spec = service.spec
    placement = spec.task_template.placement
    items = []
    for index, task in enumerate(tasks or _replicas(service)):
        for key, kind, target, is_writable in _mounted(task, placement):
            if makes_dump(spec.backup):
                is_saved = index == 0 and is_writable and kind is not DataKind.FOLDER
            elif kind is DataKind.ANONYMOUS:
                # Without pinning, the slot's next task leaves the volume behind.
                is_saved = spec.HasField("backup") and may_inherit_unnamed(pb.Task(slot=1), placement)
            else:
                is_saved = spec.HasField("backup") and kind is not DataKind.PATH
            is_needed = is_writable and needs_backup(spec, target)
            items.append(DataItem(key, kind, target, is_writable, is_needed, is_saved))
    return items


def anonymous_data(service: pb.Service, name: str, owner: pb.UnnamedVolume) -> DataItem:
    """Returns the item for an anonymous volume that is claimed for a slot of the service."""
    task = pb.Task(slot=owner.slot, unnamed_volumes=[pb.UnnamedVolume(name=name, target=owner.target)])
    return service_data(service, [task])[0]


def replica_task(service: pb.Service, slot: int) -> pb.Task:
    """Returns a task of that slot with just enough of the service's spec to name its data."""
    spec = service.spec
    task = pb.Task(slot=slot, service_id=service.id, service_name=spec.name, service_labels=spec.labels)
    task.spec.container_spec.mounts.extend(spec.task_template.container_spec.mounts)
    return task


def makes_dump(policy: pb.BackupPolicy) -> bool:
    """Whether the policy saves the output of a command, instead of the service's volumes."""
    return bool(policy.database or policy.command)


def needs_backup(spec: pb.ServiceSpec, target: str) -> bool:
    """Whether the mount at `target` needs a backup: no label or placement setting marks it as disposable."""
    placement = spec.task_template.placement
    is_unpinned = placement.HasField("pin_volumes") and not placement.pin_volumes
    if (is_unpinned or placement.sticky_volumes) and not spec.HasField("backup"):
        return False
    marked = spec.labels.get(NO_BACKUP_LABEL, "").split(",")
    return posixpath.normpath(target) not in (posixpath.normpath(path.strip()) for path in marked)


def _replicas(service: pb.Service) -> list[pb.Task]:
    """Returns a task for each replica if templates give them different names, and else only the first."""
    has_templates = any("{{" in mount.source for mount in service.spec.task_template.container_spec.mounts)
    count = min(service.spec.mode.replicated.replicas, _REPLICAS_MAX) if has_templates else 1
    return [replica_task(service, slot + 1) for slot in range(count or 1)]


def _mounted(task: pb.Task, placement: pb.Placement) -> Iterator[tuple[VolumeKey, DataKind, str, bool]]:
    """Yields the key, kind and target of the task's volumes and paths, and whether it may write there."""
    for mount in local_mounts(task.spec):
        kind = DataKind.FOLDER if is_folder(mount) else DataKind.VOLUME
        # The node rejects a task whose template fails.
        with suppress(InvalidArgument):
            yield mount_key(mount, task, placement), kind, mount.target, not mount.read_only
    for volume in task.unnamed_volumes:
        yield VolumeKey(volume.name), DataKind.ANONYMOUS, volume.target, True
    for storage in storages(task.spec):
        if storage.is_path:
            yield VolumeKey(name_for(task, storage)), DataKind.PATH, storage.target, True
