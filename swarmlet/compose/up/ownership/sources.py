"""Decides what each mounted path of a project is: files, data, or a folder that may have both.

A decision holds for all services, and for later deployments: what is deployed outranks the checkout.
"""

import hashlib
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath

from swarmlet.compose.up.changes import FileChanges
from swarmlet.compose.up.checkout import folders
from swarmlet.compose.up.checkout.git import Checkout, GitFailed, find_checkout
from swarmlet.compose.up.kinds import LOCAL, Kind, Mount
from swarmlet.compose.up.loading.reader import Application
from swarmlet.compose.up.names import object_name
from swarmlet.compose.up.ownership import guesses
from swarmlet.compose.up.ownership.nesting import Nesting, shown
from swarmlet.compose.up.ownership.owners import WILDCARD, Owner, Owners
from swarmlet.compose.up.swarm.deployed import Deployed
from swarmlet.rules.data.project_files import PLACEHOLDERS


class Sources:
    """The mounted local paths of a project, each with its Kind. Errors are recorded in the project."""

    def __init__(self, application: Application, mounts: Mapping[str, Sequence[Mount]], deployed: Deployed):
        self._application = application
        self.directory = application.origin.directory
        self._deployed = deployed
        self.mounts = {name: list(service_mounts) for name, service_mounts in mounts.items()}
        """The mounts of every service, including those added for shared subfolders."""
        paths = {
            Path(m["source"])
            for service_mounts in self.mounts.values()
            for m in service_mounts
            if self.is_local(m)
        }
        self.owners = Owners(application, paths)
        self.chosen = self.owners.chosen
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
        is_inside = self.directory.name and Path(source).is_relative_to(self.directory)
        is_written = source in self._application.written
        return mount["type"] == "bind" and bool(is_written or is_inside or mount.get(LOCAL))

    def relative(self, path: Path) -> str:
        """Returns the path relative to the project or to `~`, which is the same on every computer."""
        written = self._application.written.get(str(path), "")
        return os.path.normpath(written) if written.startswith("~") else os.path.relpath(path, self.directory)

    def shown(self, path: Path) -> str:
        """Returns the path as a Compose file has it."""
        return shown(self.relative(path))

    def volume_name(self, path: Path) -> str:
        return object_name(f"{self._application.origin.name}_dir-{slug(self.relative(path))}")

    def uses(self, path: Path) -> list[tuple[str, Mount]]:
        """The mounts of the path, each with its service."""
        every = ((name, mount) for name, service_mounts in self.mounts.items() for mount in service_mounts)
        return [
            (name, mount) for name, mount in every if self.is_local(mount) and Path(mount["source"]) == path
        ]

    def covered(self, service: str, mount: Mount) -> set[Path]:
        """The paths in the mount's source that the service's other mounts cover."""
        target = PurePosixPath(mount.get("target", ""))
        others = (PurePosixPath(sibling.get("target", "")) for sibling in self.mounts[service])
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
                self._checkouts[folder] = find_checkout(folder, self.directory)
            except (GitFailed, OSError) as error:
                self._checkouts[folder], self.git_failures[folder] = None, str(error)
        return self._checkouts[folder]

    def tracked_files(self, folder: Path) -> list[Path]:
        """Returns the files that git tracks in the folder, without placeholders such as `.gitkeep`."""
        checkout = self.checkout(folder)
        return sorted(path for path in checkout.files if path.name not in PLACEHOLDERS) if checkout else []

    def is_writable(self, path: Path) -> bool:
        """Whether a task may write there, or has written there."""
        return self.kinds[path] is Kind.FOLDER or any(not use.get("read_only") for _, use in self.uses(path))

    def is_named_as_data(self, folder: Path) -> bool:
        """Whether the folder is mounted where programs store data. The project's own folder never is."""
        if self.directory.is_relative_to(folder):
            return False
        targets = (mount.get("target", "") for _, mount in self.uses(folder) if not mount.get("read_only"))
        return guesses.is_named_as_data(folder, targets, has_git=self.checkout(folder) is not None)

    def is_local_data(self, folder: Path) -> bool:
        """Whether the folder has only what a program has stored on this computer. Raises OSError.

        The files' user says nothing: on a Mac, and for root, all that containers write belongs to the user.
        """
        if self.tracked_files(folder):
            return folders.is_of_database(folder, folder.stat())
        if folders.is_server_data(folder):
            return True
        is_listed = self.owners.of(folder, folder / WILDCARD) is Owner.SERVER
        return is_listed or self.is_named_as_data(folder) or folders.has_only_databases(folder)

    def stored_ns(self, path: Path) -> int:
        """Returns when the deployed configs of the path last changed; 0 if there are none."""
        return self._deployed.stored_ns.get(self.relative(path), 0)

    def new_changes(self, folder: Path) -> FileChanges:
        """An empty record of what a deployment does with the folder."""
        volume = self.volume_name(folder)
        has_git = self.checkout(folder) is not None or folder in self.git_failures
        layout = self._deployed.layout
        is_mounted = any(volume in layout.mounts_of(name).values() for name in layout.specs)
        is_left = is_mounted and self.chosen.get(folder) is Kind.FILES
        return FileChanges(
            folder,
            self.shown,
            is_new=not (volume in self._deployed.volumes or self.was_sent(folder)),
            is_routine=not (has_git or self.is_writable(folder)),
            left_volume=volume if is_left else "",
        )

    def _decide(self, path: Path) -> None:
        """Sets the path's kind, and gives it its own mount in the outer folders that must share it."""
        path_mounts = [mount for _, mount in self.uses(path)]
        has_writer = self.nesting.has_outer_writer(path)
        kind = self.chosen.get(path) or self._infer_kind(path, path_mounts, has_writer=has_writer)
        if kind is Kind.DATA and path not in self.chosen and self._has_project_files(path):
            # It stays the same volume, with all that tasks have written.
            kind = Kind.FILES if self._deployed.obstacle else Kind.FOLDER
        self.kinds[path] = kind
        self.nesting.share(path)

    def _infer_kind(self, path: Path, uses: Sequence[Mount], *, has_writer: bool) -> Kind:
        """Infers the kind of an unlisted path from earlier deployments, its mounts and its content.

        `has_writer` says that a service may write there through an outer folder.
        """
        deployed, name = self._deployed, self.volume_name(path)
        targets = [use.get("target", "") for use in uses if not use.get("read_only")]
        is_sent, folder = self.relative(path) in deployed.sources, deployed.folders.get(name)
        writable = Kind.FILES if deployed.obstacle else Kind.FOLDER
        try:
            if path.exists() and not path.is_dir():
                is_kept = bool(targets) and (folder is not None or not deployed.obstacle)
                return Kind.FOLDER if is_kept or (folder is not None and folder.is_written) else Kind.FILES
            if folder is not None:
                return Kind.FOLDER if targets or has_writer or folder.is_written else Kind.FILES
            if name in deployed.volumes and not is_sent:
                return Kind.DATA
            if self.nesting.is_in_data(path) and not (self.tracked_files(path) or self.was_sent(path)):
                return Kind.DATA
            if not targets:
                return writable if has_writer else Kind.FILES
            if is_sent or self.directory.is_relative_to(path):
                return writable
            if not path.exists():
                return Kind.DATA if all(map(may_create, uses)) else Kind.FILES
            return Kind.DATA if folders.is_empty(path) or self.is_local_data(path) else writable
        except OSError:
            # As with the folder of a database server, which only its own user may read.
            return Kind.DATA if targets and not os.access(path, os.R_OK | os.X_OK) else Kind.FILES

    def _has_project_files(self, path: Path) -> bool:
        """Whether a pattern says that files are sent into the folder, although it is or looks like data."""
        if self.owners.has_own_pattern(path, Owner.PROJECT):
            return True
        return self.owners.has_own_pattern(path, Owner.SERVER) and bool(self.tracked_files(path))


def may_create(mount: Mount) -> bool:
    """Whether the bind mount's source may be created if it is missing (`create_host_path`)."""
    return bool(mount.get("bind", {}).get("create_host_path", True))


def slug(path: str) -> str:
    """Returns a part of a name that is unique to the path."""
    if re.fullmatch(r"[a-zA-Z0-9]([a-zA-Z0-9._]*[a-zA-Z0-9])?", path):
        return path
    words = re.findall(r"[a-zA-Z0-9]+", path.partition("+")[0])
    return "-".join([*words, hashlib.sha256(os.fsencode(path)).hexdigest()[:6]])
