"""The recipes of docs/how-to/copies.md as written, on two hosts, while a client writes to production.

The tests run in order. `databases` says how to give the images the official entry scripts.
"""

import gzip
import io
import os
import subprocess
import sys
import tarfile
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from tests.documentation import ROOT, blocks
from tests.engine.engine import EngineMissing
from tests.network import databases, postgres
from tests.network.backup_lab import YEARLY, BackupLab, running_site
from tests.network.postgres_stack import PostgresStack

pytestmark = [pytest.mark.slow, pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(1500)]

NODES = ("manager1", "worker1")
PROJECT, TABLE, MARIADB_TABLE, FILE, STAGING, READ_ONLY, UPGRADE, FROM_FILE, BY_COMMAND = (
    block.text for block in blocks(ROOT / "docs/how-to/copies.md")
)
IMAGE, NEW_IMAGE = (f"swarmlet.invalid/{name}:1" for name in ("postgres", databases.NEW_POSTGRES))
PHOTO = "/srv/uploads/2026/photo.jpg"
SCHEMA = """
CREATE TABLE rows (n int); CREATE TABLE coupons AS SELECT generate_series(1, 300) AS n;
CREATE ROLE app LOGIN PASSWORD 'production'; ALTER SYSTEM SET max_connections = 77;
"""


@dataclass(kw_only=True)
class DocumentedProject(PostgresStack):
    """The page's project, in a folder where its commands run."""

    site: BackupLab
    directory: Path

    def shell(self, commands, fails=False):
        """Runs commands in the project's folder, and returns all that they said."""
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        done = subprocess.run(
            ["bash", "-ec", commands.replace("postgres:17", IMAGE)],
            cwd=self.directory,
            env={**os.environ, "PATH": path, "SWARMLET_HOST": self.lab.host},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        sys.stdout.write(f"{commands}\n{done.stdout}")
        assert bool(done.returncode) == fails and "Traceback" not in done.stdout
        return done.stdout

    def sql(self, service, statements):
        psql = ("psql", "-U", "postgres", "-qAt", "-v", "ON_ERROR_STOP=1", "shop")
        return self.lab.swarmlet("service", "exec", "-i", service, *psql, stdin=statements).strip()

    def log_in(self, service, user, password, fails=False):
        psql = f"psql -h $(hostname -i | cut -d' ' -f1) -U {user} -c '' shop"
        self.inside(service, f"PGPASSWORD={password} {psql}", fails=fails)

    def rows(self, service):
        return set(map(int, self.sql(service, "SELECT n FROM rows").split()))

    def back_up(self, *services):
        self.shell(f"swarmlet backup now {' '.join(services)}")

    def import_image(self, name):
        file = self.site.garage.directory / f"{name}.tar"
        try:
            databases.write_root(name, file)
        except EngineMissing as reason:
            pytest.skip(str(reason))
        for node in NODES:
            self.lab.lab(
                "exec", node, "--", *databases.image(name).import_command(file, f"swarmlet.invalid/{name}:1")
            )
            if name == "postgres":
                # The same programs serve as the web's, without the volume that the database declares.
                self.lab.lab("exec", node, "--", "docker", "import", str(file), "swarmlet.invalid/web:1")
        file.unlink()

    def edit(self, old, new):
        file = self.directory / "compose.yaml"
        assert old in file.read_text()
        file.write_text(file.read_text().replace(old, new))


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    project = yaml.safe_load(PROJECT.replace("* * *", "1 1 *"))
    quick = {"image": IMAGE, "deploy": {"update_config": {"monitor": "1s"}}}
    project["services"]["db"] |= {**quick, "ports": ["${PORT}:5432"], "stop_signal": "SIGINT"}
    project["services"]["web"] |= {**quick, "image": "swarmlet.invalid/web:1", "stop_grace_period": "1s"}
    project["services"]["web"]["entrypoint"] = "sleep 9999"
    directory = tmp_path_factory.mktemp("shop")
    (directory / "compose.yaml").write_text(yaml.safe_dump(project))
    (directory / ".env").write_text(f"PASSWORD=production\nPORT={postgres.PORT}\n")
    (directory / "staging.env").write_text(f"PASSWORD=staging\nPORT={postgres.PORT + 1}\n")
    with (
        running_site(tmp_path_factory.mktemp("copies"), "--managers", "1", "--workers", "1") as site,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("PGPASSWORD", "production")
        patch.setenv("PGDATABASE", "shop")
        site.lab.use_live_manager()
        site.lab.swarmlet("swarm", "update", "--backup-keep", "last=20")
        writer = postgres.Writer([node["address"] for node in site.lab.status().values()])
        shop = DocumentedProject(site.lab, writer, site=site, directory=directory)
        shop.import_image("postgres")
        shop.shell("swarmlet compose up")
        site.lab.until(lambda: shop.writer.query("SELECT 1"), "the database", timeout=240)
        shop.sql("shop_db", SCHEMA)
        files = f"mkdir 2026; echo picture >{PHOTO}; chown 33:44 {PHOTO}; chmod 640 {PHOTO}; echo first >note"
        shop.inside("shop_web", f"cd /srv/uploads; {files}; chmod 2750 .")
        with shop.writer:
            shop.back_up("shop_db", "shop_web")
            yield shop


def test_a_dropped_table_is_restored_while_the_database_keeps_running(shop):
    shop.sql("shop_db", "DROP TABLE coupons")
    task = shop.lab.tasks("shop_db")[0]["ID"]

    assert "WARNING" not in shop.shell(TABLE)

    assert shop.sql("shop_db", "SELECT COUNT(*) FROM coupons") == "300"
    assert shop.lab.tasks("shop_db")[0]["ID"] == task
    shop.assert_no_row_is_lost()
    shop.lab.until(lambda: "scratch" not in shop.shell("swarmlet volume ls"), "no scratch volume")


def test_one_file_is_restored_with_its_owner_and_other_files_stay(shop):
    shop.inside("shop_web", f"rm {PHOTO}; echo second >/srv/uploads/note")

    shop.shell(FILE)

    found = shop.inside("shop_web", f"cat {PHOTO} /srv/uploads/note; stat -c '%u:%g %a' {PHOTO}")
    assert found.splitlines() == ["picture", "second", "33:44 640"]


def test_a_folder_and_a_whole_volume_are_exported(shop):
    def exported(words):
        shop.shell(f"swarmlet backup export -o files.tar {words}")
        with tarfile.open(fileobj=io.BytesIO((shop.directory / "files.tar").read_bytes())) as archive:
            return {entry.name: entry.mode for entry in archive}

    assert list(exported("shop_uploads /2026/")) == ["2026", "2026/photo.jpg"]
    everything = exported("shop_web")
    assert set(everything) == {".", "2026", "2026/photo.jpg", "note"} and everything["."] == 0o2750
    assert "has no gone" in shop.shell("swarmlet backup export -o x shop_uploads gone", fails=True)
    assert "is a dump" in shop.shell("swarmlet backup export -o x shop_db note", fails=True)
    assert not (shop.directory / "x").exists()


def test_a_staging_copy_has_the_rows_and_its_own_passwords_also_after_a_refresh(shop):
    output = shop.shell(STAGING)

    assert "also works here, for the account app" in output
    assert shop.sql("staging_db", "SELECT COUNT(*) FROM coupons; SHOW max_connections") == "300\n77"
    assert shop.inside("staging_web", f"cat {PHOTO}") == "picture"
    shop.sql("staging_db", "ALTER ROLE app PASSWORD 'staging'; INSERT INTO rows VALUES (-1)")
    saved = set(shop.writer.acknowledged)
    shop.back_up("shop_db")

    assert "WARNING" not in shop.shell(STAGING.splitlines()[1])

    assert saved <= shop.rows("staging_db") <= shop.rows("shop_db")
    for user in ("postgres", "app"):
        shop.log_in("staging_db", user, "staging")
        shop.log_in("staging_db", user, "production", fails=True)
    shop.assert_no_row_is_lost()


def test_the_original_is_never_the_target_of_a_copy(shop):
    for words in ("shop_db shop_data", "shop_data shop_db", "shop_web shop_uploads"):
        assert "is the one that was backed up" in shop.shell(
            f"swarmlet volume restore --into {words}", fails=True
        )
    assert "a dump of PostgreSQL, which cannot be loaded into MariaDB" in shop.shell(
        "swarmlet volume restore --database mariadb --into staging_db shop_data", fails=True
    )


def test_an_exported_dump_warns_and_is_loaded_from_its_file(shop):
    shop.sql("staging_db", "DROP TABLE coupons")

    output = shop.shell(FROM_FILE)

    dump = (shop.directory / "shop.sql").read_bytes()
    for text in (output, dump[:700].decode()):
        assert "can drop and replace them" in text and "--into NAME shop_db" in text
    assert shop.sql("staging_db", "SELECT COUNT(*) FROM coupons") == "300"
    shop.log_in("staging_db", "postgres", "staging")

    (shop.directory / "cut.gz").write_bytes(gzip.compress(dump)[:-200])
    output = shop.shell("swarmlet volume restore --file cut.gz staging_db", fails=True)
    assert "cannot read cut.gz" in output and "Volume staging_data is unchanged" in output

    shop.sql("shop_db", "CREATE TABLE big AS SELECT md5(n::text) FROM generate_series(1, 600000) n")
    shop.shell("swarmlet service exec shop_db pg_dump -U postgres -Fc -Z0 shop >shop.dump")
    shop.sql("shop_db", "DROP TABLE big")
    shop.shell(BY_COMMAND)
    assert shop.sql("staging_db", "SELECT COUNT(*) FROM big") == "600000"


def test_a_dump_that_does_not_load_gives_advice_that_works(shop):
    shop.sql(
        "staging_db",
        """DROP TABLE big; CREATE FUNCTION plain(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1';
        CREATE FUNCTION wrapper(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT plain($1)';
        CREATE INDEX ON coupons (wrapper(n));""",
    )
    shop.back_up("staging_db")

    error = shop.shell("swarmlet volume restore staging_data", fails=True)

    export, load = (text for text in error.split('"') if text.startswith("swarmlet "))
    assert "function plain(integer) does not exist" in error
    shop.shell(f"{export}; sed -i 's/SELECT plain/SELECT public.plain/' FILE; {load}")
    assert shop.sql("staging_db", "SELECT COUNT(*) FROM coupons") == "300"


def test_settings_with_which_the_server_does_not_start_are_left_out(shop):
    dump = (shop.directory / "shop.sql").read_bytes()
    (shop.directory / "ssl.sql").write_bytes(b"-- postgresql.auto.conf: ssl = 'on'\n" + dump)

    output = shop.shell("swarmlet volume restore --file ssl.sql staging_db")

    assert "the server does not start with them" in output and "server.crt" in output
    assert shop.sql("staging_db", "SELECT COUNT(*) FROM coupons; SHOW ssl") == "300\noff"


@pytest.mark.parametrize(
    ("options", "tags"),
    [("", "dump,service=gone"), ("--clean --if-exists", "dump,service=gone,volumes=gone_data")],
    ids=["0de3fd11", "216062fb"],
)
def test_a_dump_from_an_earlier_release_or_of_a_removed_service_can_be_copied(shop, options, tags):
    saved, host = set(shop.writer.acknowledged), shop.site.snapshots("shop_db")[-1]["hostname"]
    shop.shell(f"swarmlet service exec shop_db pg_dumpall -U postgres {options} >old.sql")
    shop.site.wait_until_idle()
    source = (
        "--stdin-filename",
        "/gone.dump",
        "--stdin-from-command",
        "--",
        "/bin/cat",
        shop.directory / "old.sql",
    )
    shop.site.garage.restic("backup", "--host", host, "--tag", tags, *source)

    shop.shell("swarmlet volume restore --into staging_db gone")

    assert saved <= shop.rows("staging_db")
    shop.log_in("staging_db", "postgres", "staging")


def test_backups_are_still_listed_after_down_and_up_and_a_rename(shop):
    lab, staging = shop.lab, "swarmlet compose -p staging --env-file staging.env"
    shop.back_up("staging_web")
    snapshots = {name: lab.rows("backup", "ls", f"staging_{name}") for name in ("db", "web")}
    (shop.directory / "renamed.yaml").write_text(
        (shop.directory / "compose.yaml").read_text().replace("  db:", "  pg:")
    )

    shop.shell(f"{staging} down; {staging} -f renamed.yaml up")

    for old, new in (("db", "staging_pg"), ("web", "staging_web")):
        lab.until(
            lambda new=new: shop.site.job(new)["LastSuccess"] != "never", "the last success", timeout=120
        )
        assert lab.rows("backup", "ls", new) == snapshots[old] != []
    assert "dump of staging_db" in shop.shell("swarmlet backup export -o renamed.sql staging_pg")
    shop.shell(f"{staging} -f renamed.yaml down")


def test_a_dump_is_not_loaded_on_a_disk_that_has_room_only_for_its_text(shop):
    lab = shop.lab
    small = next(node for node in NODES if node != lab.tasks("shop_db")[0]["Node"])
    volumes = lab.lab("exec", small, "--", "docker", "info", "-f", "{{.DockerRootDir}}").strip() + "/volumes"
    lab.lab("exec", small, "--", "mount", "-t", "tmpfs", "-o", "size=61m", "tmpfs", volumes)
    try:
        assert "has no room" in shop.shell(f"swarmlet volume restore --node {small} shop_data", fails=True)
    finally:
        lab.lab("exec", small, "--", "umount", volumes)


def test_a_major_database_version_upgrade_loses_no_row(shop):
    shop.import_image(databases.NEW_POSTGRES)

    shop.shell(READ_ONLY)
    shop.edit(IMAGE, NEW_IMAGE)
    shop.edit("/var/lib/postgresql/data", "/var/lib/postgresql")
    output = shop.shell(UPGRADE)

    assert shop.sql("shop_db", "SHOW server_version").startswith("18.")
    assert shop.sql("shop_db", "SHOW max_connections") == "77"
    shop.log_in("shop_db", "app", "production")
    shop.assert_no_row_is_lost()

    way_back = output.partition("To return to it: ")[2].splitlines()[0]
    shop.edit(NEW_IMAGE, IMAGE)
    shop.edit("/var/lib/postgresql", "/var/lib/postgresql/data")
    shop.shell(f"{UPGRADE.splitlines()[0]}; {way_back}; swarmlet compose up")
    assert shop.sql("shop_db", "SELECT COUNT(*) FROM coupons") == "300"
    assert not shop.sql("shop_db", "SHOW server_version").startswith("18.")


def test_mariadb_is_copied_into_a_service_without_backups_and_gets_one_table_back(shop):
    shop.import_image("mariadb")
    image = "swarmlet.invalid/mariadb:1"

    def sql(name, statements):
        return shop.inside(name, f'MYSQL_PWD={name} mariadb -h 127.0.0.1 -u app -Ne "{statements}" blog')

    def answers(name):
        return "1" in shop.inside(
            name, f"MYSQL_PWD={name} mariadb -h 127.0.0.1 -u app -Ne 'SELECT 1' 2>&- || true"
        )

    for name, backup in (("blog", (*YEARLY, "--backup-database", "mariadb")), ("copy", ())):
        variables = (
            f"ROOT_PASSWORD={name}",
            f"PASSWORD={name}",
            "USER=app",
            "DATABASE=blog",
            "INITDB_SKIP_TZINFO=1",
        )
        flags = (
            *(f"--env=MYSQL_{each}" for each in variables),
            "--mount",
            f"source={name}_data,target=/var/lib/mysql",
        )
        shop.lab.create(name, *flags, *backup, image)
        shop.lab.until(lambda name=name: answers(name), "the database", timeout=240)
    sql(
        "blog",
        "CREATE TABLE posts (n int) WITH SYSTEM VERSIONING; "
        "INSERT INTO posts VALUES (1); UPDATE posts SET n = 2",
    )
    shop.back_up("blog")

    assert "WARNING" not in shop.shell("swarmlet volume restore --into copy blog")

    assert sql("copy", "SELECT n FROM posts FOR SYSTEM_TIME ALL ORDER BY n") == "1\n2"
    shop.inside("copy", "healthcheck.sh --connect")

    sql("blog", "DROP TABLE posts")
    scratch = TABLE.replace("shop_data", "blog_data").replace("postgresql/data postgres:17", f"mysql {image}")
    shop.shell("\n".join(scratch.splitlines()[:2]))
    shop.shell(f"export MYSQL_PWD=blog\n{MARIADB_TABLE.replace('blog_db', 'blog')}")
    assert sql("blog", "SELECT n FROM posts") == "2"
