"""`database:` backups, their restores and rehearsals, with the real servers on one host."""

import base64
import codecs
import shlex
import subprocess
import threading
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

from tests.engine.engine import EngineMissing
from tests.network import databases
from tests.network.backup_lab import YEARLY, BackupLab, running_site
from tests.network.backups.database_contents import EVERY_BYTE, INIT, TEXT

pytestmark = [pytest.mark.slow, pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(1500)]

NODE = "manager1"
DUMPALL, PSQL = "pg_dumpall -U boss", "psql -U boss -d postgres"


@dataclass
class Database:
    """The service `db`, with a password in a secret."""

    site: BackupLab
    kind: str
    password: str = "first"

    def sql(self, statements, user="", database="shop", password="", fails=False):
        """By default as the application: with its password, and over TCP."""
        password = password or self.password
        if self.kind == "postgres":
            login = f"psql -h $(hostname -i) -U {user or 'boss'} -d {database} -qAt -v ON_ERROR_STOP=1"
        else:
            host = "localhost" if user == "root" else "127.0.0.1"
            login = f"{self.kind} -h {host} -u {user or 'app'} -N --default-character-set=utf8mb4 {database}"
        script = f"PGPASSWORD={password} MYSQL_PWD={password} {login}"
        words = ("service", "exec", "-i", "db", "sh", "-c", script)
        return self.site.lab.swarmlet(*words, stdin=statements, fails=fails).strip()

    def run(self, *words, **options):
        return self.site.lab.swarmlet(*words, errors=True, timeout=900, **options)

    def wait_until_ready(self):
        def answers():
            try:
                return self.sql("SELECT 1")
            except AssertionError:
                return False

        self.site.lab.until(answers, "the database answers", timeout=400)

    def wait_for_rehearsal(self):
        def has_ended():
            job = self.site.job("db")
            return job["LastRestored"] != "never" or job["Error"]

        self.site.lab.until(has_ended, "a rehearsal", timeout=600)

    def fill(self):
        binary = f"'\\x{EVERY_BYTE}'" if self.kind == "postgres" else f"0x{EVERY_BYTE}"
        users = ", ".join(f"({n}, '{TEXT}', {binary})" for n in range(1, 101))
        orders = ", ".join(f"({n}, {n % 100})" for n in range(1, 501))
        self.sql(f"INSERT INTO users VALUES {users}; INSERT INTO orders VALUES {orders};")

    def use_commands(self, command, restore_command):
        self.run(
            "service",
            "update",
            "-d",
            "--backup-command",
            command,
            "--backup-restore-command",
            restore_command,
            "db",
        )

    def restore(self):
        output = self.run("volume", "restore", "data")
        self.wait_until_ready()
        return output

    def refused_restore(self, *words, **options):
        """Returns the error, and checks that nothing has changed."""
        before = self.site.lab.tasks("db")[0]["ID"], self.volumes()
        output = self.run("volume", "restore", *(words or ["data"]), fails=True, **options)
        assert (self.site.lab.tasks("db")[0]["ID"], self.volumes()) == before
        return output

    def volumes(self):
        return self.site.lab.lab("exec", NODE, "--", "docker", "volume", "ls", "-q").split()

    def plant_dump(self, content):
        """Makes that the newest dump, as if a backup had saved it."""
        self.site.wait_until_idle()
        host = self.site.snapshots("db")[-1]["hostname"]
        file = self.site.garage.directory / "planted"
        file.write_bytes(content)
        source = ("--stdin-filename", "/db.dump", "--stdin-from-command", "--", "/bin/cat", str(file))
        self.site.garage.restic("backup", "--host", host, "--tag", "dump,service=db", *source)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with running_site(tmp_path_factory.mktemp("databases"), "--managers", "1") as site:
        yield site


@contextmanager
def deployed(
    site, name, *flags, target="", has_method=True, root="MYSQL_ROOT_PASSWORD_FILE=/run/secrets/password"
):
    lab, image = site.lab, databases.image(name)
    file = site.garage.directory / f"{image.kind}.tar"
    try:
        if not file.exists():
            databases.write_root(image.kind, file)
    except EngineMissing as reason:
        pytest.skip(str(reason))
    if not lab.lab("exec", NODE, "--", "docker", "images", "-q", f"swarmlet.invalid/{name}").strip():
        lab.lab("exec", NODE, "--", *image.import_command(file, f"swarmlet.invalid/{name}:1"))
    if image.kind == "postgres":
        variables = ["POSTGRES_USER=boss", "POSTGRES_DB=shop", "POSTGRES_PASSWORD_FILE=/run/secrets/password"]
    else:
        variables = [
            root,
            "MYSQL_USER=app",
            "MYSQL_DATABASE=shop",
            "MYSQL_PASSWORD_FILE=/run/secrets/password",
        ]
        variables.append("MYSQL_INITDB_SKIP_TZINFO=1")
    lab.swarmlet("secret", "create", "password", "-", stdin="first\n")
    binary = "bytea" if image.kind == "postgres" else "blob"
    lab.swarmlet("config", "create", "init", "-", stdin=INIT.replace("BINARY", binary))
    database = Database(site, image.kind)
    try:
        database.output = database.run(
            *("service", "create", "--no-resolve-image", "--name", "db", "--update-monitor", "1s"),
            *("--secret", "password", "--config", "source=init,target=/docker-entrypoint-initdb.d/init.sql"),
            *(f"--env={variable}" for variable in variables),
            *("--pin-volumes", "--mount", f"source=data,target={target or image.volume}"),
            *(["--backup-database", image.kind] if has_method else []),
            *(*YEARLY, *flags, f"swarmlet.invalid/{name}:1"),
        )
        database.wait_until_ready()
        database.fill()
        yield database
    finally:
        lab.swarmlet("service", "rm", "db")
        lab.swarmlet("secret", "rm", "password")
        lab.swarmlet("config", "rm", "init")
        lab.until(
            lambda: not lab.lab("exec", NODE, "--", "docker", "ps", "-aq").strip(), "no task", timeout=240
        )
        for volume in database.volumes():
            lab.swarmlet("volume", "rm", volume)


@contextmanager
def writing(database):
    """Adds a user and an order of that user together, again and again. Yields the numbers so far."""
    numbers, done = [], threading.Event()

    def write():
        while not done.is_set():
            start = 1000 + len(numbers)
            pairs = (
                f"BEGIN; INSERT INTO users VALUES ({n}, 'late', NULL);"
                f"INSERT INTO orders VALUES ({n}, {n}); COMMIT;"
                for n in range(start, start + 200)
            )
            database.sql("\n".join(pairs))
            numbers.extend(range(start, start + 200))

    thread = threading.Thread(target=write)
    thread.start()
    try:
        database.site.lab.until(lambda: numbers, "writes")
        yield numbers
    finally:
        done.set()
        thread.join()


@pytest.mark.parametrize("name", ["postgres", "postgres18", "mariadb", "mysql"])
def test_a_restore_brings_back_every_row_and_the_current_password_works(site, name):
    is_postgres = name.startswith("postgres")
    flags = ["--env=POSTGRES_INITDB_ARGS=--auth=scram-sha-256"] if name == "postgres18" else []
    with deployed(site, name, *flags) as db:
        admin = "boss" if is_postgres else "root"
        reader = "reader PASSWORD 'own'" if is_postgres else "reader IDENTIFIED BY 'own'"
        db.sql("CREATE VIEW buyers AS SELECT DISTINCT buyer FROM orders WHERE id < 1000;")
        db.sql(f"CREATE DATABASE second; CREATE USER {reader};", admin)
        notes = "CREATE TABLE notes (n int); INSERT INTO notes VALUES (7); GRANT SELECT ON notes TO reader;"
        db.sql(notes, admin, "second")
        everything = "SELECT * FROM orders WHERE id < 1000 ORDER BY id; SELECT COUNT(*) FROM buyers;"
        everything += "SELECT id, name, md5(photo) FROM users WHERE id < 1000 ORDER BY id;"
        if not is_postgres:
            everything = everything.replace("md5", "hex")
        saved = db.sql(everything)
        with writing(db) as numbers:
            written_before = len(numbers)
            db.run("backup", "now", "db")
        db.wait_for_rehearsal()
        assert (site.job("db")["Error"], db.volumes()) == ("", ["data"])
        db.sql("DELETE FROM orders; DROP VIEW buyers;")
        if is_postgres:
            db.sql("ALTER ROLE boss PASSWORD 'second';")
        else:
            db.sql(
                "ALTER USER app IDENTIFIED BY 'second'; ALTER USER root@localhost IDENTIFIED BY 'second';",
                admin,
            )
        db.password = "second"
        db.run("secret", "update", "password", "-", stdin="second\n")

        output = db.restore()

        assert "Grüße 🙂" in saved and db.sql(everything) == saved
        changed = "account boss" if is_postgres else "accounts app@%, root@localhost"
        assert output.count("WARNING") == 1 and f"differs from the backup's, for the {changed}\n" in output
        users, orders = (
            int(db.sql(f"SELECT COUNT(*) FROM {t} WHERE id >= 1000")) for t in ("users", "orders")
        )
        assert users == orders >= written_before
        assert db.sql("SELECT n FROM notes", "reader", "second", "own") == "7"
        assert "foreign key" in db.sql("INSERT INTO orders VALUES (999, 999)", fails=True)
        db.sql("SELECT 1", password="first", fails=True)
        if name == "mariadb":
            check = "mariadb --defaults-extra-file=/var/lib/mysql/.my-healthcheck.cnf -e 'SELECT 1'"
            check = f"if command -v healthcheck.sh; then healthcheck.sh --connect; fi && {check}"
            db.run("service", "exec", "db", "sh", "-c", check)
        assert f"tables: 3, rows: {602 + 2 * users})" in db.run("backup", "verify", "db")


@pytest.mark.parametrize("name", ["mariadb", "mysql"])
def test_the_application_database_is_restored_despite_a_random_root_password(site, name):
    with deployed(site, name, root="MYSQL_RANDOM_ROOT_PASSWORD=1") as db:
        db.run("backup", "now", "db")
        site.wait_until_idle()
        db.sql("DELETE FROM orders")

        db.restore()

        assert db.sql("SELECT COUNT(*) FROM orders") == "500"


@pytest.mark.parametrize("name", ["postgres", "mariadb", "mysql"])
def test_a_database_without_a_method_is_dumped_and_loaded_without_a_network(site, name):
    # The image runs this in each new data directory. Only the server in use has a second interface.
    script = 'echo "interfaces: $(ls /sys/class/net | xargs)" >"${PGDATA:-$DATA}/interfaces"'
    site.lab.swarmlet("config", "create", f"probe-{name}", "-", stdin=script)
    probe = ("--config", f"source=probe-{name},target=/docker-entrypoint-initdb.d/probe.sh")
    show = ("service", "exec", "db", "sh", "-c", 'cat "${PGDATA:-$DATA}/interfaces"')
    with deployed(site, name, *probe, has_method=False) as database:
        assert "eth0" in database.run(*show)
        site.back_up("db")
        database.wait_for_rehearsal()
        database.sql("DELETE FROM orders")

        database.restore()

        assert (site.job("db")["Method"], site.job("db")["Error"]) == (name, "")
        assert database.sql("SELECT count(*) FROM orders") == "500"
        assert "eth0" not in database.run(*show)


def test_a_restore_test_fails_for_a_truncated_or_empty_dump(site, tmp_path):
    with deployed(site, "postgres") as db:
        db.run("backup", "now", "db")
        db.run("backup", "export", "--output", str(tmp_path / "dump"), "db")
        dump = (tmp_path / "dump").read_bytes()
        assert dump.startswith(b"-- WARNING: ") and dump.endswith(site.saved("/db.dump"))

        for content, cause in ((b"\n", "is empty"), (dump[: dump.index(b"\n250\t50\n") + 1], "is truncated")):
            db.plant_dump(content)
            assert cause in db.run("backup", "verify", "db", fails=True)
        assert "is truncated" in db.refused_restore()
        assert site.job("db")["State"] == "rehearsal failed"

        db.sql("DROP TABLE orders, users")
        db.run("backup", "now", "db")
        assert "holds no data" in db.run("backup", "verify", "db", fails=True)
        assert db.volumes() == ["data"]


def as_notepad_saves_it(dump):
    return codecs.BOM_UTF8 + dump.replace(b"\n", b"\r\n")


@pytest.mark.parametrize(
    ("name", "dump_command", "client", "other"),
    [
        ("postgres", "pg_dump -U boss --clean --if-exists shop", "psql -U boss -d shop", "MariaDB"),
        ("mariadb", "mariadb-dump -uapp -pfirst --hex-blob shop", "mariadb -uapp -pfirst shop", "PostgreSQL"),
    ],
    ids=["postgres", "mariadb"],
)
def test_a_dump_file_is_loaded_completely_or_refused_with_the_cause(
    site, tmp_path, name, dump_command, client, other
):
    file = tmp_path / "dump"

    def from_file(content, *flags):
        file.write_bytes(content)
        return "--file", str(file), *flags, "db"

    with deployed(site, name) as db:
        plain = db.run("service", "exec", "db", *dump_command.split()).encode()
        db.run("backup", "now", "db")
        db.run("backup", "export", "--output", str(file), "db")
        db.wait_for_rehearsal()
        exported = file.read_bytes()
        cut = plain[: plain.rindex(b"\n", 0, len(plain) // 2) + 1].decode()

        assert "is empty" in db.refused_restore("--file", "-", "--command", client, "db", stdin="")
        assert "is truncated" in db.refused_restore("--file", "-", "--command", client, "db", stdin=cut)
        error = db.refused_restore(*from_file(exported, "--database", other.lower().removesuffix("ql")))
        assert "PostgreSQL" in error and "MariaDB" in error
        error = db.refused_restore(*from_file(exported.decode().replace("\n", "\r\n").encode("utf-16")))
        converted = subprocess.check_output([*error.split('"')[-2].split(), file])

        by_command = (as_notepad_saves_it(plain), "--command", client)
        for given in ((converted,), by_command):
            db.sql("DELETE FROM orders; UPDATE users SET name = ''")
            assert "is restored" in db.run("volume", "restore", *from_file(*given))
            db.wait_until_ready()
            assert db.sql("SELECT COUNT(*) FROM orders") == "500"
            assert db.sql("SELECT name FROM users WHERE id = 1") == TEXT.replace("''", "'")


def test_an_archive_of_pg_dump_is_refused_with_the_command_that_loads_it(site, tmp_path):
    with deployed(site, "postgres") as db:
        archive = db.run("service", "exec", "db", "sh", "-c", "pg_dump -U boss -Fc shop | base64")
        (tmp_path / "dump").write_bytes(base64.b64decode(archive))
        db.sql("DELETE FROM orders")

        error = db.refused_restore("--file", str(tmp_path / "dump"), "db")

        advice = next(line for line in error.splitlines() if line.lstrip().startswith("--command"))
        db.run("volume", "restore", "--file", str(tmp_path / "dump"), *shlex.split(advice), "db")
        db.wait_until_ready()
        assert db.sql("SELECT COUNT(*) FROM orders") == "500"


def test_restore_into_a_database_refuses_files_of_no_or_another_database(site):
    with deployed(site, "postgres") as db:
        site.serve("uploads")
        site.back_up("uploads")
        site.wait_until_idle()
        try:
            assert "has no files of a database" in db.refused_restore("--into", "db", "uploads")
            db.run("service", "exec", "uploads", "sh", "-c", "mkdir /data/db; : >/data/db/ibdata1")
            site.back_up("uploads")
            site.wait_until_idle()
            assert "has those of MariaDB or MySQL" in db.refused_restore("--into", "db", "uploads")
        finally:
            site.lab.swarmlet("service", "rm", "uploads")


def test_backup_and_restore_fail_if_the_volume_is_mounted_above_the_data_path(site):
    with deployed(site, "postgres", target="/var/lib/postgresql") as db:
        advice = "Mount the named volume at /var/lib/postgresql/data"
        assert advice in db.output
        assert advice in db.run("backup", "now", "db", fails=True)
        assert "keeps its data in /var/lib/postgresql/data" in db.run("backup", "verify", "db", fails=True)
        assert "keeps its data in /var/lib/postgresql/data" in db.refused_restore()
        db.use_commands(DUMPALL, "cat >/dev/null")
        assert advice in db.refused_restore()

        mounts = ("--mount-rm=/var/lib/postgresql", "--mount-add=source=data,target=/var/lib/postgresql/data")
        db.run("service", "update", "-d", "--backup-database", "postgres", *mounts, "db")
        db.restore()

        assert db.sql("SELECT COUNT(*) FROM orders") == "500"


def test_custom_backup_commands_restore_everything_or_nothing(site):
    with deployed(site, "postgres") as db:
        db.use_commands(DUMPALL, PSQL)
        db.run("backup", "now", "db")
        db.sql("DELETE FROM orders")
        assert 'relation "orders" already exists' in db.refused_restore()
        db.use_commands(DUMPALL, f"gunzip | {PSQL}")
        assert "failed with status 1" in db.refused_restore()
        db.use_commands(DUMPALL, "true")
        assert "before it had read the whole dump" in db.refused_restore()

        db.run("service", "update", "-d", "--backup-database", "postgres", "db")
        db.restore()
        assert db.sql("SELECT COUNT(*) FROM orders") == "500"

        load = "pg_restore -U boss -d shop --clean --if-exists --single-transaction"
        db.use_commands("pg_dump -U boss -Fc shop", load)
        db.run("backup", "now", "db")
        db.sql("DELETE FROM orders")
        assert "WARNING" not in db.restore()
        assert db.sql("SELECT COUNT(*) FROM orders") == "500"


def test_a_restore_fails_if_the_dump_is_loaded_outside_the_volume(site):
    with deployed(site, "postgres", target="/elsewhere") as db:
        db.use_commands(DUMPALL, "cat >/dev/null")
        db.run("backup", "now", "db")

        assert "there is no file in /elsewhere" in db.refused_restore()
