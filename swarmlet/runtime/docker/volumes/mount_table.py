"""Which paths of this host lie on a file system that other hosts can mount too.

Only the tables are read, never the mounted paths: a file server that is down would block that.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from swarmlet.api import pb

MOUNTS_MAX = 200

# A list of what is known to be shared: FUSE also serves local disks, as with mergerfs. What is taken for
# local only makes a task wait, whereas the opposite mistake would start it without its data.
_SHARED = re.compile(
    r"nfs4?|cifs|smb3|ceph|glusterfs|lustre|gfs2|ocfs2|beegfs|gpfs"
    r"|fuse\.(ceph|ceph-fuse|glusterfs|sshfs|juicefs|seaweedfs|mfs|moosefs|s3fs|gcsfuse|rclone)"
)
_OF_THE_ENGINE = re.compile(r".*/volumes/[^/]+/_data")


def read_mounts() -> pb.VolumeInventory:
    """Returns an inventory with the host's shared mounts, and the local ones below these. Blocks."""
    return parse_mounts(_read("/proc/self/mounts"), _read("/etc/fstab"))


def parse_mounts(mounted: str, fstab: str) -> pb.VolumeInventory:
    """Does `read_mounts` for these two tables."""
    configured = dict(_entries(fstab))
    # A later entry hides an earlier one at the same place.
    types = {
        point: configured.get(point, kind) if kind == "autofs" else kind
        for point, kind in _entries(mounted)
        if not _OF_THE_ENGINE.fullmatch(point)
    }
    shared = sorted(point for point, kind in types.items() if _SHARED.fullmatch(kind))[:MOUNTS_MAX]
    local = [
        point
        for point in sorted(types.keys() - set(shared))
        if any(PurePosixPath(point).is_relative_to(outer) for outer in shared)
    ]
    if len(local) > MOUNTS_MAX:
        return pb.VolumeInventory()
    return pb.VolumeInventory(shared_mounts=shared, local_mounts=local)


def _entries(table: str) -> Iterator[tuple[str, str]]:
    """Yields the mount point and the type of each line."""
    for fields in map(str.split, table.splitlines()):
        if len(fields) > 2 and not fields[0].startswith("#"):
            point = re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), fields[1])
            yield str(PurePosixPath(point)), fields[2]


def _read(file: str) -> str:
    try:
        return Path(file).read_text(errors="replace")
    except OSError:
        return ""
