"""Decides what each mounted path of a project is: files, data, or a folder that may have both.

A decision holds for all services, and for later deployments: the swarm is asked before the checkout.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any

from swarmlet.compose.project import absolute
from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.up import folders
from swarmlet.compose.up.deployed import Deployed
from swarmlet.compose.up.git import Checkout, GitFailed, find_checkout
from swarmlet.compose.up.kinds import LOCAL, Kind, Mount
from swarmlet.compose.up.names import object_name
from swarmlet.compose.up.nesting import Nesting
from swarmlet.compose.up.reader import Application
from swarmlet.rules.project_files import PLACEHOLDERS

_DATA_TARGET = re.compile(r"/var/lib/[^/]+|/var/log/.*")
_DATA_NAMES = frozenset({"data", "uploads", "storage", "log", "logs", "backup", "backups"})
_UNTRACKED_DATA_NAMES = _DATA_NAMES | {"upload", "media", "attachments", "sessions"}
"""A project may have such a folder of its own, so these count only where git can say that it has not."""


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
        self.git_failures: dict[Path, str] = {}
        """Why git cannot say what it tracks in a folder of a checkout."""
        self._checkouts: dict[Path, Checkout | None] = {}
        self.kinds: dict[Path, Kind] = {}
        self.nesting = Nesting(self, application, deployed)
        # Outer folders come first.
        for path in sorted(paths | self.chosen.keys() | self.nesting.earlier_paths()):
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

    def is_single_file(self, path: Path) -> bool:
        return os.path.isfile(path)  # noqa: PTH113 - it may be unreadable

    def checkout(self, folder: Path) -> Checkout | None:
        """What git tracks in the folder; None without git."""
        if folder not in self._checkouts:
            try:
                self._checkouts[folder] = find_checkout(folder, self._directory)
            except (GitFailed, OSError) as error:
                self._checkouts[folder], self.git_failures[folder] = None, str(error)
        return self._checkouts[folder]

    def tracked_files(self, folder: Path) -> list[Path]:
        """Without those that only keep a folder in git."""
        checkout = self.checkout(folder)
        return sorted(path for path in checkout.files if path.name not in PLACEHOLDERS) if checkout else []

    def is_data_name(self, folder: Path, name: str) -> bool:
        """Whether programs store data under that name; `folder` is the mounted one."""
        return name in (_UNTRACKED_DATA_NAMES if self.checkout(folder) else _DATA_NAMES)

    def is_named_as_data(self, folder: Path) -> bool:
        """Whether the folder is mounted where programs store data. The project's own folder never is."""
        if self._directory.is_relative_to(folder):
            return False
        targets = (mount.get("target", "") for _, mount in self.uses(folder) if not mount.get("read_only"))
        return folder.name == "uploads" or any(
            _DATA_TARGET.fullmatch(target) or self.is_data_name(folder, PurePosixPath(target).name)
            for target in targets
        )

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
                elif kind is Kind.DATA and self.is_single_file(path):
                    project.refuse(keys, f"{listed}, which is a file: only a folder can be a volume")
        return chosen

    def _decide(self, path: Path) -> None:
        """Sets the path's kind, and gives it its own mount in the outer folders that must share it."""
        own = [mount for _, mount in self.uses(path)]
        has_writer = self.nesting.has_outer_writer(path)
        self.kinds[path] = self.chosen.get(path) or self._kind(path, own, has_writer=has_writer)
        self.nesting.share(path)

    def _kind(self, path: Path, uses: Sequence[Mount], *, has_writer: bool) -> Kind:
        """`has_writer` says that a service may write there through an outer folder."""
        deployed, name = self._deployed, self.volume_name(path)
        targets = [use.get("target", "") for use in uses if not use.get("read_only")]
        is_sent, folder = self.relative(path) in deployed.sources, deployed.folders.get(name)
        writable = Kind.FILES if deployed.obstacle else Kind.FOLDER
        try:
            if path.exists() and not path.is_dir():
                is_kept = bool(targets) and (folder is not None or not deployed.file_obstacle)
                return Kind.FOLDER if is_kept or (folder is not None and folder.is_written) else Kind.FILES
            if folder is not None:
                return Kind.FOLDER if targets or has_writer or folder.is_written else Kind.FILES
            if name in deployed.volumes and not is_sent:
                return Kind.DATA
            if self.nesting.is_in_data(path) and not (self.tracked_files(path) or self.was_sent(path)):
                return Kind.DATA
            if not targets:
                return writable if has_writer else Kind.FILES
            if is_sent or self._directory.is_relative_to(path):
                return writable
            if not path.exists():
                return Kind.DATA if all(map(may_create, uses)) else Kind.FILES
            return Kind.DATA if folders.is_empty(path) or self._is_local_data(path) else writable
        except OSError:
            # As with the folder of a database server, which only its own user may read.
            return Kind.DATA if targets and not os.access(path, os.R_OK | os.X_OK) else Kind.FILES

    def _is_local_data(self, path: Path) -> bool:
        """Whether a new folder has what a program has stored on this computer. Raises OSError.

        Owners say nothing: on a Mac, and for root, all that containers write belongs to the user.
        """
        if folders.is_server_data(path):
            return True
        if self.tracked_files(path):
            return False
        return self.is_named_as_data(path) or folders.has_only_databases(path)


def may_create(mount: Mount) -> bool:
    return bool(mount.get("bind", {}).get("create_host_path", True))


def slug(path: str) -> str:
    """Returns a part of a name that is unique to the path."""
    if re.fullmatch(r"[a-zA-Z0-9]([a-zA-Z0-9._]*[a-zA-Z0-9])?", path):
        return path
    words = re.findall(r"[a-zA-Z0-9]+", path.partition("+")[0])
    return "-".join([*words, hashlib.sha256(os.fsencode(path)).hexdigest()[:6]])
