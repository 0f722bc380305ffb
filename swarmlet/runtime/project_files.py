"""Unpacks the archive of a project's files for one task. `rules.data.project_files` describes it.

Anybody who may create configs can write such an archive, so it is not trusted: entries are only made in
folders that the archive itself has made, and within limits.
"""

import gzip
import io
import os
import shutil
import tarfile
import zlib
from pathlib import Path, PurePosixPath

from swarmlet.api import pb
from swarmlet.rules.data.project_files import (
    ARCHIVE_ROOT,
    ENTRIES_MAX,
    GENERATION_HEADER,
    GIT_HEADER,
    TRACKED,
    UNPACKED_BYTES_MAX,
    path_key,
)

_TAR_BYTES_MAX = UNPACKED_BYTES_MAX + ENTRIES_MAX * 4096
"""With the headers of the entries."""


def unpack(data: bytes, destination: Path, owner_ids: tuple[int, int] | None) -> pb.FolderRecord:
    """Unpacks the archive as `destination`, and returns its generation and the paths that git tracked.

    Raises ValueError if it is invalid, and OSError.
    """
    try:
        _check_size(data)
        with tarfile.open(fileobj=io.BytesIO(data), mode="r:gz") as archive:
            _extract(archive, destination, owner_ids)
            members = archive.getmembers()
    except (tarfile.TarError, gzip.BadGzipFile, zlib.error, EOFError) as error:
        raise ValueError(f"it is no compressed tar archive: {error}") from None
    if not os.path.lexists(destination):
        raise ValueError("it is empty")
    tracked = (member.name for member in members if member.pax_headers.get(GIT_HEADER) == TRACKED)
    return pb.FolderRecord(
        generation=members[0].pax_headers.get(GENERATION_HEADER, "")[:64],
        tracked=sorted(path_key(name.removeprefix(str(ARCHIVE_ROOT))) for name in tracked),
    )


def _check_size(data: bytes) -> None:
    """Raises ValueError if the archive is too large once decompressed.

    Python's tarfile reads an entry's extended header into memory, whatever its size.
    """
    with gzip.open(io.BytesIO(data)) as stream:
        while stream.read(1 << 20):
            if stream.tell() > _TAR_BYTES_MAX:
                raise ValueError(f"it has more than {UNPACKED_BYTES_MAX >> 20} MiB")


def _extract(archive: tarfile.TarFile, destination: Path, owner_ids: tuple[int, int] | None) -> None:
    """Extracts the archive's folders, files and links. Raises ValueError for an unsafe or surplus entry."""
    folders: set[PurePosixPath] = set()
    for number, member in enumerate(archive):
        name = PurePosixPath(member.name)
        if number >= ENTRIES_MAX:
            raise ValueError(f"it has more than {ENTRIES_MAX:,} entries")
        if not (name.parent in folders and name.name != ".." if number else name == ARCHIVE_ROOT):
            raise ValueError(f"its entry {member.name!r} is in none of its folders")
        path = destination / name.relative_to(ARCHIVE_ROOT)
        if member.isdir():
            path.mkdir()
            # A daemon that is not root must be able to fill it, and to remove it.
            path.chmod(member.mode & 0o777 | 0o700)
            folders.add(name)
        elif member.issym() and number:
            path.symlink_to(member.linkname)
        elif member.isreg() and not member.issparse() and (content := archive.extractfile(member)):
            with path.open("xb") as file:
                shutil.copyfileobj(content, file)
            path.chmod(member.mode & 0o777)
        else:
            raise ValueError(f"its entry {member.name!r} is no file or folder")
        if owner_ids is not None:
            os.chown(path, *owner_ids, follow_symlinks=False)
