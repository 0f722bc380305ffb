"""The scripts of `database:`, in the order of a restore, with real servers that run without containers."""

import shutil
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarmlet.backups.databases.accounts import account_warnings, kept_passwords, load_input, parse_accounts
from swarmlet.backups.databases.databases import (
    DATABASES,
    asks_for_restart,
    for_target,
    in_shell,
    reported_warnings,
)
from swarmlet.backups.databases.dump_formats import DumpReader
from swarmlet.backups.databases.dump_text import DumpContents, leading_comments
from tests.engine.engine import EngineMissing
from tests.network import postgres
from tests.network.databases import INSTALLED

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(600)]

TIMESCALE_ROOT = INSTALLED / "debian/sid-timescale"
IN_ROOT = """
for each in dev proc tmp; do mount --rbind /$each "$0/$each"; done
exec chroot --userspec=postgres "$0" "$@"
"""


class Server:
    """A new server, as an image's entry script leaves it. `password` is that of the image's variables."""

    kind = ""

    def __init__(self, password):
        self.directory = Path(tempfile.mkdtemp(prefix="database-"))
        self.directory.chmod(0o777)
        self.data, self.password = self.directory / "data", password
        self.environment, self.prefix, self.process = {}, [], None

    def run(self, *command, stdin=b"", fails=False, **variables):
        environment = {**self.environment, **variables}
        done = subprocess.run(
            [*self.prefix, *command], input=stdin, env=environment, cwd="/", capture_output=True
        )
        assert bool(done.returncode) == fails, done.stderr.decode()
        return done.stderr if fails else done.stdout

    def script(self, name, stdin=b"", is_copy=False, **options):
        script = for_target(getattr(DATABASES[self.kind], name), is_copy=is_copy)
        return self.run(*in_shell(script), stdin=stdin, **options)

    def sql(self, statements):
        return self.script("query", statements.encode()).decode().strip()

    def start(self):
        log = self.directory / "log"
        with log.open("ab") as output:
            self.process = subprocess.Popen(
                [*self.prefix, *self.command], env=self.environment, cwd="/", stdout=output, stderr=output
            )
        probe = [*self.prefix, *in_shell(DATABASES[self.kind].query)]
        while subprocess.run(probe, input=b"", env=self.environment, capture_output=True).returncode:
            assert self.process.poll() is None, log.read_text()
            time.sleep(0.1)

    def stop(self):
        if self.process is not None:
            self.process.terminate()
            self.process.wait()

    def close(self):
        self.stop()
        shutil.rmtree(self.directory)

    def restore(self, dump, running=None, is_copy=False):
        """Loads the dump, checks its rows, and restarts. Returns the warnings."""
        database, comments, output = DATABASES[self.kind], leading_comments(dump), b""
        if database.configure and asks_for_restart(output := self.script("configure", comments)):
            self.stop()
            self.start()
        present = parse_accounts(running.script("accounts")) if running else {}
        kept = kept_passwords(present, parse_accounts(self.script("accounts")), is_copy=is_copy)
        self.script("prepare")
        output += self.script("load", load_input(kept) + dump, is_copy)
        contents = DumpContents(self.kind)
        contents.feed(dump)
        counts = self.script("query", contents.count_queries()).split()
        assert all(int(count) >= table.rows for table, count in zip(contents.tables, counts, strict=True))
        restored = parse_accounts(self.script("accounts"))
        output += self.script("authorize", comments, is_copy) if database.authorize else b""
        self.stop()
        self.start()
        warnings = account_warnings(
            dumped=parse_accounts(output),
            restored=restored,
            running=present,
            kept_accounts=kept,
            is_copy=is_copy,
        )
        return [*warnings, *reported_warnings(output)]


class Postgres(Server):
    kind, admin = "postgres", "boss"

    def set_up(self, name, options):
        self.prefix = ["setpriv", "--reuid=postgres"]
        if name == "timescale":
            programs = "/usr/lib/postgresql/18/bin"
            require(TIMESCALE_ROOT)
            self.prefix = [shutil.which("unshare"), "--mount", "sh", "-c", IN_ROOT, str(TIMESCALE_ROOT)]
        elif name == "postgres12":
            programs = require(INSTALLED / "postgres12/bin")
        else:
            programs = require(INSTALLED / "postgres/bin") if name == "postgres18" else postgres.programs()
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = str(free.getsockname()[1])
        self.environment = {"PATH": f"{programs}:/usr/bin:/usr/sbin", "PGPORT": port, "LANG": "C.UTF-8"}
        self.environment |= {"POSTGRES_USER": "boss", "POSTGRES_PASSWORD": self.password}
        (self.directory / "password").write_text(self.password)
        login = ("-U", "boss", "--auth=scram-sha-256", f"--pwfile={self.directory}/password")
        self.run("initdb", "--no-sync", *login, "-D", self.data)
        self.command = ["postgres", "-D", self.data, "-h", "", "-c", "fsync=off", *options]
        self.start()

    def add_account(self, name, password):
        self.sql(f"CREATE ROLE {name} LOGIN PASSWORD '{password}'")

    def set_password(self, name, password):
        self.sql(f"ALTER ROLE {name} PASSWORD '{password}'")

    def log_in(self, name, password, fails=False):
        self.run("psql", "-wU", name, "-d", "template1", "-c", "", PGPASSWORD=password, fails=fails)


class Mysql(Server):
    admin = "root"

    def set_up(self, name, options):
        self.kind, prefix = name, require(INSTALLED / name) / ("usr" if name == "mariadb" else "")
        self.environment = {
            "PATH": f"{prefix}/bin:{prefix}/sbin:/usr/bin",
            "MYSQL_UNIX_PORT": f"{self.directory}/socket",
            "MYSQL_USER": "app",
        }
        common = ["--no-defaults", f"--basedir={prefix}", f"--datadir={self.data}", "--user=root"]
        common += [
            "--performance-schema=OFF",
            "--innodb-buffer-pool-size=32M",
            "--innodb-flush-method=nosync",
        ]
        if name == "mariadb":
            common.append("--innodb-log-file-size=8M")
            self.run(
                "mariadb-install-db", *common, "--auth-root-authentication-method=normal", "--skip-test-db"
            )
        else:
            common += ["--mysqlx=OFF", "--secure-file-priv=NULL"]
            self.run("mysqld", *common, "--initialize-insecure")
        self.command = ["mariadbd" if name == "mariadb" else "mysqld", *common, "--skip-networking", *options]
        self.start()
        self.sql(f"ALTER USER root@localhost IDENTIFIED BY '{self.password}'")
        self.environment["MYSQL_ROOT_PASSWORD"] = self.password
        self.sql("CREATE DATABASE shop")

    def add_account(self, name, password):
        self.sql(f"CREATE USER {name} IDENTIFIED BY '{password}'")

    def set_password(self, name, password):
        self.sql(f"ALTER USER {name} IDENTIFIED BY '{password}'")

    def log_in(self, name, password, fails=False):
        self.run(self.kind, "-u", name, "-e", "SELECT 1", MYSQL_PWD=password, fails=fails)


def require(path):
    if not path.exists():
        raise EngineMissing(f"not installed: {path}; .ci/run --all installs it")
    return path


@pytest.fixture
def new_server():
    with ExitStack() as stack:

        def start(name, *options, password="first"):
            server = Mysql(password) if name in ("mariadb", "mysql") else Postgres(password)
            stack.callback(server.close)
            try:
                server.set_up(name, options)
            except EngineMissing as reason:
                pytest.skip(str(reason))
            return server

        yield start


def with_accounts(server, password):
    """As an init script makes them."""
    for name in ("app", "report", "dropped"):
        server.add_account(name, password)
    return server


@pytest.mark.parametrize("name", ["postgres", "postgres12", "postgres18", "mariadb", "mysql"])
def test_dropped_accounts_stay_dropped_and_differing_passwords_are_named(new_server, name):
    live = with_accounts(new_server(name), "initial")
    live.sql("DROP USER dropped")
    live.set_password("report", "saved")
    dump = live.script("dump")
    live.set_password("app", "rotated")
    live.add_account("late", "late")
    restored = with_accounts(new_server(name), "initial")

    removed, differing = restored.restore(dump, live)

    assert "lacks the account late" in removed
    assert "differs from the backup's, for the account app" in differing
    restored.log_in("app", "rotated")
    restored.log_in("report", "saved")
    for account, password in (("report", "initial"), ("dropped", "initial"), ("late", "late")):
        restored.log_in(account, password, fails=True)


@pytest.mark.parametrize("name", ["postgres", "mariadb", "mysql"])
def test_without_a_running_server_only_the_variables_override_the_backup(new_server, name):
    lost = with_accounts(new_server(name), "initial")
    lost.set_password("report", "saved")
    restored = with_accounts(new_server(name, password="second"), "initial")

    (warning,) = restored.restore(lost.script("dump"))

    assert (
        "variables have set the password" in warning and restored.admin in warning and "report" not in warning
    )
    restored.log_in(restored.admin, "second")
    restored.log_in("report", "saved")


@pytest.mark.parametrize("name", ["postgres", "mariadb", "mysql"])
def test_a_database_copy_keeps_its_own_passwords(new_server, name):
    production = with_accounts(new_server(name), "production")
    staging = new_server(name, password="second")
    staging.add_account("report", "staging")

    (warning,) = staging.restore(production.script("dump"), is_copy=True)

    assert "now also works here, for the accounts app" in warning and "report" not in warning
    staging.log_in(staging.admin, "second")
    staging.log_in("report", "staging")
    staging.log_in("report", "production", fails=True)


@pytest.mark.parametrize("name", ["postgres", "postgres18"])
def test_postgres_settings_and_login_rules_are_restored(new_server, name):
    live = new_server("postgres")
    live.add_account("banned", "word")
    live.sql(
        r"""ALTER SYSTEM SET max_connections = 500; ALTER SYSTEM SET search_path = 'a b', public;
        ALTER SYSTEM SET log_line_prefix = 'it''s \ %m'; ALTER SYSTEM SET archive_command = 'true';
        ALTER SYSTEM SET vacuum_defer_cleanup_age = 5;
        CREATE ROLE other SUPERUSER; CREATE ROLE team; SET ROLE other; GRANT team TO banned;"""
    )
    with (live.data / "postgresql.conf").open("a") as file:
        file.write("work_mem = 9MB\n")
    rules = live.data / "pg_hba.conf"
    rules.write_text("local all banned reject\n" + rules.read_text())
    restored = new_server(name)

    warnings = "\n".join(restored.restore(live.script("dump"), live))

    shown = restored.sql("SHOW max_connections; SHOW search_path; SHOW log_line_prefix; SHOW work_mem")
    assert shown.splitlines() == ["500", '"a b", public', r"it's \ %m", "9MB"]
    assert "archive_command is left out" in warnings
    assert "archive_command" not in (restored.data / "postgresql.auto.conf").read_text()
    assert ("vacuum_defer_cleanup_age is left out" in warnings) == (name == "postgres18")
    assert restored.sql("SELECT pg_has_role('banned', 'team', 'member')") == "t"
    restored.log_in("banned", "word", fails=True)


def test_pg_cron_loads_although_its_worker_reconnects(new_server):
    live = new_server("timescale")
    live.sql("ALTER SYSTEM SET shared_preload_libraries = pg_cron")
    live.stop()
    live.start()
    live.sql(
        r"""\connect postgres
        CREATE EXTENSION pg_cron; SELECT cron.schedule('0 3 * * *', 'VACUUM');
        CREATE TABLE notes AS VALUES ('-- Database "postgres" dump'), ('DROP DATABASE postgres;');
        \connect template1
        CREATE FUNCTION slow(int) RETURNS bool LANGUAGE sql AS 'SELECT pg_sleep(2) IS NOT NULL';
        CREATE TABLE delay (n int CHECK (slow(n))); INSERT INTO delay VALUES (1);"""
    )
    restored = new_server("timescale")

    assert restored.restore(live.script("dump"), live) == []

    queries = "\\connect postgres\nSELECT command FROM cron.job; TABLE notes; SHOW cron.launch_active_jobs"
    assert restored.sql(queries) == live.sql(queries)


def test_a_hypertable_with_a_foreign_key_loads(new_server):
    live, restored = (new_server("timescale", "-c", "shared_preload_libraries=timescaledb") for _ in "ab")
    for server in (live, restored):
        server.sql("CREATE EXTENSION timescaledb; CREATE DATABASE shop")
    live.sql(
        r"""\connect shop
        CREATE TABLE sensors (id int PRIMARY KEY); INSERT INTO sensors VALUES (1);
        CREATE TABLE m (time timestamptz NOT NULL, sensor int REFERENCES sensors);
        SELECT create_hypertable('m', 'time');
        INSERT INTO m SELECT now() - n * interval '1 day', 1 FROM generate_series(1, 30) n;"""
    )

    restored.restore(live.script("dump"), live)

    restored.sql("\\connect shop\nINSERT INTO m VALUES (now() + interval '1 year', 1)")
    assert restored.sql("\\connect shop\nSELECT COUNT(*) FROM m; SELECT COUNT(*) FROM ONLY m") == "31\n0"


def test_system_versioned_tables_are_restored_with_their_history(new_server):
    live, restored = new_server("mariadb"), new_server("mariadb")
    live.sql(
        """USE shop; CREATE TABLE prices (n int) COMMENT 'x' WITH SYSTEM VERSIONING;
        CREATE TABLE plain (n int) COMMENT ' WITH SYSTEM VERSIONING';
        INSERT INTO prices VALUES (1); UPDATE prices SET n = 2;"""
    )

    restored.restore(live.script("dump"), live)

    history = "SELECT n, row_start, row_end FROM shop.prices FOR SYSTEM_TIME ALL ORDER BY n"
    assert restored.sql(history) == live.sql(history) and len(live.sql(history).splitlines()) == 2

    live.sql(
        """CREATE TABLE shop.exact (n int, a BIGINT UNSIGNED AS ROW START, b BIGINT UNSIGNED AS ROW END,
        PERIOD FOR SYSTEM_TIME(a, b)) WITH SYSTEM VERSIONING"""
    )
    assert live.script("dump").endswith(DATABASES["mariadb"].end_marker)


@pytest.mark.parametrize("name", ["mariadb", "mysql"])
def test_a_database_named_like_a_flag_is_dumped_normally(new_server, name):
    live = new_server(name)
    live.sql("CREATE DATABASE `--no-data`; CREATE TABLE shop.orders AS SELECT 7 AS n")

    dump = live.script("dump")

    contents = DumpContents(name)
    contents.feed(dump)
    assert [table.rows for table in contents.tables] == [1] and b"USE `--no-data`" in dump


def read(dump):
    reader = DumpReader(dump)
    return reader, b"".join(reader.take(dump[start : start + 97]) for start in range(0, len(dump), 97))


@pytest.mark.parametrize(
    ("name", "title", "commands"),
    [
        ("postgres", "PostgreSQL", ["pg_dumpall", "pg_dump template1", "pg_dump --inserts -v template1"]),
        ("postgres18", "PostgreSQL", ["pg_dumpall", "pg_dump template1"]),
        ("mariadb", "MariaDB", ["mariadb-dump shop", "mariadb-dump --skip-opt --all-databases"]),
        ("mysql", "MySQL", ["mysqldump shop"]),
    ],
)
def test_real_dumps_are_recognized_and_truncation_is_detected(new_server, name, title, commands):
    server = new_server(name)
    server.sql(f"CREATE TABLE {'' if server.kind == 'postgres' else 'shop.'}notes AS SELECT 'last row' AS n")
    login = {"PGUSER": server.admin, "PGPASSWORD": server.password, "MYSQL_PWD": server.password}

    for dump in (server.script("dump"), *(server.run(*each.split(), **login) for each in commands)):
        reader, passed = read(b"\xef\xbb\xbf" + dump.replace(b"\n", b"\r\n"))

        assert (reader.database, reader.is_truncated, reader.has_no_table) == (title, False, False)
        assert passed == dump
        assert read(dump[: dump.rindex(b"\n", 0, dump.index(b"last row")) + 1])[0].is_truncated


def test_dumps_with_and_without_accounts_load_for_root_and_for_the_application(new_server):
    with_root, without = new_server("mariadb"), new_server("mariadb")
    for server in (with_root, without):
        server.sql("CREATE USER app IDENTIFIED BY 'own'; GRANT ALL ON shop.* TO app")
    with_root.sql("CREATE TABLE shop.orders AS SELECT 7 AS n")
    without.environment |= {"MYSQL_RANDOM_ROOT_PASSWORD": "1", "MYSQL_PASSWORD": "own"}

    without.restore(with_root.script("dump"), is_copy=True)
    with_root.restore(without.script("dump"))

    assert with_root.sql("SELECT n FROM shop.orders") == "7"
    with_root.log_in("app", "own")
