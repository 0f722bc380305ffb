"""A PostgreSQL whose image is built by `compose up` loses its server, and comes back on a new one."""

import shlex

import pytest

from tests.deploy.laptop import SHARED_KERNEL, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import until, why_not
from tests.engine.engine import EngineMissing
from tests.network import databases, restic
from tests.network.backups.database_contents import EVERY_BYTE, INIT, TEXT
from tests.pebble import machine_address

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(2400)]

BASE = "swarmlet.invalid/postgres:1"
PROJECT = """
name: shop
services:
  db:
    build: db
    environment: {POSTGRES_USER: boss, POSTGRES_DB: shop, POSTGRES_PASSWORD_FILE: /run/secrets/password}
    secrets: [password]
    volumes: ["./data:/var/lib/postgresql/data"]
    x-swarmlet: {backup: {cron: "0 0 1 1 *", database: postgres}}
secrets: {password: {file: password}}
"""
ROWS = f"""
INSERT INTO users SELECT n, '{TEXT}', '\\x{EVERY_BYTE}' FROM generate_series(1, 100) n;
INSERT INTO orders SELECT n, n % 100 FROM generate_series(1, 500) n;
CREATE VIEW purchases AS SELECT orders.id, name, photo FROM orders JOIN users ON users.id = buyer;
"""
DIGEST = "SELECT count(*), md5(string_agg(p::text, '' ORDER BY id)) FROM purchases p"


@pytest.fixture
def client():
    if reason := why_not("sshd", "ssh", "dockerd", "docker"):
        pytest.skip(reason)
    with machines_in_memory() as machines, client_of(machines) as client:
        try:
            databases.write_root("postgres", client.directory / "postgres.tar")
            restic.write_image(client.directory / "restic.tar")
            restic.program("garage")
        except EngineMissing as reason:
            pytest.skip(str(reason))
        yield client


def boot(client, name, import_command, file):
    client.boot(name)
    client.sh(name, "rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf")
    client.sh(name, "systemctl enable --now docker")
    client.sh(name, import_command, (client.directory / file).read_bytes())
    return f"root@{client.machines.address(name)}"


def test_swarm_restore_names_the_steps_that_bring_every_row_back(client, tmp_path):
    def sql(statements, password="second", database="shop"):
        login = f"PGPASSWORD={password} psql -h $(hostname -i) -U boss -d {database} -qAt -v ON_ERROR_STOP=1"
        script = f"until {login} -c '' 2>/dev/null; do sleep 1; done; {login} -c {shlex.quote(statements)}"
        return client.swarmlet(f"service exec shop_db timeout 200 sh -c {shlex.quote(script)}").strip()

    builder = boot(
        client, "desk3", shlex.join(databases.image("postgres").import_command("-", BASE)), "postgres.tar"
    )
    client.environment["DOCKER_HOST"] = f"ssh://{builder}"
    old = boot(client, "old1", f"docker import - {restic.IMAGE}", "restic.tar")
    (client.directory / "db").mkdir()
    with restic.Garage(tmp_path / "garage", machine_address(client.machines.address("old1"))) as garage:
        for name, text in {
            "compose.yaml": PROJECT,
            "db/Dockerfile": f"FROM {BASE}\nCOPY init.sql /docker-entrypoint-initdb.d/\n",
            "db/init.sql": INIT.replace("BINARY", "bytea"),
            "password": "first",
            "backup.env": garage.credentials,
        }.items():
            (client.directory / name).write_text(text)
        client.swarmlet(f"swarm init {SHARED_KERNEL} --context prod --dispatcher-heartbeat 10s {old}")
        client.swarmlet("secret create backup backup.env")
        client.swarmlet(
            f"swarm update --backup-to {garage.url} --backup-secret backup --backup-image {restic.IMAGE}"
        )
        client.swarmlet("compose up --wait-timeout 10m")
        sql(ROWS, "first")
        sql("CREATE DATABASE second", "first")
        sql("CREATE TABLE notes AS SELECT 7 AS n", "first", "second")
        saved = sql(DIGEST, "first")
        client.swarmlet("backup now shop_db")
        sql("ALTER ROLE boss PASSWORD 'second'", "first")
        (client.directory / "password").write_text("second")
        client.swarmlet("compose up --wait-timeout 10m")
        # New settings are tried with a backup of the state.
        client.swarmlet("swarm update --backup-keep last=9")
        until(
            lambda: set(client.swarmlet("backup ls --format '{{.State}}'").split()) <= {"ok", "scheduled"},
            "the backup of the state",
            timeout=600,
            pause=3,
        )
        client.machines.power_off(["old1"])
        client.disconnect()
        new = boot(client, "new2", f"docker import - {restic.IMAGE}", "restic.tar")
        flags = f"--from {garage.url} --credentials-file backup.env --backup-image {restic.IMAGE}"
        restore = f"swarm restore {SHARED_KERNEL} --context prod {flags} {new}"

        assert "1. swarmlet compose up --detach" in client.swarmlet(restore, 1)
        client.swarmlet("compose up --detach")
        assert "its services run" in client.swarmlet(restore)
        client.swarmlet("swarm resume")

        assert sql(DIGEST) == saved and saved.startswith("500|")
        assert sql("SELECT n FROM notes", database="second") == "7"
