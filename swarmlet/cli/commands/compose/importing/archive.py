"""Turns the engine's archive of old data into one for `volume import`, and digests both."""

from __future__ import annotations

import hashlib
import io
import os
import tarfile
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import IO

from swarmlet.api import pb
from swarmlet.api.wire import TRANSFER_CHUNK_BYTES
from swarmlet.cli.commands.compose.importing.old_server import MOUNT_POINT
from swarmlet.compose.up.archive import Member, read_archive
from swarmlet.compose.up.git import GitFailed, blob_ids, committed_blobs
from swarmlet.compose.up.translation import Translation
from swarmlet.rules.project_files import BYTECODE, FILE_LABEL, RECORD, UNPACKED_BYTES_MAX, path_key

_END = bytes(2 * tarfile.BLOCKSIZE)
_NO_DATA = frozenset({".git", BYTECODE, RECORD})

_Entry = tuple[tarfile.TarInfo, IO[bytes] | None]


@dataclass(frozen=True)
class ProjectFiles:
    """What in a folder is not its data. Paths begin at the folder."""

    versions: Mapping[PurePosixPath, Set[str]]
    """Of each entry that `up` sends: git's ids of its present content, and of all committed ones."""
    covered: Set[PurePosixPath]
    """Where all services have other mounts."""
    single_file: str = ""
    """Its name in the volume, if services mount one file and not a folder."""


@dataclass
class Contents:
    """A digest of each entry's type, owner, mode and content, by its path."""

    digests: dict[str, bytes] = field(default_factory=dict)
    file_count: int = 0
    size_bytes: int = 0
    changed: list[str] = field(default_factory=list)
    """The project's files of which the old server has a version of its own."""

    def add(self, member: tarfile.TarInfo, content: IO[bytes] | None) -> Iterator[bytes]:
        """Yields the content as it reads it."""
        path = str(PurePosixPath(member.name))
        kind = tarfile.REGTYPE if member.isreg() else member.type
        digest = hashlib.sha256(
            ascii([kind, member.uid, member.gid, member.mode & 0o7777, member.linkname]).encode()
        )
        while content is not None and (chunk := content.read(TRANSFER_CHUNK_BYTES)):
            digest.update(chunk)
            yield chunk
        # Two archives of one folder may differ in which of a file's names has the content.
        self.digests[path] = (
            self.digests[str(PurePosixPath(member.linkname))] if member.islnk() else digest.digest()
        )
        if not member.isdir() and path != RECORD:
            self.file_count += 1
            self.size_bytes += member.size

    def first_difference(self, other: Contents) -> str:
        paths = self.digests.keys() | other.digests.keys()
        return min((path for path in paths if self.digests.get(path) != other.digests.get(path)), default="")


def repack(stream: IO[bytes], files: ProjectFiles | None, contents: Contents) -> Iterator[bytes]:
    """Yields the archive for a volume, and fills `contents`. Raises TarError and OSError."""
    pending = bytearray()
    entries = _entries(stream, files.single_file if files else "")
    for member, content in _without_project_files(entries, files, contents) if files else entries:
        pending += member.tobuf(tarfile.PAX_FORMAT, "utf-8")
        for chunk in contents.add(member, content):
            pending += chunk
            yield from _full_chunks(pending)
        pending += bytes(-member.size % tarfile.BLOCKSIZE)
        yield from _full_chunks(pending)
    yield bytes(pending + _END)


def read_contents(chunks: Iterator[bytes]) -> Contents:
    """Digests an archive of `volume export`. Raises TarError."""
    contents = Contents()
    for member, content in _members(io.BufferedReader(_ChunkReader(chunks))):
        for _ in contents.add(member, content):
            pass
    return contents


def project_files(
    translation: Translation, volume: str, uses: Sequence[tuple[pb.ServiceSpec, pb.Mount]]
) -> ProjectFiles:
    """Reads what `up` sends for the folder or file. `uses` are the mounts of its volume."""
    spec, mount = uses[0]
    source = translation.sources[volume].path
    single_file = mount.volume_options.labels.get(FILE_LABEL, "")
    folder = source.parent if single_file else source
    configs = {config.name: config.data for config in translation.stack.configs}
    parts = [each for each in spec.task_template.container_spec.configs if each.file.name == mount.target]
    parts.sort(key=lambda each: each.file.archive_part)
    data = b"".join(configs[each.config_name] for each in parts)
    archive = read_archive(data, source) if parts[0].file.archive_part else None
    members = archive.members if archive else {source: Member(tarfile.REGTYPE, 0, data)}
    try:
        history = committed_blobs(folder)
    except GitFailed:
        history = {}
    versions = {
        PurePosixPath(path.relative_to(folder)): blob_ids(member.data) | history.get(path, set())
        for path, member in members.items()
    }
    return ProjectFiles(versions, set.intersection(*(_covered(*use) for use in uses)), single_file)


def _covered(spec: pb.ServiceSpec, mount: pb.Mount) -> set[PurePosixPath]:
    container, outer = spec.task_template.container_spec, PurePosixPath(mount.target)
    targets = (*(each.target for each in container.mounts), *(each.file.name for each in container.configs))
    return {target.relative_to(outer) for target in map(PurePosixPath, targets) if outer in target.parents}


def _entries(stream: IO[bytes], root: str) -> Iterator[_Entry]:
    """Yields the engine's entries under their names in the volume, where the source is at `root`."""
    for member, content in _members(stream):
        member.name = str(root / PurePosixPath(member.name).relative_to(MOUNT_POINT))
        if member.islnk():
            member.linkname = str(PurePosixPath(member.linkname).relative_to(MOUNT_POINT))
        # Long names are repeated there, and would win.
        member.pax_headers = {
            k: value for k, value in member.pax_headers.items() if k not in ("path", "linkpath")
        }
        yield member, content


def _without_project_files(
    entries: Iterator[_Entry], files: ProjectFiles, contents: Contents
) -> Iterator[_Entry]:
    """Yields the data in a folder, and the record that makes its volume take the project's files too."""
    record = pb.FolderRecord()
    if files.single_file:
        yield _new_member(".", tarfile.DIRTYPE, 0o755), None
    for member, found in entries:
        path, content = PurePosixPath(member.name), found
        if not _NO_DATA.isdisjoint(path.parts) or not files.covered.isdisjoint({path, *path.parents}):
            continue
        if path in files.versions and not member.isdir():
            if member.size <= UNPACKED_BYTES_MAX:
                data = os.fsencode(member.linkname) if found is None else found.read()
                if blob_ids(data) & files.versions[path]:
                    continue
                content = None if found is None else io.BytesIO(data)
            contents.changed.append(member.name)
        if member.islnk() and member.linkname not in contents.digests:
            raise tarfile.TarError(f"{path} is a hard link to {member.linkname}: replace it by a copy")
        if path in files.versions:
            record.imported.append(path_key("".join(f"/{part}" for part in path.parts)))
        yield member, content
    data = record.SerializeToString()
    yield _new_member(RECORD, tarfile.REGTYPE, 0o600, len(data)), io.BytesIO(data)


def _new_member(name: str, kind: bytes, mode: int, size_bytes: int = 0) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    member.type = kind
    member.mode = mode
    member.size = size_bytes
    return member


def _members(stream: IO[bytes]) -> Iterator[_Entry]:
    """Yields each entry, with its content if it is a file. Raises TarError."""
    with tarfile.open(fileobj=stream, mode="r|", bufsize=64 << 10, encoding="utf-8") as archive:
        while (member := archive.next()) is not None:
            yield member, archive.extractfile(member) if member.isreg() else None
            # It would keep all entries in memory.
            archive.members.clear()  # type: ignore[attr-defined]
        # tarfile takes any end between two entries for the archive's end.
        if archive.fileobj.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):
            raise tarfile.ReadError("the archive is cut off")


def _full_chunks(pending: bytearray) -> Iterator[bytes]:
    while len(pending) >= TRANSFER_CHUNK_BYTES:
        yield bytes(pending[:TRANSFER_CHUNK_BYTES])
        del pending[:TRANSFER_CHUNK_BYTES]


class _ChunkReader(io.RawIOBase):
    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: memoryview) -> int:  # type: ignore[override]
        self._rest = self._rest or memoryview(next(self._chunks, b""))
        size = min(len(buffer), len(self._rest))
        buffer[:size] = self._rest[:size]
        self._rest = self._rest[size:]
        return size
