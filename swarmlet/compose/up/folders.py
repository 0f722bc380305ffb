"""Looks at the files and folders of a project that services mount, and packs them."""

from __future__ import annotations

import gzip
import io
import os
import stat
import tarfile
from collections.abc import Iterator, Set
from pathlib import Path

from swarmlet.api.project_files import ARCHIVE_ROOT, ENTRIES_MAX, PACKED_BYTES_MAX, UNPACKED_BYTES_MAX

_PLACEHOLDERS = {".gitkeep", ".keep", ".gitignore", ".DS_Store"}
_DATABASE_FILES = {"PG_VERSION", "ibdata1", "aria_log_control", "WiredTiger", "dump.rdb", "appendonlydir"}
_SQLITE = b"SQLite format 3\0"
_EMPTY_FOLDER = os.stat_result((stat.S_IFDIR | 0o755, *[0] * 9))

Entry = tuple[Path, os.stat_result]


class CannotSend(Exception):
    """The text says why, and continues a sentence that begins with the mount's source."""


def is_empty(folder: Path) -> bool:
    """Whether it has only empty folders, and the files that keep such folders in Git. Raises OSError."""
    return all(stat.S_ISDIR(found.st_mode) or path.name in _PLACEHOLDERS for path, found in _walk(folder))


def is_written_by_container(folder: Path, project: Path) -> bool:
    """Whether it has the files of a database, or only files of other users than the project's owner.

    Raises OSError.
    """
    names = {path.name for path in folder.iterdir()} - _PLACEHOLDERS
    owners = {(folder / name).lstat().st_uid for name in names}
    return bool(names & _DATABASE_FILES) or owners.isdisjoint({project.stat().st_uid, os.getuid()})


def is_database(file: Path) -> bool:
    """Whether the file is an SQLite database. Raises OSError."""
    with file.open("rb") as stream:
        start = stream.read(len(_SQLITE))
    return start == _SQLITE or (not start and file.suffix in (".db", ".sqlite", ".sqlite3"))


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
    return [
        (path, _EMPTY_FOLDER) for path in sorted(paths) if path.parent in there and not os.path.lexists(path)
    ]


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
