"""Atomic, durable file writes: a crash leaves the old or the new content, never a mixture."""

import errno
import itertools
import os
import stat
import time
from collections.abc import Iterable
from pathlib import Path

YIELD_SECONDS = 0.0005
YIELD_BYTES = 64 << 10

_numbers = itertools.count(1)


def replace_file(path: Path, parts: Iterable[bytes], *, mode: int = 0o600) -> None:
    """Replaces a file's content atomically and durably. Raises OSError.

    After an error `path` is untouched, unless only the final sync of the directory failed.
    """
    temporary = path.with_name(path.name + ".tmp")
    # What a crash left there may have another mode.
    temporary.unlink(missing_ok=True)
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        with os.fdopen(fd, "wb") as file:
            for part in parts:
                file.write(part)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)


def make_directory(path: Path, mode: int = 0o777) -> None:
    """Creates the directory and its parents if they are missing. Raises OSError.

    Refuses a path through something that another user has made in a place like /tmp, where all may write:
    that user could read or replace what is put there.
    """
    _refuse_foreign(path)
    path.mkdir(mode=mode, parents=True, exist_ok=True)
    # Again: the other user may have been faster.
    _refuse_foreign(path)


def user_cache() -> Path:
    """Returns the directory for what this user's commands download or build."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "swarmlet").absolute()


def _refuse_foreign(path: Path) -> None:
    """Raises PermissionError if another user owns a part of the path inside a world-writable directory."""
    trusted = {"0", str(os.geteuid()), os.environ.get("SUDO_UID")}
    for whole in (path.absolute(), Path(os.path.realpath(path))):
        for step in (whole, *whole.parents):
            try:
                owner, is_shared = step.lstat().st_uid, step.parent.stat().st_mode & stat.S_IWOTH
            except FileNotFoundError:
                continue
            if is_shared and str(owner) not in trusted:
                raise PermissionError(
                    errno.EACCES,
                    f"{step} belongs to user {owner}, and all users may write to {step.parent}: "
                    "change its owner, or choose another place",
                )


def sync_directory(directory: Path) -> None:
    """Makes creations, renames and removals in `directory` durable."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def yield_gil() -> None:
    """Lets other threads run.

    A thread that computes calls it about every YIELD_BYTES: otherwise the others wait 5 ms each time.
    """
    time.sleep(YIELD_SECONDS)


def pwrite_all(fd: int, data: bytes, position: int) -> None:
    """Writes all of the data at `position`. Raises OSError."""
    view = memoryview(data)
    while view:
        written = os.pwrite(fd, view, position)
        view, position = view[written:], position + written


class AtomicFile:
    """A new version of a file, written beside the old one over many calls.

    Every call may raise OSError; the old file is then unchanged. Only after a failed `commit` may a crash
    leave either of the two.
    """

    def __init__(self, path: Path) -> None:
        self._target = path
        # Numbered, because several writers may have the same target.
        self._temporary = path.with_name(f"{path.name}.{next(_numbers)}.tmp")
        flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
        self._fd = os.open(self._temporary, flags, 0o600)
        self._is_open = True

    def write(self, data: bytes) -> None:
        view = memoryview(data)
        while view:
            view = view[os.write(self._fd, view) :]

    def sync(self) -> None:
        os.fsync(self._fd)

    def descriptor(self) -> int:
        """Returns a new descriptor of this file, for reading and writing. The caller has to close it."""
        return os.dup(self._fd)

    def commit(self) -> None:
        """Replaces the old file. What was written must be synced. Closes the file, also after an error."""
        try:
            self._temporary.replace(self._target)
            sync_directory(self._target.parent)
        finally:
            self.discard()

    def discard(self) -> None:
        """Closes and removes the new file, unless it was committed. Safe to call again."""
        if self._is_open:
            self._is_open = False
            os.close(self._fd)
            self._temporary.unlink(missing_ok=True)


def remove_leftovers(path: Path) -> None:
    """Removes the temporary files for `path` that a crash left behind."""
    for leftover in path.parent.glob(f"{path.name}.*tmp"):
        leftover.unlink(missing_ok=True)
