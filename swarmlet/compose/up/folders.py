"""Looks at the files and folders of a project that services mount, and packs them."""

from __future__ import annotations

import gzip
import io
import os
import re
import stat
import tarfile
from collections.abc import Iterator, Set
from contextlib import suppress
from pathlib import Path

from swarmlet.rules.project_files import (
    ARCHIVE_ROOT,
    BYTECODE,
    ENTRIES_MAX,
    PACKED_BYTES_MAX,
    PLACEHOLDERS,
    UNPACKED_BYTES_MAX,
)

_DATABASE_FILES = {"PG_VERSION", "ibdata1", "aria_log_control", "WiredTiger", "dump.rdb", "appendonlydir"}
_SQLITE = b"SQLite format 3\0"
_CREDENTIALS_BYTES_MAX = 64 << 10
_BACKUP_PASSPHRASE = re.compile(rb"^SWARMLET_BACKUP_PASSPHRASE=.", re.MULTILINE)
_PRIVATE_KEY = re.compile(rb"^-----BEGIN [A-Z ]*PRIVATE KEY-----", re.MULTILINE)
_EMPTY_FOLDER = os.stat_result((stat.S_IFDIR | 0o755, *[0] * 9))

Entry = tuple[Path, os.stat_result]


class CannotSend(Exception):
    """The text says why, and continues a sentence that begins with the mount's source."""


def is_empty(folder: Path) -> bool:
    """Whether it has only empty folders, and the files that keep such folders in Git. Raises OSError."""
    return all(stat.S_ISDIR(found.st_mode) or path.name in PLACEHOLDERS for path, found in _walk(folder))


def has_packed_files(archive: bytes) -> bool:
    """Whether the result of `pack` is more than an empty folder."""
    with suppress(tarfile.TarError, EOFError), tarfile.open(fileobj=io.BytesIO(archive)) as packed:
        return any(not each.isdir() and Path(each.name).name not in PLACEHOLDERS for each in packed)
    return True


def is_server_data(folder: Path) -> bool:
    """Whether it has the files of a database server. Raises OSError."""
    return any(path.name in _DATABASE_FILES for path in folder.iterdir())


def has_other_owners(folder: Path, project: Path) -> bool:
    """Whether all in it belongs to other users than the project's owner. Raises OSError."""
    owners = {path.lstat().st_uid for path in folder.iterdir() if path.name not in PLACEHOLDERS}
    return owners.isdisjoint({project.stat().st_uid, os.getuid()})


def is_sendable(folder: Path) -> bool:
    """Whether it can be read and packed within the limits, and has no database at any depth."""
    with suppress(CannotSend, OSError):
        entries = list_entries(folder, frozenset())
        files = (path for path, found in entries if stat.S_ISREG(found.st_mode))
        has_database = any(path.name in _DATABASE_FILES or is_database(path) for path in files)
        return not has_database and bool(pack(entries))
    return False


def is_database(file: Path) -> bool:
    """Whether the file is an SQLite database. Raises OSError."""
    with file.open("rb") as stream:
        start = stream.read(len(_SQLITE))
    return start == _SQLITE or (not start and file.suffix in (".db", ".sqlite", ".sqlite3"))


def find_credentials(entries: list[Entry]) -> tuple[set[Path], set[Path]]:
    """The files with the credentials of the swarm's backups, and those with a private key. Raises OSError."""
    backups, keys = set(), set()
    for path, found in entries:
        if stat.S_ISREG(found.st_mode) and found.st_size <= _CREDENTIALS_BYTES_MAX:
            data = path.read_bytes()
            if _BACKUP_PASSPHRASE.search(data) and path.suffix != ".md":
                backups.add(path)
            elif _PRIVATE_KEY.search(data):
                keys.add(path)
    return backups, keys


def list_entries(source: Path, hidden: Set[Path]) -> list[Entry]:
    """Lists the file, or the folder with all in it but the contents of `hidden`, without reading any file.

    A missing source counts as an empty folder. Raises CannotSend and OSError.
    """
    entries = [(source, source.stat() if source.exists() else _EMPTY_FOLDER)]
    size = entries[0][1].st_size
    for path, found in _walk(source, hidden) if source.is_dir() else ():
        if stat.S_ISLNK(found.st_mode):
            _check_link(source, path)
        elif stat.S_ISREG(found.st_mode):
            size += found.st_size
        elif not stat.S_ISDIR(found.st_mode):
            continue  # sockets and pipes belong to programs of this computer
        entries.append((path, found))
        if len(entries) > ENTRIES_MAX:
            raise CannotSend(f"has more than {ENTRIES_MAX:,} files")
        if size > UNPACKED_BYTES_MAX:
            break
    if size > UNPACKED_BYTES_MAX:
        raise CannotSend(f"is larger than {UNPACKED_BYTES_MAX >> 20} MiB")
    return entries


def missing_folders(entries: list[Entry], paths: Set[Path]) -> list[Entry]:
    """Entries for those of the folders that Compose would make: a read-only mount cannot get mount points."""
    there = {path for path, found in entries if stat.S_ISDIR(found.st_mode)}
    missing = []
    for path in sorted({step for each in paths for step in (each, *each.parents)}):
        if path.parent in there and not os.path.lexists(path):
            there.add(path)
            missing.append((path, _EMPTY_FOLDER))
    return missing


def without_scratch(entries: list[Entry]) -> list[Entry]:
    """Leaves out what belongs to this computer's copy of other files: bytecode, and the logs of SQLite."""
    paths = {str(path) for path, _ in entries}
    logs = {f"{path}-{suffix}" for path in paths for suffix in ("wal", "shm", "journal")}
    root = entries[0][0]
    return [e for e in entries if str(e[0]) not in logs and BYTECODE not in e[0].relative_to(root).parts]


def pack(entries: list[Entry]) -> bytes:
    """A compressed tar archive without times and owners, so that equal content gives equal bytes.

    Raises CannotSend and OSError.
    """
    source, packed = entries[0][0], io.BytesIO()
    with (
        gzip.GzipFile(fileobj=packed, mode="wb", compresslevel=6, mtime=0) as stream,
        tarfile.open(fileobj=stream, mode="w", format=tarfile.PAX_FORMAT) as archive,
    ):
        for path, found in entries:
            member = tarfile.TarInfo(str(ARCHIVE_ROOT / path.relative_to(source)))
            member.mode, data = found.st_mode & 0o777, b""
            if stat.S_ISDIR(found.st_mode):
                member.type = tarfile.DIRTYPE
            elif stat.S_ISLNK(found.st_mode):
                member.type, member.linkname, member.mode = tarfile.SYMTYPE, str(path.readlink()), 0o777
            else:
                data = path.read_bytes()
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))
            if packed.tell() > PACKED_BYTES_MAX:
                break
    if packed.tell() > PACKED_BYTES_MAX:
        raise CannotSend(f"is larger than {PACKED_BYTES_MAX >> 20} MiB when it is compressed")
    return packed.getvalue()


def _walk(folder: Path, hidden: Set[Path] = frozenset()) -> Iterator[Entry]:
    """Yields everything below the folder, each folder before its content.

    Follows no link, and leaves out `.git`.
    """
    left = [folder]
    while left:
        parent = left.pop()
        for path in sorted(path for path in parent.iterdir() if path.name != ".git"):
            found = path.lstat()
            yield path, found
            if stat.S_ISDIR(found.st_mode) and path not in hidden:
                left.append(path)


def _check_link(source: Path, link: Path) -> None:
    target, name = link.readlink(), link.relative_to(source)
    leaves = target.is_absolute() or os.path.normpath(name.parent / target).split("/")[0] == ".."
    if leaves or not Path(os.path.realpath(link)).is_relative_to(os.path.realpath(source)):
        raise CannotSend(f"has a link that leads outside of it ({name} -> {target})")
