"""Checks the symbolic links in a mounted folder. They are sent as they are: only containers follow them."""

from __future__ import annotations

import os
import posixpath
import stat
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path, PurePosixPath

from swarmlet.compose.up.checkout.folders import Entry
from swarmlet.compose.up.kinds import Mount


def stray_link(
    entries: Sequence[Entry], uses: Iterable[tuple[str, Mount]], mounts: Mapping[str, Sequence[Mount]]
) -> str:
    """Describes the first link that leads out of the folder, and into no mount of a service; else "".

    `uses` are the folder's mounts, and `mounts` those of all services. Raises OSError.
    """
    source = entries[0][0]
    places = [(mount.get("target", ""), mounts[service]) for service, mount in uses]
    for link in (path for path, file_status in entries[1:] if stat.S_ISLNK(file_status.st_mode)):
        name, target = link.relative_to(source), link.readlink()
        leaves = target.is_absolute() or posixpath.normpath(name.parent / target).split("/")[0] == ".."
        if leaves and not any(
            _is_mounted(Path(root, name.parent, target), root_mounts) for root, root_mounts in places
        ):
            return f"{name} -> {target}"
    return ""


def _is_mounted(path: Path, mounts: Sequence[Mount]) -> bool:
    """Whether one of the mounts has this path of a container."""
    plain = PurePosixPath(os.path.normpath(path))
    return any(plain.is_relative_to(mount.get("target", "")) for mount in mounts)
