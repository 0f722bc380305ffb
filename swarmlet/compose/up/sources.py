"""Decides what each mounted path of a project is: files, data, or a folder that may have both.

A decision holds for all services, and for later deployments: the swarm is asked before the checkout.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from pathlib import Path, PurePosixPath
from typing import Any

from swarmlet.compose.project import absolute
from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.up import folders
from swarmlet.compose.up.deployed import Deployed
from swarmlet.compose.up.names import object_name
from swarmlet.compose.up.reader import Application

LOCAL = "x-local"
"""Marks a bind mount whose source is on this computer, wherever that is."""
_DATA_TARGET = re.compile(r"/var/lib/[^/]+|.*/(data|uploads|storage|logs?|backups?)|/var/log/.*")

Mount = Mapping[str, Any]


class Kind(Enum):
    FILES = "files"
    """Each task gets a copy."""
    DATA = "data"
    """A pinned volume, to which nothing is sent."""
    FOLDER = "folder"
    """A volume over which the project's files are laid."""


class Sources:
    """Records errors."""

    def __init__(self, application: Application, mounts: Mapping[str, Sequence[Mount]], deployed: Deployed):
        self._application = application
        self._directory = application.origin.directory
        self._deployed = deployed
        inactive = {name: each.get("volumes", ()) for name, each in application.inactive.items()}
        self.mounts = {name: list(listed) for name, listed in {**mounts, **inactive}.items()}
        """Of all services, also with the subfolders that need a mount of their own."""
        paths = {Path(m["source"]) for listed in self.mounts.values() for m in listed if self.is_local(m)}
        self.chosen = self._read_choices(paths)
        self.kinds: dict[Path, Kind] = {}
        # Outer folders come first.
        for path in sorted(paths | self.chosen.keys()):
            self._decide(path)

    def is_local(self, mount: Mount) -> bool:
        """Whether the source is a path of this computer, not of the node."""
        source = mount.get("source", "")
        is_inside = self._directory.name and Path(source).is_relative_to(self._directory)
        is_written = source in self._application.written
        return mount["type"] == "bind" and bool(is_written or is_inside or mount.get(LOCAL))

    def relative(self, path: Path) -> str:
        """Returns the path relative to the project or to `~`, which is the same on every computer."""
        written = self._application.written.get(str(path), "")
        return (
            os.path.normpath(written) if written.startswith("~") else os.path.relpath(path, self._directory)
        )

    def volume_name(self, path: Path) -> str:
        return object_name(f"{self._application.origin.name}_dir-{slug(self.relative(path))}")

    def uses(self, path: Path) -> list[tuple[str, Mount]]:
        """The mounts of the path, each with its service."""
        every = ((name, mount) for name, listed in self.mounts.items() for mount in listed)
        return [
            (name, mount) for name, mount in every if self.is_local(mount) and Path(mount["source"]) == path
        ]

    def covered(self, service: str, mount: Mount) -> set[Path]:
        """The paths in the mount's source that the service's other mounts cover."""
        target = PurePosixPath(mount.get("target", ""))
        others = (PurePosixPath(each.get("target", "")) for each in self.mounts[service])
        return {
            Path(mount["source"], other.relative_to(target)) for other in others if target in other.parents
        }

    def was_sent(self, path: Path) -> bool:
        """Whether the swarm has files that were sent from that path."""
        if has_files := self._deployed.sources.get(self.relative(path)):
            return has_files()
        folder = self._deployed.folders.get(self.volume_name(path))
        return folder is not None and folder.has_files and self.kinds[path] is Kind.FOLDER

    def _read_choices(self, mounted: set[Path]) -> dict[Path, Kind]:
        project, chosen = self._application.project, dict[Path, Kind]()
        home = self._application.origin.variables.get("HOME", "~")
        services = {**project.section("services"), **self._application.inactive}
        lists: dict[tuple[str, ...], Any] = {(): project.section(EXTENSION)}
        lists |= {("services", name): each.get(EXTENSION, {}) for name, each in services.items()}
        for place, extension in lists.items():
            for kind, text in (
                (k, text) for k in (Kind.FILES, Kind.DATA) for text in extension.get(k.value, ())
            ):
                path = Path(absolute(self._directory, home + text[1:] if text.startswith("~") else text))
                listed, keys = f"{EXTENSION}.{kind.value} lists {text}", (*place, EXTENSION, kind.value)
                if mounted.isdisjoint({path, *path.parents}):
                    project.refuse(keys, f"{listed}, which no service mounts: give a path of the project")
                elif chosen.setdefault(path, kind) is not kind:
                    project.refuse(keys, f"{listed}, which is listed below {chosen[path].value} too")
                elif kind is Kind.DATA and os.path.isfile(path):  # noqa: PTH113 - it may be unreadable
                    project.refuse(keys, f"{listed}, which is a file: only a folder can be a volume")
        return chosen

    def _decide(self, path: Path) -> None:
        """Sets the path's kind, and gives it its own mount in the outer folders that must share it."""
        own = [mount for _, mount in self.uses(path)]
        outer = list(self._through_outer_mounts(path))
        is_written = any(not mount.get("read_only") for mount in own)
        has_writer = any(kind is Kind.FOLDER and not mount.get("read_only") for _, mount, kind in outer)
        kind = self.kinds[path] = self.chosen.get(path) or self._kind(path, own, has_writer=has_writer)
        name = self.volume_name(path)
        for service, mount, outer_kind in outer:
            if kind is Kind.FILES:
                is_needed = path in self.chosen and outer_kind is not Kind.FILES
            elif outer_kind is Kind.DATA:
                # A new volume would hide what the outer one has there.
                is_needed = name in self._deployed.folders or (not own and name in self._deployed.volumes)
            else:
                is_needed = kind is Kind.FOLDER or not is_written
            if is_needed:
                self.mounts[service].append(mount)

    def _through_outer_mounts(self, path: Path) -> Iterator[tuple[str, Mount, Kind]]:
        """Yields a mount for each place where a service sees the path in a folder, and that one's kind."""
        for parent in path.parents:
            for service, mount in self.uses(parent):
                if self.covered(service, mount).isdisjoint({path, *path.parents}):
                    target = str(PurePosixPath(mount.get("target", ""), path.relative_to(parent)))
                    inner = {"type": "bind", "source": str(path), "target": target, LOCAL: True}
                    yield service, {**inner, "read_only": bool(mount.get("read_only"))}, self.kinds[parent]

    def _kind(self, path: Path, uses: Sequence[Mount], *, has_writer: bool) -> Kind:
        """`has_writer` says that a service may write there through an outer folder."""
        deployed, name = self._deployed, self.volume_name(path)
        targets = [use.get("target", "") for use in uses if not use.get("read_only")]
        is_sent, folder = self.relative(path) in deployed.sources, deployed.folders.get(name)
        writable = Kind.FILES if deployed.obstacle else Kind.FOLDER
        try:
            if path.exists() and not path.is_dir():
                return Kind.FILES
            if folder is not None:
                return Kind.FOLDER if targets or has_writer or folder.is_written else Kind.FILES
            if name in deployed.volumes and not is_sent:
                return Kind.DATA
            if not targets:
                return writable if has_writer else Kind.FILES
            if is_sent or self._directory.is_relative_to(path):
                return writable
            if not path.exists():
                return Kind.DATA if all(map(may_create, uses)) else Kind.FILES
            return Kind.DATA if folders.is_empty(path) or self._is_local_data(path, targets) else writable
        except OSError:
            # As with the folder of a database server, which only its own user may read.
            return Kind.DATA if targets and not os.access(path, os.R_OK | os.X_OK) else Kind.FILES

    def _is_local_data(self, path: Path, targets: Sequence[str]) -> bool:
        """Whether the folder plainly has what a program has stored on this computer. Raises OSError.

        Neither its target nor the owners of its files decide alone, unless it could not be kept otherwise.
        """
        signs = any(map(_DATA_TARGET.fullmatch, targets)), folders.has_other_owners(path, self._directory)
        if folders.is_server_data(path) or all(signs):
            return True
        return any(signs) and bool(self._deployed.obstacle or not folders.is_sendable(path))


def may_create(mount: Mount) -> bool:
    return bool(mount.get("bind", {}).get("create_host_path", True))


def slug(path: str) -> str:
    """Returns a part of a name that is unique to the path."""
    if re.fullmatch(r"[a-zA-Z0-9]([a-zA-Z0-9._]*[a-zA-Z0-9])?", path):
        return path
    words = re.findall(r"[a-zA-Z0-9]+", path.partition("+")[0])
    return "-".join([*words, hashlib.sha256(os.fsencode(path)).hexdigest()[:6]])
