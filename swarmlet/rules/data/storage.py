"""Defines the volumes and host paths in which a task may keep data on its node's disk. Pure."""

import posixpath
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import PurePosixPath
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.rules.data.project_files import is_folder
from swarmlet.rules.data.volumes import (
    LOCAL_DRIVERS,
    bound_path,
    expanded,
    has_mounts,
    is_path,
    is_remote,
    local_mounts,
    volume_names,
)

_OF_THE_SYSTEM = re.compile(
    r"/|/(dev|lib|proc|run|sys|tmp|var/log|var/run)(/.*)?|/var/lib/docker(/containers|/volumes)?|.*\.sock"
    r"|/etc(/(group|hostname|hosts|localtime|machine-id|os-release|passwd|resolv\.conf|timezone))?"
)
_SERVER_OPTION = re.compile(r"(?:^|,)addr=([^,]*)")


class Storage(NamedTuple):
    """A volume or a path of the node, and the target at which a task mounts it."""

    type: pb.MountType.ValueType
    source: str
    """The volume's name or the node's path, with templates unexpanded. Empty for an anonymous volume."""
    target: str

    @classmethod
    def of(cls, mount: pb.Mount) -> Storage:
        """Returns the mount's type, source and target as a Storage, with normalized paths."""
        source = posixpath.normpath(mount.source) if mount.type == pb.MOUNT_TYPE_BIND else mount.source
        return cls(mount.type, source, posixpath.normpath(mount.target))

    @property
    def is_path(self) -> bool:
        """Whether the storage is a bind-mounted host path, as opposed to a volume."""
        return self.type == pb.MOUNT_TYPE_BIND

    @property
    def place(self) -> tuple[int, str]:
        """The mount type and source, which identify the data whatever its target."""
        return self.type, self.source

    def __str__(self) -> str:
        if self.is_path:
            return f"the node's path {self.source}"
        if self.type == pb.MOUNT_TYPE_TMPFS:
            return "a folder in memory"
        return f"volume {self.source}" if self.source else "an anonymous volume"


def is_data_path(path: str) -> bool:
    """Whether a path may hold a service's data. Tasks mount system paths to use or watch their host."""
    return not _OF_THE_SYSTEM.fullmatch(posixpath.normpath(path))


def storages(spec: pb.TaskSpec) -> list[Storage]:
    """The named local volumes and the paths of the node in which a task may keep data.

    Whether a project's folder has data is known only to the swarm: `store.volumes.data_storages` adds those.
    """
    mounts = (*local_mounts(spec), *_path_mounts(spec))
    return [Storage.of(mount) for mount in mounts if not (mount.read_only or is_folder(mount))]


def data_mounts(spec: pb.TaskSpec) -> list[pb.Mount]:
    """The mounts in which a program may have its own data, as opposed to uploads or backups.

    Those are its local volumes, if it has any. Otherwise they are its paths, and its volumes on file servers.
    """
    remote = filter(is_remote, spec.container_spec.mounts)
    local = [mount for mount in local_mounts(spec) if not (mount.read_only or is_folder(mount))]
    return local or [mount for mount in (*_path_mounts(spec), *remote) if not mount.read_only]


def mounts_by_target(spec: pb.TaskSpec) -> dict[str, Storage]:
    """What the spec mounts at each target, also read-only. Volumes without a name are left out."""
    mounts = map(Storage.of, spec.container_spec.mounts)
    return {
        storage.target: storage
        for storage in mounts
        if storage.source or storage.type != pb.MOUNT_TYPE_VOLUME
    }


def finds_data(mounts: Mapping[str, Storage], source: str, target: str) -> bool:
    """Whether a program still finds the volume or host path `source`, which used to be mounted at `target`.

    `mounts` are the new mounts by target. It does if `source` is still at `target`, or if nothing is mounted
    there and `source` has moved to a path that is neither above nor below `target`.
    """
    if target in mounts:
        return mounts[target].source == source
    old = PurePosixPath(target)
    new_targets = [PurePosixPath(storage.target) for storage in mounts.values() if storage.source == source]
    # If the mount has moved a level up or down, the program finds other files at its old path. If it has
    # moved somewhere else altogether, the user must have given the program that new path.
    is_shifted = any(new in old.parents or old in new.parents for new in new_targets)
    return bool(new_targets) and not is_shifted


def name_for(task: pb.Task, storage: Storage) -> str:
    """The name of the volume, or the path, with the task's templates expanded."""
    # The node rejects a task whose template fails.
    with suppress(InvalidArgument):
        return expanded(storage.source, task)
    return storage.source


def path_names(task: pb.Task) -> list[str]:
    """The paths of the node that the task mounts and that may have data, also those that it only reads."""
    return list(dict.fromkeys(name_for(task, Storage.of(mount)) for mount in _path_mounts(task.spec)))


def written_paths(task: pb.Task) -> list[str]:
    """Returns the host paths of the task's writable bind mounts, templates expanded, except system paths."""
    return [name_for(task, Storage.of(mount)) for mount in _path_mounts(task.spec) if not mount.read_only]


def claimable_names(task: pb.Task) -> list[str]:
    """The task's local volumes and paths."""
    return [*volume_names(task), *path_names(task)] if has_mounts(task) else []


def mounted_directory(mount: pb.Mount) -> str:
    """Returns the node's path or the file server's export that a volume's options name; empty if none.

    Volumes of different names are the same data if they mount the same directory.
    """
    driver = mount.volume_options.driver_config
    device = driver.options.get("device", "")
    if not (device and driver.name in LOCAL_DRIVERS and (bound_path(driver.options) or is_remote(mount))):
        return ""
    server = _SERVER_OPTION.search(driver.options.get("o", "")) if device.startswith(":") else None
    return posixpath.normpath(f"{server[1] if server else ''}{device}")


def data_names(task: pb.Task, mount: pb.Mount) -> list[str]:
    """Returns the mount's source, and its `mounted_directory` if it has one, with templates expanded."""
    storage = Storage.of(mount)
    sources = filter(None, (storage.source, mounted_directory(mount)))
    return [name_for(task, storage._replace(source=source)) for source in sources]


def external_names(task: pb.Task) -> list[str]:
    """Returns the `data_names` of the task's volumes whose data is on a file server or in a bound path."""
    mounts = task.spec.container_spec.mounts if has_mounts(task) else ()
    external = (mount for mount in mounts if is_remote(mount) or mounted_directory(mount))
    return list(dict.fromkeys(name for mount in external for name in data_names(task, mount)))


def is_shared(node: pb.Node, path: str) -> bool:
    """Whether the node reports that it has the path on a file system that other nodes can mount too."""

    def depth(points: Iterable[str]) -> int:
        around = (point for point in points if f"{path}/".startswith(f"{point.rstrip('/')}/"))
        return max(map(len, around), default=0)

    inventory = node.description.volumes
    return depth(inventory.shared_mounts) > depth(inventory.local_mounts)


def is_on_file_server(mount: pb.Mount, nodes: Iterable[pb.Node], source: str = "") -> bool:
    """Whether several nodes can open the mount's data. `source` is the mount's, with templates expanded."""
    # A local volume can stand for a path. The node that exports a path has it on its own disk.
    path = mount.volume_options.driver_config.options.get("device", source or Storage.of(mount).source)
    return is_remote(mount) or (is_path(path) and any(is_shared(node, path) for node in nodes))


def _path_mounts(spec: pb.TaskSpec) -> list[pb.Mount]:
    """Returns the bind mounts that may hold data, which excludes system paths."""
    mounts = spec.container_spec.mounts
    return [
        mount
        for mount in mounts
        if mount.type == pb.MOUNT_TYPE_BIND and mount.source and is_data_path(mount.source)
    ]


def all_unnamed(task: pb.Task) -> list[pb.UnnamedVolume]:
    """Returns the anonymous volumes that the task has inherited or reported; one may be listed twice."""
    status = task.status.container_status
    return [*task.unnamed_volumes, *status.unnamed_volumes, *status.written_volumes]


def unnamed_storages(task: pb.Task, node: pb.Node | None = None) -> list[Storage]:
    """Returns the anonymous volumes in which the task keeps data. Only its node knows those of the image.

    If `node` is given, the volumes that it reports as unwritten are left out.
    """
    unwritten = node.description.volumes.unwritten if node is not None else ()
    volumes = all_unnamed(task)
    targets = {
        volume.target for volume in volumes if is_data_path(volume.target) and volume.name not in unwritten
    }
    return [Storage(pb.MOUNT_TYPE_VOLUME, "", target) for target in sorted(targets)]
