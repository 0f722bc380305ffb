"""Keeps what an ended task has written to its own copy of a project's folder, until a volume takes it over.

Releases up to 0.3 gave each task such a copy, and those up to 0.4 one of a file.
Everything blocks, and raises OSError.
"""

import hashlib
import os
import shutil
import stat
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from swarmlet.rules.data.project_files import BYTECODE
from swarmlet.runtime.folder_files import Folder

KEPT_MAX = 20
"""The most copies of one service. The smallest go first: a restart loop must not displace real data."""


def keep(
    copy: Path, target: str, copies_directory: Path, unpacked_ns: range, mount_points: Collection[str]
) -> None:
    """Moves the task's files from `copy` into `copies_directory`, below their path in the container.

    The project's files were written during `unpacked_ns`, which ends before the task's start.
    """
    size_bytes = 0
    for folder, _, _ in os.walk(copy, topdown=False):
        for path in Path(folder).iterdir():
            file_status = path.lstat()
            relative = path.relative_to(copy)
            # A file that has not changed since it was unpacked is the project's, and can be sent again.
            is_sent = file_status.st_ctime_ns < unpacked_ns.stop or file_status.st_mtime_ns in unpacked_ns
            is_mount_point = f"/{relative}" in mount_points and not file_status.st_size
            if not stat.S_ISDIR(file_status.st_mode):
                if is_sent or is_mount_point or BYTECODE in relative.parts:
                    path.unlink()
                else:
                    size_bytes += file_status.st_size + 1
            else:
                with suppress(OSError):
                    path.rmdir()
    if size_bytes:
        # The name begins with the size, so that sorting by name finds the smallest.
        kept_path = copies_directory / f"{size_bytes:020}-{copy.parent.name}-{copy.name}" / target.lstrip("/")
        kept_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        copy.rename(kept_path)
        for smallest in sorted(copies_directory.iterdir())[:-KEPT_MAX]:
            shutil.rmtree(smallest)


def keep_file(copy: Path, target: str, copies_directory: Path, created_ns: int) -> None:
    """Keeps the copy of a single file if the task has changed it since its container was created.

    Only the last task counts: it has started with the project's version, not with an earlier task's.
    """
    kept_path = _kept_file_path(copies_directory, target)
    if copy.stat().st_mtime_ns > created_ns:
        kept_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        copy.rename(kept_path)
    else:
        kept_path.unlink(missing_ok=True)


def hand_over_file(copies_directory: Path, target: str, folder: Folder, name: str) -> None:
    """Moves the file that was kept for that path of the container into the folder."""
    kept_path = _kept_file_path(copies_directory, target)
    if kept_path.is_file():
        folder.adopt_file(kept_path, name)
        kept_path.unlink()


def hand_over(copies_directory: Path, target: str, folder: Folder) -> list[Path]:
    """Moves the files kept for the container path `target` into the folder. Returns conflicting copies."""
    conflicting_copies = []
    for copy in (
        sorted(copies_directory.resolve().iterdir(), reverse=True) if copies_directory.is_dir() else ()
    ):
        source = copy / target.lstrip("/")
        # The task may have made a link of that name.
        if source.is_dir() and source.resolve() == source:
            if folder.adopt_copy(source):
                shutil.rmtree(source)
            else:
                conflicting_copies.append(
                    source.rename(
                        copies_directory.with_name(
                            f"{copies_directory.name}+{copy.name}-{os.urandom(4).hex()}"
                        )
                    )
                )
            with suppress(OSError):
                os.removedirs(source.parent)
    return conflicting_copies


def _kept_file_path(copies_directory: Path, target: str) -> Path:
    """Returns where the copy of the single file mounted at `target` is kept."""
    digest = hashlib.sha256(os.fsencode(target)).hexdigest()[:16]
    return copies_directory.parent.with_name("kept-files") / f"{copies_directory.name}-{digest}"
