"""Guesses by their names which paths hold data, where neither git nor the Compose file says it.

The lists of names are frozen, since any name misclassifies some project. The guesses supply the proposed
`files` and `data` entries, and keep scripts working that deploy without such entries.
"""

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
"""The additional names may also be a project's own folders, so they count only with git."""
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
    """Guesses which untracked paths in one writable folder hold data."""

    source: Path
    checkout: Checkout | None
    is_data_mount: bool
    sent_before: frozenset[Path]
    """The folders whose files were sent without git. They continue to be sent."""

    def local_data(self, path: Path, status: os.stat_result) -> Path | None:
        """Returns the path to report as withheld if `path` looks like local data; else None.

        Raises OSError.
        """
        if path.name.startswith(".env") or self._is_in_library_folder(path):
            return None
        is_folder = stat.S_ISDIR(status.st_mode)
        folder = path if is_folder else path.parent
        data_folder = self._data_folder(folder, path)
        if data_folder is not None and self.checkout is not None:
            return path if folder == self.source else folder
        # Without git, only the files stay: a program may need the folders in there.
        if data_folder is not None and not is_folder and data_folder not in self.sent_before:
            return path if data_folder == self.source else data_folder
        return path if folders.is_of_database(path, status) else None

    def is_deployed_data(self, path: Path, content: bytes) -> bool:
        """Whether a deployed file with this content looks like data."""
        is_named = self._data_folder(path.parent, path) is not None
        return not self._is_in_library_folder(path) and (is_named or folders.begins_database(path, content))

    def _data_folder(self, folder: Path, path: Path) -> Path | None:
        """The folder, or the one around it, whose name says that programs store data there.

        Deep in an untracked folder only `uploads` counts: a build's output may have a folder of any name.
        """
        if self.is_data_mount:
            return self.source
        topmost = topmost_untracked(self.source, self.checkout, path)
        for candidate in (*reversed(folder.parents), folder):
            if self.source in candidate.parents:
                is_named = _is_data_name(candidate.name, has_git=self.checkout is not None)
                if candidate.name == "uploads" or (is_named and topmost not in candidate.parents):
                    return candidate
        return None

    def _is_in_library_folder(self, path: Path) -> bool:
        return not _LIBRARIES.isdisjoint(path.parent.relative_to(self.source).parts)


def topmost_untracked(source: Path, checkout: Checkout | None, path: Path) -> Path:
    """The outermost of the path and its folders below `source` in which git tracks nothing."""
    inner = (candidate for candidate in (*reversed(path.parents), path) if source in candidate.parents)
    return next((candidate for candidate in inner if not (checkout and checkout.tracks(candidate))), path)


def _is_data_name(name: str, *, has_git: bool) -> bool:
    return name in (_UNTRACKED_DATA_NAMES if has_git else _DATA_NAMES)
