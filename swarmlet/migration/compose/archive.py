"""Turns the engine's archive of old data into one for `volume import`, and digests both."""

import hashlib
import io
import os
import stat
import tarfile
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import IO

from swarmlet.api import pb
from swarmlet.api.wire import TRANSFER_CHUNK_BYTES
from swarmlet.compose.up.checkout.archive import Member, read_archive
from swarmlet.compose.up.checkout.git import GitFailed, blob_ids, committed_blobs, dropped_files
from swarmlet.compose.up.translation import Translation
from swarmlet.migration.compose.old_server import MOUNT_POINT
from swarmlet.migration.compose.tracking import Index
from swarmlet.rules.data.project_files import (
    BYTECODE,
    FILE_LABEL,
    INNER_LABEL,
    RECORD,
    TRACKED,
    UNPACKED_BYTES_MAX,
    fingerprint,
    link_digest,
    path_key,
)

_END = bytes(2 * tarfile.BLOCKSIZE)
_NO_DATA = frozenset({BYTECODE, RECORD})

type _Entry = tuple[tarfile.TarInfo, IO[bytes] | None]
type ReadPart = Callable[[str], AbstractContextManager[IO[bytes]]]
"""Opens the engine's archive of one path in the source."""


@dataclass(frozen=True)
class ProjectFiles:
    """The entries of a folder that belong to the project, and are not data. Paths are relative to it."""

    members: Mapping[PurePosixPath, Member]
    """What `up` sends."""
    versions: Mapping[PurePosixPath, Set[str]]
    """Git's ids of the present and all committed contents: of the members, and of what git has dropped."""
    old_index: Index | None
    """What git tracks on the old server; None if that is not known."""
    unknown: Set[PurePosixPath]
    """What git tracks there, and this checkout lacks."""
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
    dropped: list[str] = field(default_factory=list)
    """The files that are left out, since git has dropped them."""
    unknown: list[str] = field(default_factory=list)
    """The files that are brought, although git tracks them on the old server and this checkout lacks them."""
    deleted: list[str] = field(default_factory=list)
    """The project's files that were deleted on the old server, and stay so."""
    added: list[str] = field(default_factory=list)
    """The project's files that may have been deleted there, and that tasks get all the same."""

    def add(self, member: tarfile.TarInfo, content: IO[bytes] | None) -> Iterator[bytes]:
        """Records the entry's digest and size, and yields its content in chunks while it hashes them."""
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
        """Returns the first path whose entry differs or is missing on one side; empty if there is none."""
        paths = self.digests.keys() | other.digests.keys()
        return min((path for path in paths if self.digests.get(path) != other.digests.get(path)), default="")


def repack(
    stream: IO[bytes],
    files: ProjectFiles | None,
    contents: Contents,
    covered: Set[PurePosixPath] = frozenset(),
    read_part: ReadPart | None = None,
) -> Iterator[bytes]:
    """Yields the archive for a volume, and fills `contents`. Raises TarError and OSError.

    What is at the `covered` paths is left out.
    """
    pending = bytearray()
    entries = _entries(stream, files.single_file if files else "")
    if covered:
        entries = (
            entry for entry in entries if covered.isdisjoint(_with_parents(PurePosixPath(entry[0].name)))
        )
    if files:
        entries = _without_project_files(entries, files, contents)
    for member, content in _with_link_targets(entries, contents, read_part):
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
    translation: Translation,
    volume: str,
    uses: Sequence[tuple[pb.ServiceSpec, pb.Mount]],
    old_index: Index | None,
) -> ProjectFiles:
    """Reads what `up` sends for the folder or file. `uses` are the mounts of its volume."""
    spec, mount = uses[0]
    source = translation.sources[volume].path
    single_file = mount.volume_options.labels.get(FILE_LABEL, "")
    folder = source.parent if single_file else source
    configs = {config.name: config.data for config in translation.stack.configs}
    parts = [
        config for config in spec.task_template.container_spec.configs if config.file.name == mount.target
    ]
    parts.sort(key=lambda part: part.file.archive_part)
    data = b"".join(configs[part.config_name] for part in parts)
    archive = read_archive(data, source) if parts[0].file.archive_part else None
    members = archive.members if archive else {source: Member(tarfile.REGTYPE, 0, data)}
    try:
        history = committed_blobs(folder)
        dropped = set() if single_file else dropped_files(folder, history)
    except GitFailed:
        history = {}
        dropped = set()
    sent = {PurePosixPath(path.relative_to(folder)): member for path, member in members.items()}
    versions = {
        path: blob_ids(member.data) | history.get(folder / path, set()) for path, member in sent.items()
    }
    for path in (PurePosixPath(file.relative_to(folder)) for file in dropped):
        # `git pull` leaves a file that the server's git does not track.
        if old_index is None or path in old_index:
            versions.setdefault(path, history[folder / path])
    unknown = {path for path in old_index or () if not os.path.lexists(folder / path)}
    return ProjectFiles(sent, versions, old_index, unknown, covered_paths(uses), single_file)


def covered_paths(uses: Sequence[tuple[pb.ServiceSpec, pb.Mount]]) -> set[PurePosixPath]:
    """Returns the paths in a volume at which all services have other mounts."""
    return set.intersection(*(_covered(*use) for use in uses))


def subfolders(uses: Sequence[tuple[pb.ServiceSpec, pb.Mount]]) -> set[PurePosixPath]:
    """Returns the paths in a data folder that are imported into volumes of their own."""
    inner = {
        PurePosixPath(other.target).relative_to(mount.target)
        for spec, mount in uses
        for other in spec.task_template.container_spec.mounts
        if INNER_LABEL in other.volume_options.labels and other.target.startswith(f"{mount.target}/")
    }
    return inner & covered_paths(uses)


def _covered(spec: pb.ServiceSpec, mount: pb.Mount) -> set[PurePosixPath]:
    """Returns the paths inside the mount, relative to it, that the service's other mounts or configs hide."""
    container, outer = spec.task_template.container_spec, PurePosixPath(mount.target)
    targets = (
        *(other.target for other in container.mounts),
        *(config.file.name for config in container.configs),
    )
    return {target.relative_to(outer) for target in map(PurePosixPath, targets) if outer in target.parents}


def _entries(stream: IO[bytes], root: str) -> Iterator[_Entry]:
    """Yields the engine's entries under their names in the volume, where the source is at `root`."""
    for member, content in _members(stream):
        member.name = str(root / PurePosixPath(member.name).relative_to(MOUNT_POINT))
        if member.islnk():
            member.linkname = str(PurePosixPath(member.linkname).relative_to(MOUNT_POINT))
        # PAX headers repeat long names, and would override the new ones.
        member.pax_headers = {
            key: value for key, value in member.pax_headers.items() if key not in ("path", "linkpath")
        }
        yield member, content


def _without_project_files(
    entries: Iterator[_Entry], files: ProjectFiles, contents: Contents
) -> Iterator[_Entry]:
    """Yields a folder's data without unchanged project files, and notes the differences in `contents`.

    The last entry is the record that lets the volume receive the project's files too.
    """
    record = pb.FolderRecord()
    if files.single_file:
        yield _new_member(".", tarfile.DIRTYPE, 0o755), None
    missing = {path for path in files.members if not _is_left_out(path, files)}
    previous_folders = {parent for path in files.versions for parent in path.parents} - files.members.keys()
    deferred: dict[PurePosixPath, tarfile.TarInfo] = {}
    for member, member_file in entries:
        path, content = PurePosixPath(member.name), member_file
        missing.discard(path)
        if _is_left_out(path, files) or _is_checkout_metadata(member, files):
            continue
        if member.isdir() and path in previous_folders:
            # Git removes a folder with its last file, so this one waits for a file that is brought.
            deferred[path] = member
            continue
        if path in files.versions and not member.isdir():
            if member.size <= UNPACKED_BYTES_MAX:
                data = os.fsencode(member.linkname) if member_file is None else member_file.read()
                if blob_ids(data) & files.versions[path]:
                    contents.dropped += [] if path in files.members else [member.name]
                    continue
                content = None if member_file is None else io.BytesIO(data)
            contents.changed += [member.name] if path in files.members else []
        if path in files.members and not _is_changed_by_commit(path, files):
            record.imported.append(path_key(_record_path(path)))
        elif path in files.unknown:
            contents.unknown.append(member.name)
        yield from _pop_deferred_folders(deferred, path)
        yield member, content
    emptied = {parent for name in contents.dropped for parent in PurePosixPath(name).parents}
    for path in sorted(deferred.keys() - emptied):
        yield from _pop_deferred_folders(deferred, path)
    record.laid.extend(_deleted_versions(missing, files, contents))
    data = record.SerializeToString()
    yield _new_member(RECORD, tarfile.REGTYPE, 0o600, len(data)), io.BytesIO(data)


def _is_changed_by_commit(path: PurePosixPath, files: ProjectFiles) -> bool:
    """Whether `git pull` on the old server would change the file. Then each `up` names the conflict."""
    old = (files.old_index or {}).get(path)
    return old is not None and old not in blob_ids(files.members[path].data)


def _is_left_out(path: PurePosixPath, files: ProjectFiles) -> bool:
    """Whether the path is excluded: bytecode, the record, or hidden by another mount."""
    return not (_NO_DATA.isdisjoint(path.parts) and files.covered.isdisjoint(_with_parents(path)))


def _is_checkout_metadata(member: tarfile.TarInfo, files: ProjectFiles) -> bool:
    """Whether the entry is in the folder's own `.git`, or is the file that links a submodule to the checkout.

    A repository further down is data, such as a wiki's history or a plugin that the application has cloned.
    """
    path = PurePosixPath(member.name)
    is_submodule_link = path.name == ".git" and member.isreg() and path.parent in files.members
    return path.parts[:1] == (".git",) or is_submodule_link


def _pop_deferred_folders(
    deferred: dict[PurePosixPath, tarfile.TarInfo], path: PurePosixPath
) -> Iterator[_Entry]:
    """Removes from `deferred` and yields the folders that lead to the path, the outermost first."""
    for folder in reversed(_with_parents(path)):
        if folder in deferred:
            yield deferred.pop(folder), None


def _deleted_versions(missing: Set[PurePosixPath], files: ProjectFiles, contents: Contents) -> list[str]:
    """Returns the versions of the project's entries that were deleted on the old server.

    Recorded as laid, they count as removed by a task: a file comes back once the project changes it, as it
    does with `git pull`.
    """
    deleted: set[PurePosixPath] = set()
    for path in sorted(path for path in missing if not files.members[path].is_folder):
        member = files.members[path]
        old = (files.old_index or {}).get(path)
        if old in blob_ids(member.data):
            contents.deleted.append(str(path))
            deleted |= missing & {*_with_parents(path)}
        elif old or files.old_index is None or member.git != TRACKED:
            contents.added.append(str(path))
    return [_version(path, files.members[path]) for path in sorted(deleted)]


def _version(path: PurePosixPath, member: Member) -> str:
    """Returns the entry's version as the node records it once it has unpacked the member."""
    if member.is_folder:
        return f"{fingerprint(_record_path(path))}{stat.S_IFDIR | member.mode | 0o700:o}"
    is_link = member.type == tarfile.SYMTYPE
    digest = link_digest(member.data) if is_link else hashlib.sha256(member.data).hexdigest()
    mode = (stat.S_IFLNK if is_link else stat.S_IFREG) | member.mode
    return f"{fingerprint(_record_path(path), digest)}{mode:o}"


def _record_path(path: PurePosixPath) -> str:
    """Formats a relative path as a FolderRecord has it: "/a/b", or empty for the root."""
    return "".join(f"/{part}" for part in path.parts)


def _with_parents(path: PurePosixPath) -> list[PurePosixPath]:
    return [path, *path.parents]


def _with_link_targets(
    entries: Iterator[_Entry], contents: Contents, read_part: ReadPart | None
) -> Iterator[_Entry]:
    """Replaces a hard link by the file itself, if the file's first name was left out."""
    for member, content in entries:
        if not member.islnk() or member.linkname in contents.digests:
            yield member, content
            continue
        if read_part is None:
            raise tarfile.TarError(f"{member.name} is a hard link to {member.linkname}, which is left out")
        with read_part(member.name) as stream:
            for file, data in _members(stream):
                file.name = member.name
                file.pax_headers = member.pax_headers
                yield file, data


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
    """Removes and yields full-size chunks from the buffer, and leaves the remainder."""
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
