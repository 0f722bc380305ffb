"""A dump that is empty, cut or of another database is refused, also if its client ends with status 0."""

import asyncio
import codecs
import gzip
from datetime import UTC, datetime
from unittest.mock import AsyncMock

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.backups.databases.databases import DATABASES
from swarmlet.backups.restore.dump_loader import DumpLoader, _loading_task
from swarmlet.backups.restore.dump_sources import UploadedDump
from tests.builders import a_cluster, a_node, a_service, a_task, make_store
from tests.unit.backups.dumps import ARCHIVE, ROWS, pg_dump

INSERTS = "CREATE TABLE `t` (`s` text);\nINSERT INTO `t` VALUES\n('Grüße'),\n('last');\n"


def pg_dumpall(body=ROWS):
    return pg_dump(f"CREATE ROLE app;\n{pg_dump(body).decode() if body else ''}", "database cluster")


def mysqldump(header="-- MariaDB dump 10.19  Distrib 10.11.19-MariaDB\n"):
    return (
        f"{header}/*!40101 SET @OLD_SQL_MODE=@@SQL_MODE, SQL_MODE='NO_AUTO_VALUE_ON_ZERO' */;\n"
        f"{INSERTS}/*!40101 SET SQL_MODE=@OLD_SQL_MODE */;\n"
    ).encode()


SQLITE = f"PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\n{INSERTS}COMMIT;\n".encode()
DUMPS = {
    "pg_dump": pg_dump(),
    "pg_dumpall": pg_dumpall(),
    "accounts, then a database": pg_dumpall("") + pg_dump(),
    "two databases": pg_dump("") + pg_dump(),
    "with statements after it": pg_dump() + b"GRANT ALL ON t TO app;\n" * 100,
    "mariadb-dump": mysqldump(),
    "without comments": mysqldump(""),
    "sqlite3": SQLITE,
}
each_dump = pytest.mark.parametrize("dump", DUMPS.values(), ids=DUMPS)


class Node:
    """Runs the service's program, and commands in it that read all their input."""

    def __init__(self, status=0, missing=b""):
        self.status = status
        self.missing = missing
        self.loaded = None
        self.scratch = AsyncMock()

    async def run_task(self, make_task, *_):
        self.task = make_task(self.view, "task")
        self.task.status.container_status.container_id = "container"
        yield pb.ExecOutput()
        await asyncio.Future()

    async def call(self, _, call, messages):
        command = " ".join(call.exec.spec.command)
        data = b""
        while messages is not None and not (message := await anext(messages)).stdin_closed:
            data += message.stdin
        is_load = command.endswith(" load")
        if is_load:
            self.loaded = data
        if "for each" in command:
            yield pb.AgentAnswer(exec={"stdout": self.missing})
        yield pb.AgentAnswer(exec={"exit_code": self.status if is_load else 0})


async def load(dump, *, declared="", by_command=True, is_copy=True, node=None, mounts=(), is_serving=False):
    """Returns what the client has got, and the warnings."""

    async def requests():
        for start in range(len(dump)):
            yield pb.LoadVolumeRequest(data=dump[start : start + 1])
        yield pb.LoadVolumeRequest(is_complete=True)

    node = node or Node()
    service = a_service("db", backup=pb.BackupPolicy(database=declared))
    service.spec.task_template.container_spec.mounts.extend(mounts)
    host = a_node("one", id="one", description={"volumes": {"names": ["data", "static", "log"]}})
    serving = [a_task(service, node_id="one", id="serving")] if is_serving else []
    store = make_store(a_cluster(), host, service, *serving)
    node.view = store.view
    policy = pb.BackupPolicy(restore_command="load") if by_command else service.spec.backup
    loader = DumpLoader(
        store,
        node,
        node,
        node.scratch,
        lambda: datetime.now(UTC),
        service=service,
        policy=policy,
        dump=UploadedDump(requests()),
        node_id="one",
        filled={"data": "new"},
        target="data",
        is_copy=is_copy,
    )
    result = await loader.load()
    return node.loaded, result.warnings


@pytest.fixture(params=[1 << 20, 200], ids=["at once", "in chunks"])
def in_chunks(request, monkeypatch):
    """What follows the head arrives byte by byte."""
    monkeypatch.setattr("swarmlet.backups.restore.dump_sources.HEAD_BYTES", request.param)


@each_dump
@pytest.mark.usefixtures("in_chunks")
async def test_a_complete_dump_reaches_the_database_client_exactly_as_it_was_written(dump):
    for saved in (dump, codecs.BOM_UTF8 + dump, dump.replace(b"\n", b"\r\n")):
        assert (await load(saved))[0] == dump


@pytest.mark.parametrize("dump", [ARCHIVE, gzip.compress(pg_dump()), b"\xef\xbb\xbfname,age\r\nann,7\r\n"])
async def test_a_dump_in_any_other_format_is_passed_on_unchanged(dump):
    assert (await load(dump))[0] == dump


@pytest.mark.parametrize("by_command", [True, False])
@pytest.mark.parametrize(
    "dump",
    [
        b"",
        b"\r\n",
        codecs.BOM_UTF8,
        "\r\n".encode("utf-16"),
        bytes(4096),
        b"USE mysql;\n",
        b"-- WARNING: this is\n--\n",
    ],
)
async def test_an_empty_dump_is_refused(dump, by_command):
    with pytest.raises(FailedPrecondition, match="the dump is empty"):
        await load(dump, declared="postgres", by_command=by_command)


@each_dump
@pytest.mark.usefixtures("in_chunks")
async def test_the_client_never_sees_the_end_of_a_truncated_dump(dump):
    node = Node()

    with pytest.raises(FailedPrecondition, match="the dump is truncated"):
        await load(dump[: dump.rindex(b"\n", 0, dump.rindex(b"last")) + 1], node=node)

    assert node.loaded is None


@pytest.mark.parametrize("dump", [pg_dump(""), pg_dumpall("")])
async def test_only_a_services_own_backup_may_have_no_tables(dump):
    with pytest.raises(FailedPrecondition, match="has no tables"):
        await load(dump)

    assert (await load(dump, is_copy=False))[1] == ["the dump has no tables"]


@pytest.mark.parametrize("by_command", [True, False])
@pytest.mark.parametrize(
    ("dump", "declared", "error"),
    [
        (pg_dumpall(), "mariadb", "a dump of PostgreSQL, which cannot be loaded into MariaDB"),
        (ARCHIVE, "mysql", "a dump of PostgreSQL, which cannot be loaded into MySQL"),
        (mysqldump(), "postgres", "a dump of MariaDB, which cannot be loaded into PostgreSQL"),
        (mysqldump("-- MySQL dump 10.13\n"), "postgres", "a dump of MySQL, which"),
        (SQLITE, "postgres", "a dump of SQLite, which"),
        (pg_dumpall().decode().encode("utf-16"), "postgres", r"UTF-16\. PowerShell.*iconv -f UTF-16LE -t"),
        (pg_dump().decode().encode("utf-16-be"), "postgres", "iconv -f UTF-16BE -t"),
        (ARCHIVE.decode().encode("utf-16"), "postgres", r'UTF-16\. PowerShell.*--output"$'),
    ],
)
async def test_a_dump_of_another_database_or_in_utf16_is_refused(dump, declared, error, by_command):
    with pytest.raises(FailedPrecondition, match=error):
        await load(dump, declared=declared, by_command=by_command)


async def test_a_command_may_load_a_dump_of_mysql_into_mariadb():
    dump = mysqldump("-- MySQL dump 10.13\n")

    assert (await load(dump, declared="mariadb"))[0] == dump


async def test_loading_into_an_image_of_another_database_fails_and_names_both():
    with pytest.raises(FailedPrecondition, match=r"dump of PostgreSQL: .* but the programs of MariaDB"):
        await load(pg_dumpall(), declared="postgres", by_command=False, node=Node(missing=b"psql\nmysql\n"))


@pytest.mark.parametrize(
    ("dump", "error"),
    [
        (ARCHIVE, "--command 'pg_restore "),
        (b"toc.dat".ljust(512, b"\0") + ARCHIVE, "--command 'pg_restore "),
        (pg_dump(), "--command 'psql "),
        (b"\x28\xb5\x2f\xfd\0", "unpack it first"),
    ],
)
async def test_a_dump_that_needs_a_command_is_refused_with_that_command(dump, error):
    with pytest.raises(FailedPrecondition, match=error):
        await load(dump, declared="postgres", by_command=False)


async def test_a_failed_load_of_a_postgres_archive_suggests_pg_restore():
    with pytest.raises(
        FailedPrecondition, match=r"(?s)status 1.*custom or tar format.*--command 'pg_restore "
    ):
        await load(ARCHIVE, node=Node(status=1))


def a_volume(name, **fields):
    return pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source=name, target=f"/{name}", **fields)


async def test_the_dump_loading_task_cannot_write_to_any_data_in_use():
    node, path = Node(), pb.Mount(type=pb.MOUNT_TYPE_BIND, source="/srv", target="/srv")
    device = a_volume("data", volume_options={"driver_config": {"name": "local"}})
    others = [a_volume("static", read_only=True), a_volume("missing", read_only=True), a_volume("log")]

    await load(pg_dump(), node=node, mounts=[device, path, *others])

    mounts = node.task.spec.container_spec.mounts
    assert [(mount.source, mount.read_only) for mount in mounts[:3]] == [
        ("new", False),
        ("/srv", True),
        ("static", True),
    ]
    assert not mounts[0].volume_options.HasField("driver_config")
    assert mounts[3:] == [
        pb.Mount(type=pb.MOUNT_TYPE_TMPFS, target=target) for target in ("/missing", "/log")
    ]
    assert (node.task.node_id, node.task.spec.log_driver.name) == ("one", "none")
    assert [network.target for network in node.task.spec.networks] == ["none"]


# ---- a `database`, whose scripts load the dump

SETTINGS = b"-- setting shared_preload_libraries\n"
TABLE = f"-- Data for Name: t\n{ROWS}"


def account(name, password):
    return f"account {name.encode().hex()} 1 {password}\n".encode()


class Postgres(Node):
    """Answers the scripts of its `database`. `answers` are by script; `ends_at` is the start that fails."""

    def __init__(self, *, ends_at=0, **answers):
        super().__init__()
        self.answers = {"directory": {"stdout": b"/data/pg\n"}, "query": {"stdout": b"2\n"}, **answers}
        self.ends_at = ends_at
        self.steps = []

    async def run_task(self, make_task, *_):
        self.steps.append("start")
        if self.steps.count("start") == self.ends_at:
            yield pb.ExecOutput(stderr=b"no such library")
            return
        async for output in super().run_task(make_task):
            yield output

    async def call(self, _, call, messages):
        if self.steps.count("start") == self.ends_at:
            await asyncio.Future()
        scripts = DATABASES["postgres"]._asdict()
        names = ("query", "accounts", "directory", "prepare", "load", "configure", "authorize")
        name = next((name for name in names if call.exec.spec.command[-1].endswith(scripts[name])), "")
        data = b""
        while messages is not None and not (message := await anext(messages)).stdin_closed:
            data += message.stdin
        if name in ("prepare", "load", "configure", "authorize"):
            self.steps.append(name)
        if name == "load":
            self.loaded = data
        answer = self.answers.get("running_accounts" if call.exec.task_id == "serving" else name, {})
        yield pb.AgentAnswer(exec={key: value for key, value in answer.items() if key != "exit_code"})
        yield pb.AgentAnswer(exec={"exit_code": answer.get("exit_code", 0) if messages else 0})


async def load_database(node, dump=None, **options):
    dump = dump or pg_dumpall(TABLE)
    return await load(
        dump, declared="postgres", by_command=False, node=node, mounts=[a_volume("data")], **options
    )


async def test_a_database_keeps_the_passwords_of_its_running_server():
    node = Postgres(
        running_accounts={"stdout": account("app", "aa") + account("later", "bb")},
        accounts={"stdout": account("app", "cc")},
        load={"stdout": account("app", "dd") + b"warning an extension is missing\n"},
    )

    loaded, warnings = await load_database(node, is_copy=False, is_serving=True)

    assert loaded == f"{b'app'.hex()} aa\n{b'later'.hex()} bb\n\n".encode() + pg_dumpall(TABLE)
    assert warnings == [
        "the restored database lacks the account later, as the dump does",
        "the present password stays, and differs from the backup's, for the account app",
        "an extension is missing",
    ]


@pytest.mark.parametrize(
    ("configured", "ends_at", "starts", "warning"),
    [
        (b"warning odd\n", 0, 0, "odd"),
        (b"warning odd\nrestart\n", 0, 1, "odd"),
        (
            b"warning odd\nrestart\n",
            2,
            2,
            "does not start with them: db ended before its dump was loaded:\nno such library",
        ),
    ],
)
async def test_a_server_gets_the_dumps_settings_first_unless_it_does_not_start_with_them(
    configured, ends_at, starts, warning
):
    node = Postgres(
        ends_at=ends_at, configure={"stdout": configured}, authorize={"stdout": b"warning logins\n"}
    )

    _, (first, second) = await load_database(node, SETTINGS + pg_dumpall(TABLE))

    assert node.steps == ["start", "configure", *["start"] * starts, "prepare", "load", "authorize"]
    assert first.endswith(warning) and second == "logins"
    assert (node.scratch.until_unused.await_count, node.scratch.remove.await_count) == (
        starts > 0,
        starts > 1,
    )


@pytest.mark.parametrize(
    ("node", "error"),
    [
        ({"ends_at": 1}, "db ended before its dump was loaded"),
        (
            {"directory": {"stdout": b"/var/lib/pg"}},
            "keeps its data in /var/lib/pg, which is not in the volume data",
        ),
        (
            {"prepare": {"stderr": b"denied", "exit_code": 1}},
            "a query of the new database of db failed:\ndenied",
        ),
        ({"query": {"stdout": b"1\n"}}, "table t of db has 1 rows after the loading, and 2 in the dump"),
        (
            {"load": {"exit_code": 3}},
            'status 3\nTo go on, correct the file, and .*--file FILE data". For the dump of',
        ),
        ({"load": {"exit_code": 213}}, "ended before it had read the whole dump"),
        ({"load": {"stderr": b"ERROR:  no such type\n"}}, "went on after an error.*\nERROR:  no such type"),
    ],
)
async def test_a_database_that_may_lack_a_part_of_the_dump_is_refused(node, error):
    with pytest.raises(FailedPrecondition, match=error):
        await load_database(Postgres(**node))


async def test_extra_rows_are_accepted_and_stderr_or_a_rowless_dump_only_warns():
    node = Postgres(query={"stdout": b"3\n"}, load={"stderr": b"NOTICE: skipping\n"})

    _, warnings = await load_database(node, pg_dumpall(TABLE.replace("Grüße\nlast\n", "")))

    assert warnings == [
        "the restore command of db succeeded, but wrote to standard error:\nNOTICE: skipping",
        "the dump has no rows",
    ]


async def test_a_dump_concatenated_from_several_is_refused_without_a_restore_command():
    with pytest.raises(FailedPrecondition, match='or was not made as "database: postgres" makes it'):
        await load_database(Postgres(), pg_dumpall("") + pg_dump(TABLE + "-- more\n" * 1000))


def test_the_task_that_loads_a_dump_leaves_the_gpu_to_the_replica():
    db = a_service()
    db.spec.task_template.resources.reservations.generic_resources.add(discrete={"kind": "gpu", "value": 1})

    task = _loading_task(make_store().view, db, "task", "node", {}, datetime.now(UTC))

    assert not task.spec.resources.reservations.generic_resources
