"""Where a task may keep data on its node's disk. The one rule for that; `store.losses` builds on it. Pure."""

from __future__ import annotations

import posixpath
import re
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.rules.project_files import is_folder
from swarmlet.rules.volumes import local_mounts

_OF_THE_SYSTEM = re.compile(
    r"/|/(dev|lib|proc|run|sys|tmp|var/log|var/run)(/.*)?|/var/lib/docker(/containers|/volumes)?|.*\.sock"
    r"|/etc(/(group|hostname|hosts|localtime|machine-id|os-release|passwd|resolv\.conf|timezone))?"
)


class Storage(NamedTuple):
    """A volume or a path of the node, and where a task has it."""

    type: pb.MountType.ValueType
    source: str
    """With templates unexpanded. Empty for a volume without a name."""
    target: str

    @classmethod
    def of(cls, mount: pb.Mount) -> Storage:
        source = posixpath.normpath(mount.source) if mount.type == pb.MOUNT_TYPE_BIND else mount.source
        return cls(mount.type, source, posixpath.normpath(mount.target))

    @property
    def is_path(self) -> bool:
        return self.type == pb.MOUNT_TYPE_BIND

    @property
    def place(self) -> tuple[int, str]:
        """What is equal for all mounts of the same data."""
        return self.type, self.source

    def __str__(self) -> str:
        if self.is_path:
            return f"the node's path {self.source}"
        if self.type == pb.MOUNT_TYPE_TMPFS:
            return "a folder in memory"
        return f"volume {self.source}" if self.source else "a volume without a name"


def is_data_path(path: str) -> bool:
    """Whether a path may hold a service's data. Tasks mount the others to use or watch their host."""
    return not _OF_THE_SYSTEM.fullmatch(posixpath.normpath(path))


def storages(spec: pb.TaskSpec) -> list[Storage]:
    """The named local volumes and the paths of the node in which a task may keep data.

    Whether a project's folder has data is known only to the swarm: `store.volumes.data_storages` adds those.
    """
    mounts = spec.container_spec.mounts
    paths = (m for m in mounts if m.type == pb.MOUNT_TYPE_BIND and m.source and is_data_path(m.source))
    return [Storage.of(m) for m in (*local_mounts(spec), *paths) if not (m.read_only or is_folder(m))]


def unnamed_storages(task: pb.Task, node: pb.Node | None = None) -> list[Storage]:
    """The volumes without a name in which the task keeps data. Only its node knows those of the image.

    With the task's node, not those that it reports as unwritten.
    """
    unwritten = node.description.volumes.unwritten if node is not None else ()
    volumes = (*task.unnamed_volumes, *task.status.container_status.unnamed_volumes)
    targets = {each.target for each in volumes if is_data_path(each.target) and each.name not in unwritten}
    return [Storage(pb.MOUNT_TYPE_VOLUME, "", target) for target in sorted(targets)]
