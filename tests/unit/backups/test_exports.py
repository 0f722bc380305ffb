"""`backup export` gives a dump with its warning, or files as an archive that tar can read."""

import io
import json
import tarfile

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.backups.exports import PATH_LENGTH_MAX, export_backup
from tests.builders import a_cluster, make_store
from tests.unit.backups.builders import DUMP, FILES
from tests.unit.backups.dumps import ARCHIVE, pg_dump

OWNED = {"uid": 33, "gid": 34, "mtime": "1970-01-01T01:00:00+00:00"}
GO_STICKY, GO_SETGID, GO_SETUID, GO_DIRECTORY = 1 << 20, 1 << 22, 1 << 23, 1 << 31
NODES = [
    {"struct_type": "snapshot"},
    {
        "path": "/volumes/uploads",
        "type": "dir",
        "size": 9,
        "mode": GO_DIRECTORY | GO_SETGID | GO_STICKY | 0o750,
        **OWNED,
    },
    {"path": "/volumes/uploads/a/b.txt", "type": "file", "size": 5, "mode": GO_SETUID | 0o641, **OWNED},
    {"path": "/volumes/uploads/link", "type": "symlink", **OWNED},
]


class Repository:
    """restic, whose output comes in small pieces. `dumps` are by the snapshot and the path."""

    def __init__(self, dumps, snapshots=(DUMP, FILES)):
        self._dumps, self._snapshots = dumps, snapshots

    async def snapshots(self, *_):
        return list(self._snapshots)

    async def stream(self, arguments, **_):
        listing = "".join(json.dumps(node) + "\n" for node in NODES).encode()
        data = listing if arguments[0] == "ls" else self._dumps[tuple(arguments[2:])]
        for start in range(0, len(data), 3):
            yield data[start : start + 3]


async def export(repository, service, **fields):
    """Returns the data and the warning."""
    request = pb.ExportDumpRequest(service=service, **fields)
    answers = [each async for each in export_backup(make_store(a_cluster()).view, repository, request)]
    assert [each.is_done for each in answers] == [False] * (len(answers) - 1) + [True]
    return b"".join(each.data for each in answers), answers[0].warning


async def test_the_warning_of_an_exported_dump_is_embedded_only_in_plain_sql(monkeypatch):
    monkeypatch.setattr("swarmlet.backups.restore.dump_sources.HEAD_BYTES", 60)

    text, warning = await export(Repository({("1", "/db.dump"): pg_dump()}), "db")

    comments = text.removesuffix(pg_dump()).splitlines()
    assert comments[0].startswith(b"-- WARNING: this is the dump of db of 1970-01-01T00:00:10Z")
    assert all(line.startswith(b"-- ") for line in filter(None, comments))
    assert await export(Repository({("1", "/db.dump"): ARCHIVE}), "db") == (ARCHIVE, warning)
    assert "Do not pipe it into a server that is in use" in warning


async def test_export_picks_a_services_dump_by_time_and_prefers_it_to_a_same_named_volume():
    later = pb.BackupSnapshot(id="3", kind="dump", service="db", time={"seconds": 30})
    namesake = pb.BackupSnapshot(id="4", kind="volume", service="other", volume="db", time={"seconds": 40})
    dumps = {("1", "/db.dump"): b"\0old", ("3", "/db.dump"): b"\0new"}
    repository = Repository(dumps, [DUMP, later, namesake])

    assert (await export(repository, "db"))[0] == b"\0new"
    assert (await export(repository, "db", at={"seconds": 29}))[0] == b"\0old"
    with pytest.raises(SwarmletError, match="no dump that old; its oldest is of 1970-01-01 00:00:10"):
        await export(repository, "db", at={"seconds": 9})


async def test_one_file_becomes_an_archive_with_its_owner_mode_and_time():
    repository = Repository({("2:/volumes/uploads", "/a/b.txt"): b"hello"})

    data, warning = await export(repository, "uploads", path="../a//b.txt")

    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        (entry,) = archive.getmembers()
        assert archive.extractfile(entry).read() == b"hello"
    assert (entry.name, entry.mode, entry.uid, entry.gid, entry.mtime) == ("a/b.txt", 0o4641, 33, 34, 3600)
    assert (len(data), warning) == (4 * tarfile.BLOCKSIZE, "")


async def test_a_volumes_archive_begins_with_its_root_directory():
    content = tarfile.TarInfo("inside").tobuf() + bytes(2 * tarfile.BLOCKSIZE)

    data, _ = await export(Repository({("2:/volumes/uploads", "/"): content}), "web")

    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        top, inside = archive.getmembers()
    assert (top.name, top.isdir(), top.mode, top.size, inside.name) == (".", True, 0o3750, 0, "inside")


@pytest.mark.parametrize(
    ("service", "path", "reason"),
    [
        ("db", "a", "is a dump, which has no paths"),
        ("uploads", "a\0", "a path must be text"),
        pytest.param("uploads", "a" * (PATH_LENGTH_MAX + 1), "a path must be text", id="long"),
        ("uploads", "missing", "has no missing"),
        ("uploads", "link", "neither a file nor a folder"),
        ("uploads", "a/b.txt", "gave 4 bytes of a/b.txt, which has 5"),
    ],
)
async def test_an_invalid_missing_or_truncated_path_fails_the_export(service, path, reason):
    with pytest.raises(SwarmletError, match=reason):
        await export(Repository({("2:/volumes/uploads", "/a/b.txt"): b"hell"}), service, path=path)
