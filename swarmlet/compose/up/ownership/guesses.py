"""Guesses by their names which paths hold data, where neither git nor the Compose file says it.

The names are frozen: every new one has had holes. They make the proposal, and keep scripts working.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from swarmlet.compose.up.checkout import folders
from swarmlet.compose.up.checkout.git import Checkout

_DATA_TARGET = re.compile(r"/var/lib/[^/]+|/var/log/.*")
_DATA_NAMES = frozenset({"data", "uploads", "storage", "log", "logs", "backup", "backups"})
_UNTRACKED_DATA_NAMES = _DATA_NAMES | {"upload", "media", "attachments", "sessions"}
"""A project may have such a folder of its own, so these count only where git can say that it has not."""
_LIBRARIES = frozenset({"node_modules", "vendor", "site-packages"})
"""Their folders named `data`, and their databases, are parts of programs."""


def is_named_as_data(folder: Path, targets: Iterable[str], *, has_git: bool) -> bool:
    """Whether the folder, which is writable at `targets`, is mounted where programs store data."""
    return folder.name == "uploads" or any(
        _DATA_TARGET.fullmatch(target) or _is_data_name(PurePosixPath(target).name, has_git=has_git)
        for target in targets
    )


@dataclass(frozen=True)
class Guesses:
    """About the untracked paths in one writable folder."""

    source: Path
    checkout: Checkout | None
    is_data_mount: bool
    sent_before: frozenset[Path]
    """The folders whose files were sent without git. They go on being sent."""

    def local_data(self, path: Path, found: os.stat_result) -> Path | None:
        """If the file, or all in the folder, looks like this computer's data: the path to name for it.

        Raises OSError.
        """
        if path.name.startswith(".env") or self._is_library(path):
            return None
        is_folder = stat.S_ISDIR(found.st_mode)
        folder = path if is_folder else path.parent
        place = self._data_folder(folder, path)
        if place is not None and self.checkout is not None:
            return path if folder == self.source else folder
        # Without git, only the files stay: a program may need the folders in there.
        if place is not None and not is_folder and place not in self.sent_before:
            return path if place == self.source else place
        return path if folders.is_of_database(path, found) else None

    def is_deployed_data(self, path: Path, content: bytes) -> bool:
        """Whether a deployed file with this content looks like data."""
        is_named = self._data_folder(path.parent, path) is not None
        return not self._is_library(path) and (is_named or folders.begins_database(path, content))

    def _data_folder(self, folder: Path, path: Path) -> Path | None:
        """The folder, or the one around it, whose name says that programs store data there.

        Deep in an untracked folder only `uploads` counts: a build's output may have a folder of any name.
        """
        if self.is_data_mount:
            return self.source
        topmost = topmost_untracked(self.source, self.checkout, path)
        for each in (*reversed(folder.parents), folder):
            if self.source in each.parents:
                is_named = _is_data_name(each.name, has_git=self.checkout is not None)
                if each.name == "uploads" or (is_named and topmost not in each.parents):
                    return each
        return None

    def _is_library(self, path: Path) -> bool:
        return not _LIBRARIES.isdisjoint(path.parent.relative_to(self.source).parts)


def topmost_untracked(source: Path, checkout: Checkout | None, path: Path) -> Path:
    """The outermost of the path and its folders below `source` in which git tracks nothing."""
    inner = (each for each in (*reversed(path.parents), path) if source in each.parents)
    return next((each for each in inner if not (checkout and checkout.tracks(each))), path)


def _is_data_name(name: str, *, has_git: bool) -> bool:
    return name in (_UNTRACKED_DATA_NAMES if has_git else _DATA_NAMES)
