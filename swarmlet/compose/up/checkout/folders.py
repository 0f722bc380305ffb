"""Lists and inspects the files and folders of a project that services mount."""

import os
import re
import stat
from collections.abc import Callable, Iterator, Set
from pathlib import Path

from swarmlet.rules.data.project_files import BYTECODE, ENTRIES_MAX, PLACEHOLDERS, UNPACKED_BYTES_MAX

_DATABASE_FILES = {"PG_VERSION", "ibdata1", "aria_log_control", "WiredTiger", "dump.rdb", "appendonlydir"}
_SQLITE = b"SQLite format 3\0"
_SQLITE_LOG = re.compile(r"-(wal|shm|journal)$")
_CREDENTIALS_BYTES_MAX = 64 << 10
_BACKUP_PASSPHRASE = re.compile(rb"^SWARMLET_BACKUP_PASSPHRASE=.", re.MULTILINE)
_PRIVATE_KEY = re.compile(rb"^-----BEGIN [A-Z ]*PRIVATE KEY-----", re.MULTILINE)
_EMPTY_FOLDER = os.stat_result((stat.S_IFDIR | 0o755, *[0] * 9))

type Entry = tuple[Path, os.stat_result]
type Withholds = Callable[[Path, os.stat_result], bool]
"""Whether a file, or the content of a folder, is left out."""


class CannotSend(Exception):
    """A mount cannot be sent. The message continues a sentence that begins with the mount's source."""


def is_empty(folder: Path) -> bool:
    """Whether the folder holds only empty folders and files like `.gitkeep`. Raises OSError."""
    return all(stat.S_ISDIR(status.st_mode) or path.name in PLACEHOLDERS for path, status in _walk(folder))


def has_files(path: Path, hidden: Set[Path] = frozenset()) -> bool:
    """Whether the path is a file, or a folder with a file outside `hidden`. Unreadable counts as True."""
    try:
        entries = _walk(path, hidden) if stat.S_ISDIR(path.lstat().st_mode) else [(path, path.lstat())]
        return any(
            not (stat.S_ISDIR(status.st_mode) or entry_path.name in PLACEHOLDERS or entry_path in hidden)
            for entry_path, status in entries
        )
    except OSError:
        return True


def is_server_data(folder: Path) -> bool:
    """Whether the folder holds a database server's files. Raises OSError."""
    return any(path.name in _DATABASE_FILES for path in folder.iterdir())


def is_database(file: Path) -> bool:
    """Whether the file is an SQLite database. Raises OSError."""
    with file.open("rb") as stream:
        return begins_database(file, stream.read(len(_SQLITE)))


def begins_database(file: Path, start: bytes) -> bool:
    """Whether `start` is an SQLite header, or is empty and the file has a database's suffix."""
    return start.startswith(_SQLITE) or (not start and file.suffix in (".db", ".sqlite", ".sqlite3"))


def is_of_database(path: Path, status: os.stat_result) -> bool:
    """Whether the path is an SQLite database or log, or belongs to a database server. Raises OSError."""
    if path.name in _DATABASE_FILES:
        return True
    if stat.S_ISDIR(status.st_mode):
        # An application's folder may have the dump of a Redis that was once started there.
        return any(child.name in _DATABASE_FILES - {"dump.rdb", "appendonlydir"} for child in path.iterdir())
    main = Path(_SQLITE_LOG.sub("", str(path)))
    return stat.S_ISREG(status.st_mode) and main.is_file() and is_database(main)


def has_only_databases(folder: Path) -> bool:
    """Whether every file in the folder belongs to a database or is a placeholder. Raises OSError."""
    files = (entry for entry in _walk(folder) if not stat.S_ISDIR(entry[1].st_mode))
    return all(path.name in PLACEHOLDERS or is_of_database(path, status) for path, status in files)


def find_credentials(entries: list[Entry]) -> tuple[set[Path], set[Path]]:
    """The files with the credentials of the swarm's backups, and those with a private key. Raises OSError."""
    backups, keys = set(), set()
    for path, status in entries:
        if stat.S_ISREG(status.st_mode) and status.st_size <= _CREDENTIALS_BYTES_MAX:
            data = path.read_bytes()
            if _BACKUP_PASSPHRASE.search(data) and path.suffix != ".md":
                backups.add(path)
            elif _PRIVATE_KEY.search(data):
                keys.add(path)
    return backups, keys


def list_entries(source: Path, hidden: Set[Path], withholds: Withholds | None = None) -> list[Entry]:
    """Lists the file, or the folder with all in it but the contents of `hidden`.

    A missing source counts as an empty folder. Raises CannotSend and OSError.
    """
    entries = [(source, source.stat() if source.exists() else _EMPTY_FOLDER)]
    size = entries[0][1].st_size
    for path, status in _walk(source, hidden, withholds) if source.is_dir() else ():
        if stat.S_ISREG(status.st_mode):
            size += status.st_size
        elif not (stat.S_ISDIR(status.st_mode) or stat.S_ISLNK(status.st_mode)):
            continue  # sockets and pipes belong to programs of this computer
        entries.append((path, status))
        check_limits(len(entries), size)
    check_limits(len(entries), size)
    return entries


def check_limits(entry_count: int, size_bytes: int) -> None:
    """Raises CannotSend if the number of entries or their size exceeds what a node unpacks."""
    if entry_count > ENTRIES_MAX:
        raise CannotSend(f"has more than {ENTRIES_MAX:,} files")
    if size_bytes > UNPACKED_BYTES_MAX:
        raise CannotSend(f"is larger than {UNPACKED_BYTES_MAX >> 20} MiB")


def missing_folders(entries: list[Entry], paths: Set[Path]) -> list[Entry]:
    """Returns entries for missing mount points, which cannot be created inside a read-only mount."""
    folders = {path for path, status in entries if stat.S_ISDIR(status.st_mode)}
    missing = []
    for path in sorted({step for mount_point in paths for step in (mount_point, *mount_point.parents)}):
        if path.parent in folders and not os.path.lexists(path):
            folders.add(path)
            missing.append((path, _EMPTY_FOLDER))
    return missing


def without_scratch(entries: list[Entry]) -> list[Entry]:
    """Returns the entries without Python bytecode and SQLite's log files, which are only valid locally."""
    files = (entry for entry in entries if stat.S_ISREG(entry[1].st_mode))
    logs = {path for path, status in files if _SQLITE_LOG.search(path.name) and is_of_database(path, status)}
    root = entries[0][0]
    return [
        entry
        for entry in entries
        if entry[0] not in logs and BYTECODE not in entry[0].relative_to(root).parts
    ]


def _walk(
    folder: Path, hidden: Set[Path] = frozenset(), withholds: Withholds | None = None
) -> Iterator[Entry]:
    """Yields everything below the folder, each folder before its content.

    Follows no link, and leaves out `.git`.
    """
    pending = [folder]
    while pending:
        parent = pending.pop()
        for path in sorted(path for path in parent.iterdir() if path.name != ".git"):
            status = path.lstat()
            is_withheld = withholds is not None and withholds(path, status)
            if stat.S_ISDIR(status.st_mode) or not is_withheld:
                yield path, status
            if stat.S_ISDIR(status.st_mode) and path not in hidden and not is_withheld:
                pending.append(path)
