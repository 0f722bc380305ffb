"""`backup export`: a dump with a warning in its first lines, or a volume's files as a tar archive."""

import json
import posixpath
import stat
import tarfile
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from datetime import datetime
from typing import Any

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound
from swarmlet.backups.databases.dump_formats import is_plain_sql
from swarmlet.backups.repository import Restic
from swarmlet.backups.restic.layout import DUMP, format_time, volume_path
from swarmlet.backups.restore.dump_sources import SavedDump, read_head
from swarmlet.backups.snapshots import choose_source, current_dump, other_origin, saved_as_files, snapshots_of
from swarmlet.control.resources.clusters import require_cluster
from swarmlet.store.tables import Tables

PATH_LENGTH_MAX = 4096
# restic reports modes as Go's FileMode.
_SPECIAL_MODES = {1 << 23: stat.S_ISUID, 1 << 22: stat.S_ISGID, 1 << 20: stat.S_ISVTX}


async def export_backup(
    view: Tables, restic: Restic, request: pb.ExportDumpRequest
) -> AsyncGenerator[pb.VolumeAnswer]:
    """Streams the newest backup up to `request.at`, as a dump or a tar archive.

    Raises NotFound, InvalidArgument and FailedPrecondition.
    """
    if len(request.path) > PATH_LENGTH_MAX or "\0" in request.path:
        raise InvalidArgument(f"a path must be text of at most {PATH_LENGTH_MAX} characters")
    snapshot = _choose_snapshot(view, await restic.snapshots("--host", require_cluster(view).id), request)
    if snapshot.kind == DUMP:
        yield pb.VolumeAnswer(warning=" ".join(_dump_warning(snapshot)))
    for warning in other_origin(snapshot, request.origin):
        yield pb.VolumeAnswer(warning=warning)
    chunks = (
        _stream_dump(restic, snapshot)
        if snapshot.kind == DUMP
        else _stream_archive(restic, snapshot, request.path)
    )
    async with aclosing(chunks):
        async for chunk in chunks:
            yield pb.VolumeAnswer(data=chunk)
    yield pb.VolumeAnswer(is_done=True)


def _choose_snapshot(
    view: Tables, snapshots: Sequence[pb.BackupSnapshot], request: pb.ExportDumpRequest
) -> pb.BackupSnapshot:
    source = pb.RestoreVolumeRequest(name=request.service, replica=request.replica, origin=request.origin)
    if request.HasField("at"):
        source.at.CopyFrom(request.at)
    if request.path and request.service in saved_as_files(view.services):
        snapshots = [snapshot for snapshot in snapshots if snapshot.kind != DUMP] or snapshots
    # A service's dump comes before the files of a volume with the same name.
    dump = None if request.path else current_dump(snapshots_of(view, snapshots, request.service), source)
    snapshot = dump or choose_source(view, snapshots, source)
    if snapshot.kind == DUMP and request.path:
        raise InvalidArgument(
            f"the backup of {request.service} is a dump, which has no paths: leave the path out"
        )
    return snapshot


def _dump_warning(snapshot: pb.BackupSnapshot) -> list[str]:
    """Returns the lines that warn against loading the dump into a server that is in use."""
    at = format_time(snapshot)
    return [
        f"this is the dump of {snapshot.service} of {at}. Do not pipe it into a server that is in use.",
        "A dump may name its databases, whichever one you connect to. Loading it can drop and replace them,",
        "with all newer rows, and give the server's accounts the passwords in the backup.",
        "To load it into a new volume, or into another service, run",
        f'"swarmlet volume restore --at {at} --into NAME {snapshot.service}".',
        'To load this file into another service, run "swarmlet volume restore --file FILE SERVICE".',
    ]


async def _stream_dump(restic: Restic, snapshot: pb.BackupSnapshot) -> AsyncGenerator[bytes]:
    """Yields the snapshot's dump. Plain SQL is preceded by a warning in comments."""
    async with aclosing(SavedDump(restic, snapshot).chunks()) as chunks:
        head = await read_head(chunks)
        if is_plain_sql(head):
            yield ("-- WARNING: " + "\n-- ".join(_dump_warning(snapshot)) + "\n\n").encode()
        yield head
        async for chunk in chunks:
            yield chunk


async def _stream_archive(restic: Restic, snapshot: pb.BackupSnapshot, path: str) -> AsyncGenerator[bytes]:
    """Yields a tar archive with names relative to the volume.

    restic gives a file bare, and a folder as an archive of what is in it. So the first entry is made here.
    """
    root, name = volume_path(snapshot.volume), posixpath.normpath(f"/{path}").lstrip("/")
    node = await _find(restic, snapshot, posixpath.join(root, name).rstrip("/"))
    if node is None:
        raise NotFound(
            f"the backup of volume {snapshot.volume} of {format_time(snapshot)} has no {name}. "
            "A path begins at the top of the volume, and --at chooses an earlier backup"
        )
    if node["type"] not in ("file", "dir"):
        raise InvalidArgument(f"{name} is neither a file nor a folder: export the folder that has it")
    entry = _tar_entry(name or ".", node)
    yield entry.tobuf(tarfile.PAX_FORMAT)
    size_bytes = 0
    async with aclosing(restic.stream(["dump", "--no-lock", f"{snapshot.id}:{root}", f"/{name}"])) as chunks:
        async for chunk in chunks:
            size_bytes += len(chunk)
            yield chunk
    if entry.isfile():
        if size_bytes != entry.size:
            raise FailedPrecondition(f"restic gave {size_bytes} bytes of {name}, which has {entry.size}")
        yield bytes(-size_bytes % tarfile.BLOCKSIZE + 2 * tarfile.BLOCKSIZE)


async def _find(restic: Restic, snapshot: pb.BackupSnapshot, path: str) -> dict[str, Any] | None:
    """Returns restic's description of a path. It comes before a folder's entries, which are not read."""
    rest = b""
    async with aclosing(restic.stream(["ls", "--no-lock", "--json", snapshot.id, path])) as chunks:
        async for chunk in chunks:
            *lines, rest = (rest + chunk).split(b"\n")
            for node in map(json.loads, lines):
                if node.get("path") == path:
                    return dict(node)
    return None


def _tar_entry(name: str, node: dict[str, Any]) -> tarfile.TarInfo:
    entry, mode = tarfile.TarInfo(name), node.get("mode", 0)
    entry.type = tarfile.REGTYPE if node["type"] == "file" else tarfile.DIRTYPE
    entry.size = node.get("size", 0) if entry.isfile() else 0
    entry.mode = mode & 0o777 | sum(bit for go_bit, bit in _SPECIAL_MODES.items() if mode & go_bit)
    entry.uid, entry.gid = node["uid"], node["gid"]
    entry.mtime = int(datetime.fromisoformat(node["mtime"]).timestamp())
    return entry
