"""Which paths of this host lie on a file system that other hosts can mount too.

Only the tables are read, never the mounted paths: a file server that is down would block that.
"""

import posixpath
import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.rules.data.volumes import SHARED_FILE_SYSTEM

MOUNTS_MAX = 200

_UNIT_DIRECTORIES = ("usr/lib/systemd/system", "run/systemd/system", "etc/systemd/system")
"""A later one takes precedence."""
_ENGINE_VOLUME_PATH = re.compile(r".*/volumes/[^/]+/_data")
_UNIT_SETTING = re.compile(r"^[ \t]*(Where|Type)[ \t]*=[ \t]*(.*\S)", re.MULTILINE)
# KEY [-OPTIONS]... LOCATION. An entry with several mounts has a path in place of the location.
_MAP_ENTRY = re.compile(r"^[ \t]*([^\s#+]\S*)((?:[ \t]+-\S*)*)[ \t]+([^\s/-]\S*)", re.MULTILINE)
_MAP_TYPE = re.compile(r"[-,]fstype=([\w.-]+)")


class _Entry(NamedTuple):
    source: str
    point: str
    kind: str


def read_mounts(root: Path = Path("/")) -> pb.VolumeInventory:
    """Returns an inventory with the host's shared mounts, and the local ones below these. Blocks."""
    types: dict[str, str] = {}
    # A later entry hides an earlier one at the same place.
    for entry in _entries(_read_or_empty(root / "proc/self/mounts")):
        if not _ENGINE_VOLUME_PATH.fullmatch(entry.point):
            types[entry.point] = entry.kind
        if entry.kind == "autofs":
            types.update(_automounts(root, entry))
    shared = sorted(point for point, kind in types.items() if SHARED_FILE_SYSTEM.fullmatch(kind))[:MOUNTS_MAX]
    local = [
        point
        for point in sorted(types.keys() - set(shared))
        if any(PurePosixPath(point).is_relative_to(outer) for outer in shared)
    ]
    if len(local) > MOUNTS_MAX:
        return pb.VolumeInventory()
    return pb.VolumeInventory(shared_mounts=shared, local_mounts=local)


def mount_points() -> list[Path]:
    """Returns where this host has mounted file systems. Blocks."""
    return [Path(entry.point) for entry in _entries(_read_or_empty(Path("/proc/self/mounts")))]


def _automounts(root: Path, trigger: _Entry) -> Iterator[tuple[str, str]]:
    """Yields the mount points and file system types that an autofs trigger would mount. Later ones win."""
    if trigger.source == "-hosts":
        yield trigger.point, "nfs"
    elif trigger.source.startswith("/etc/"):
        yield from _map_entries(_read_or_empty(root / trigger.source.lstrip("/")), trigger.point)
    else:
        for entry in _entries(_read_or_empty(root / "etc/fstab")):
            if entry.point == trigger.point:
                yield entry.point, entry.kind
        for directory in _UNIT_DIRECTORIES:
            for unit in sorted((root / directory).glob("*.mount")):
                settings = dict(_UNIT_SETTING.findall(_read_or_empty(unit)))
                if posixpath.normpath(settings.get("Where", "")) == trigger.point:
                    yield trigger.point, settings.get("Type", "")


def _map_entries(text: str, point: str) -> Iterator[tuple[str, str]]:
    """Yields the entries of an autofs map that lie at or below its mount point."""
    if text.startswith("#!"):
        # An executable map, whose entries cannot be listed.
        return
    for key, options, location in _MAP_ENTRY.findall(text.replace("\\\n", " ")):
        if key.startswith("/") and posixpath.normpath(key) != point:
            continue
        mount_point = point if key == "*" else posixpath.normpath(posixpath.join(point, key))
        if type_match := _MAP_TYPE.search(options):
            yield mount_point, type_match[1]
        else:
            # A location without a host is a local device or folder.
            yield mount_point, "" if location.startswith(":") or ":" not in location else "nfs"


def _entries(table: str) -> Iterator[_Entry]:
    """Yields the lines of a table in the form of fstab."""
    for fields in map(str.split, table.splitlines()):
        if len(fields) > 2 and not fields[0].startswith("#"):
            point = re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), fields[1])
            yield _Entry(fields[0], str(PurePosixPath(point)), fields[2])


def _read_or_empty(file: Path) -> str:
    try:
        return file.read_text(errors="replace")
    except OSError:
        return ""
