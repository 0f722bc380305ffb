"""Writes and reads the archive of a mounted file or folder. `rules.data.project_files` describes it."""

import gzip
import hashlib
import io
import os
import stat
import tarfile
import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from swarmlet.compose.up.checkout.folders import CannotSend, Entry, check_limits
from swarmlet.rules.data.project_files import (
    ARCHIVE_ROOT,
    GENERATION_HEADER,
    GIT_HEADER,
    MODIFIED_HEADER,
    PACKED_BYTES_MAX,
    PLACEHOLDERS,
    fingerprint,
    link_digest,
)


class Member(NamedTuple):
    type: bytes
    """One of the type constants of `tarfile`."""
    mode: int
    data: bytes = b""
    """A file's content, or a link's target."""
    git: str = ""
    """The value of GIT_HEADER."""
    modified_ns: int = 0
    """The value of MODIFIED_HEADER; 0 if there is none."""

    @property
    def content(self) -> tuple[bytes, int, bytes]:
        """The type, mode and data, without the headers that tasks never see."""
        return self.type, self.mode, self.data

    def with_umask_of(self, deployed_mode: int) -> Member:
        """Takes the deployed mode if it differs only as the usual umasks, 022 and 002, make it differ.

        A group's write permission that is not what this process's umask gives was set on purpose, and stays.
        """
        if self.mode ^ deployed_mode != stat.S_IWGRP:
            return self
        umask = os.umask(0o077)  # It can only be read by setting it.
        os.umask(umask)
        return self._replace(mode=deployed_mode) if (self.mode ^ umask) & stat.S_IWGRP else self

    def fingerprint(self, path: str) -> str:
        """Returns how a folder's record identifies this member at that path, which begins with a slash."""
        if self.type == tarfile.SYMTYPE:
            return fingerprint(path, link_digest(self.data))
        return fingerprint(path, "" if self.is_folder else hashlib.sha256(self.data).hexdigest())

    @property
    def is_folder(self) -> bool:
        return self.type == tarfile.DIRTYPE


class Archive(NamedTuple):
    members: Mapping[Path, Member]
    """By their paths on this computer. The mount's source is the first, and a folder precedes its content."""
    generation: str = ""

    @property
    def has_files(self) -> bool:
        """Whether the archive has anything but folders and placeholder files."""
        return any(
            not (member.is_folder or path.name in PLACEHOLDERS) for path, member in self.members.items()
        )


def merged(archives: Iterable[Archive]) -> dict[Path, Member]:
    """Merges the members of all archives; for the same path, the most recently modified one wins."""
    members: dict[Path, Member] = {}
    for archive in archives:
        for path, member in archive.members.items():
            if member.modified_ns >= members.get(path, member).modified_ns:
                members[path] = member
    return members


def read_member(entry: Entry) -> Member:
    """Reads a file, folder or symbolic link from disk as an archive member. Raises OSError."""
    path, status = entry
    if stat.S_ISDIR(status.st_mode):
        return Member(tarfile.DIRTYPE, status.st_mode & 0o777)
    if stat.S_ISLNK(status.st_mode):
        return Member(tarfile.SYMTYPE, 0o777, os.fsencode(path.readlink()))
    return Member(tarfile.REGTYPE, status.st_mode & 0o777, path.read_bytes())


def pack(archive: Archive) -> bytes:
    """A compressed tar archive without tar's times and owners, so that equal members give equal bytes.

    Raises CannotSend.
    """
    source, packed = next(iter(archive.members)), io.BytesIO()
    check_limits(len(archive.members), sum(len(member.data) for member in archive.members.values()))
    with (
        gzip.GzipFile(fileobj=packed, mode="wb", compresslevel=6, mtime=0) as stream,
        tarfile.open(fileobj=stream, mode="w", format=tarfile.PAX_FORMAT) as tar,
    ):
        for path, member in archive.members.items():
            info = tarfile.TarInfo(str(ARCHIVE_ROOT / path.relative_to(source)))
            info.type, info.mode = member.type, member.mode
            headers = {GIT_HEADER: member.git, GENERATION_HEADER: archive.generation * (path == source)}
            headers[MODIFIED_HEADER] = str(member.modified_ns or "")
            info.pax_headers = {name: value for name, value in headers.items() if value}
            if info.issym():
                info.linkname = os.fsdecode(member.data)
            else:
                info.size = len(member.data)
            tar.addfile(info, io.BytesIO(member.data))
            if packed.tell() > PACKED_BYTES_MAX:
                break
    if packed.tell() > PACKED_BYTES_MAX:
        raise CannotSend(f"is larger than {PACKED_BYTES_MAX >> 20} MiB when it is compressed")
    return packed.getvalue()


def read_archive(packed: bytes, source: Path) -> Archive | None:
    """Unpacks the result of `pack` in memory, with paths below `source`. Returns None if it is invalid."""
    errors = (tarfile.TarError, EOFError, OSError, ValueError, IndexError, zlib.error)
    with suppress(*errors), tarfile.open(fileobj=io.BytesIO(packed), mode="r:gz") as tar:
        members = {}
        for info in tar:
            content = tar.extractfile(info) if info.isreg() else None
            data = content.read() if content else os.fsencode(info.linkname)
            path = source / PurePosixPath(info.name).relative_to(ARCHIVE_ROOT)
            git, modified = (info.pax_headers.get(name, "") for name in (GIT_HEADER, MODIFIED_HEADER))
            members[path] = Member(info.type, info.mode, data, git, int(modified or 0))
        return Archive(members, tar.getmembers()[0].pax_headers.get(GENERATION_HEADER, ""))
    return None
