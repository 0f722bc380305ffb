"""Makes a mounted subfolder the same folder for the services that mount a folder around it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Protocol

from swarmlet.compose.up.deployed import Deployed
from swarmlet.compose.up.kinds import LOCAL, Kind, Mount


class Sources(Protocol):
    """What is needed here of `sources.Sources`."""

    mounts: dict[str, list[Mount]]
    kinds: dict[Path, Kind]
    chosen: dict[Path, Kind]

    def uses(self, path: Path) -> list[tuple[str, Mount]]: ...

    def covered(self, service: str, mount: Mount) -> set[Path]: ...

    def volume_name(self, path: Path) -> str: ...

    def is_single_file(self, path: Path) -> bool: ...


def has_outer_writer(sources: Sources, path: Path) -> bool:
    """Whether a service may write to the path through a folder around it."""
    outer = _through_outer_mounts(sources, path)
    return any(kind is Kind.FOLDER and not mount.get("read_only") for _, mount, kind in outer)


def share(sources: Sources, deployed: Deployed, path: Path) -> None:
    """Gives the path, whose kind is decided, its own mount in the outer folders that must share it."""
    own = [mount for _, mount in sources.uses(path)]
    is_written = any(not mount.get("read_only") for mount in own)
    kind, name = sources.kinds[path], sources.volume_name(path)
    for service, mount, outer_kind in list(_through_outer_mounts(sources, path)):
        if kind is Kind.FILES:
            is_needed = path in sources.chosen and outer_kind is not Kind.FILES
        elif sources.is_single_file(path):
            # A mount of its own would keep a program from replacing the file in its folder.
            is_needed = False
        elif outer_kind is Kind.DATA:
            # A new volume would hide what the outer one has there.
            is_needed = name in deployed.folders or (not own and name in deployed.volumes)
        else:
            is_needed = kind is Kind.FOLDER or not is_written
        if is_needed:
            sources.mounts[service].append(mount)


def _through_outer_mounts(sources: Sources, path: Path) -> Iterator[tuple[str, Mount, Kind]]:
    """Yields a mount for each place where a service sees the path in a folder, and that one's kind."""
    for parent in path.parents:
        for service, mount in sources.uses(parent):
            if sources.covered(service, mount).isdisjoint({path, *path.parents}):
                target = str(PurePosixPath(mount.get("target", ""), path.relative_to(parent)))
                inner = {"type": "bind", "source": str(path), "target": target, LOCAL: True}
                yield service, {**inner, "read_only": bool(mount.get("read_only"))}, sources.kinds[parent]
