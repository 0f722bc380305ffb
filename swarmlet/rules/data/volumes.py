"""Which of a task's volumes exist on one node only, and their names. Pure."""

import re
import shlex
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.api.ids import id_from
from swarmlet.rules.data.project_files import is_folder
from swarmlet.util.plurals import first_few, plural

LOCAL_DRIVERS = ("", "local")
LOST = " (lost)"
"""Appended to a claim's hostname so that no new host of that name gets the claim, as in a restored swarm."""
SHARED = 1
"""The replica whose claim also counts for all tasks that do not need a volume of their own."""
NAME_LENGTH_MAX = 255
NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,254}")
ANONYMOUS = re.compile(r"[0-9a-f]{64}")
"""Matches the name that an engine gives an anonymous volume."""
SHARED_FILE_SYSTEM = re.compile(
    r"nfs4?|cifs|smb3|lustre|gfs2|ocfs2|beegfs|gpfs"
    r"|(fuse\.)?(ceph|ceph-fuse|glusterfs|sshfs|juicefs|seaweedfs|mfs|moosefs|s3fs|gcsfuse|rclone)"
)
"""The types that are known to be shared between hosts, as the kernel or fstab names them.

FUSE also serves local disks, as with mergerfs. virtiofs and 9p often serve a folder that only one virtual
machine has. Mistaking a shared file system for a local one only makes a task wait, whereas the opposite
mistake would start the task without its data.
"""

_IMPORT_SUFFIX = ".swarmlet-import"
_NAMES_MAX = 20
_NOT_ON_A_DISK = re.compile(rf"{SHARED_FILE_SYSTEM.pattern}|fuse\..*|9p|virtiofs|tmpfs")
_OF_ONE_TASK = re.compile(r"\.Node\b|\.Task\.(ID|Name|Address)\b")


class VolumeKey(NamedTuple):
    """The key of a claim: a shared volume, one replica's own volume, or a path on one node."""

    name: str
    replica: int = SHARED

    @property
    def claim_id(self) -> str:
        """The id of the VolumeClaim object for this key, derived from the name and the replica number."""
        return id_from("volume-claim", self.name, str(self.replica))


def is_path(name: str) -> bool:
    """Whether the name in a claim is a path of the node. No volume's name has a slash."""
    return name.startswith("/")


def describe_claimed(name: str) -> str:
    """Returns a text like "volume data" or "path /srv/db"."""
    return f"{'path' if is_path(name) else 'volume'} {name}"


def import_name(name: str) -> str:
    """Returns the staging volume that `compose import` fills and verifies for this volume or path."""
    stem = f"path-{id_from('path', name)}" if is_path(name) else name
    return stem[: NAME_LENGTH_MAX - len(_IMPORT_SUFFIX)] + _IMPORT_SUFFIX


def expected_node_id(hostname: str) -> str:
    """Returns the node id in a claim for a host that has not joined yet. No node ever has it."""
    return id_from("expected-node", hostname)


def is_moving(claim: pb.VolumeClaim) -> bool:
    """Whether a move of the claimed volume to another node has begun, and has not ended."""
    return pb.VOLUME_MOVE_STATE_NONE < claim.move.state < pb.VOLUME_MOVE_STATE_DONE


def reported_mark(node: pb.Node, name: str) -> pb.VolumeMark | None:
    """The mark on the node's copy of the volume, if the node reports that copy as superseded."""
    return next((mark for mark in node.description.volumes.superseded if mark.name == name), None)


def reported_folder(node: pb.Node, name: str) -> pb.ProjectFolder | None:
    """Returns the node's report on the project folder in the volume `name`; None if it reports none."""
    return next((folder for folder in node.description.volumes.folders if folder.name == name), None)


def unwritten_folders(inventories: Iterable[pb.VolumeInventory]) -> set[str]:
    """Returns the project folders that hold nothing but the project's files on all of these nodes.

    A node that has a volume of that name, and does not report it as an unwritten folder, may have data in it.
    """
    unwritten: set[str] = set()
    with_data: set[str] = set()
    for inventory in inventories:
        unwritten_here = {folder.name for folder in inventory.folders if not folder.is_written}
        unwritten |= unwritten_here
        with_data |= set(inventory.names) - unwritten_here
    return unwritten - with_data


def describe_mark(mark: pb.VolumeMark) -> str:
    """Returns a text like "superseded by the copy on worker2 at 2026-03-01 12:00 UTC"."""
    by = f" by the copy on {mark.successor}" if mark.successor else ""
    at = f" at {mark.since.ToDatetime():%Y-%m-%d %H:%M} UTC" if mark.HasField("since") else ""
    return f"superseded{by}{at}"


def is_local(driver: pb.Driver) -> bool:
    """Whether the data is on the node's own disk; the local driver mounts network shares too."""
    options = driver.options
    is_remote = "addr=" in options.get("o", "") or _NOT_ON_A_DISK.fullmatch(options.get("type", ""))
    return driver.name in LOCAL_DRIVERS and not is_remote


def bound_path(options: Mapping[str, str]) -> str:
    """Returns the node's path that a local volume with these driver options binds; empty if none."""
    return (
        options.get("device", "") if {"bind", "rbind"}.intersection(options.get("o", "").split(",")) else ""
    )


def is_plain(mount: pb.Mount) -> bool:
    """Whether the mount is a volume in the engine's own directory: without a plugin or driver options."""
    driver = mount.volume_options.driver_config
    return mount.type == pb.MOUNT_TYPE_VOLUME and driver.name in LOCAL_DRIVERS and not driver.options


def is_remote(mount: pb.Mount) -> bool:
    """Whether the mount is a volume of a file server or a plugin, and so the same on every node."""
    driver = mount.volume_options.driver_config
    options = driver.options
    is_share = "addr=" in options.get("o", "") or SHARED_FILE_SYSTEM.fullmatch(options.get("type", ""))
    return bool(mount.source and (is_share or driver.name not in LOCAL_DRIVERS))


def local_mounts(spec: pb.TaskSpec) -> list[pb.Mount]:
    """The mounts of named local volumes that a task's replacement would look for too."""
    return [
        mount
        for mount in spec.container_spec.mounts
        if mount.type == pb.MOUNT_TYPE_VOLUME
        and mount.source
        and is_local(mount.volume_options.driver_config)
        and not ("{{" in mount.source and _OF_ONE_TASK.search(mount.source))
    ]


def written_volumes(spec: pb.TaskSpec) -> list[str]:
    """The names, with templates unexpanded, of the local volumes that a task may write to.

    A project's folders are left out, because replicas and services are meant to share them.
    """
    return sorted(
        {mount.source for mount in local_mounts(spec) if not mount.read_only and not is_folder(mount)}
    )


def volume_argument(claim: pb.VolumeClaimSpec | VolumeKey) -> str:
    """Returns how the commands of `volume` name a claimed volume, for example "--replica 2 data"."""
    name = shlex.quote(claim.name)
    return name if claim.replica == SHARED else f"--replica {claim.replica} {name}"


def describe_volumes(names: Collection[str]) -> str:
    """Returns a text like "volumes data, logs"."""
    return f"{plural(len(names), 'volume')} {first_few(sorted(names), _NAMES_MAX)}"


def volume_keys(task: pb.Task, placement: pb.Placement) -> list[VolumeKey]:
    """Returns the `mount_key` of each of the task's local volumes, and the keys of its anonymous ones."""
    keys: dict[VolumeKey, None] = {}
    for mount in local_mounts(task.spec):
        # The node rejects a task whose template fails.
        with suppress(InvalidArgument):
            keys[mount_key(mount, task, placement)] = None
    return [*keys, *(VolumeKey(volume.name) for volume in task.unnamed_volumes)]


def mount_key(mount: pb.Mount, task: pb.Task, placement: pb.Placement) -> VolumeKey:
    """Returns the name and replica number under which a volume is bound to a node. Raises InvalidArgument.

    `placement` is the service's current one. Replicas that may not share a node cannot share a volume: each
    has its own, under the same name. All other volumes have the replica number SHARED.
    """
    is_apart = placement.max_replicas == 1 and task.slot > 0 and not task.HasField("job_iteration")
    replica = task.slot if is_apart and ".Task.Slot" not in mount.source else SHARED
    return VolumeKey(expanded(mount.source, task), replica)


def has_mounts(task: pb.Task) -> bool:
    return bool(task.spec.container_spec.mounts or task.unnamed_volumes)


def inherits_unnamed(task: pb.Task, placement: pb.Placement) -> bool:
    """Whether the task passes its anonymous volumes on to the next task of its slot.

    Only the service's own `pin_volumes` counts. The swarm's default would bind every service whose image
    declares a volume to one node.
    """
    return placement.pin_volumes and may_inherit_unnamed(task, placement)


def may_inherit_unnamed(task: pb.Task, placement: pb.Placement) -> bool:
    """Whether the task is a replica whose service has not chosen to do without pinned volumes."""
    is_replica = task.slot > 0 and not task.one_off and not task.HasField("job_iteration")
    is_allowed = placement.pin_volumes if placement.HasField("pin_volumes") else not placement.sticky_volumes
    return is_replica and is_allowed


def volume_names(task: pb.Task) -> list[str]:
    """Returns the names of the task's local volumes, with templates expanded."""
    if not has_mounts(task):
        return []
    return [key.name for key in volume_keys(task, task.spec.placement)]


def written_names(task: pb.Task) -> list[str]:
    """The local volumes that the task may write to."""
    with suppress(InvalidArgument):
        return [expanded(name, task) for name in written_volumes(task.spec)]
    return []


def expanded(source: str, task: pb.Task) -> str:
    """Expands the templates in a mount's source for the task. Raises InvalidArgument.

    A source that would differ between the tasks of one slot is returned unexpanded.
    """
    if "{{" not in source or _OF_ONE_TASK.search(source):
        return source
    from swarmlet.api.tasktemplates import context_for, expand

    return expand(source, context_for(task, "", pb.Platform()), "mount source")
