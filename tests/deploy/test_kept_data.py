"""Ordinary acts on three servers lose no row of a PostgreSQL, and no upload. The tests run in order."""

import re
import shlex
import shutil

import pytest

from tests.deploy.laptop import SHARED_KERNEL, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import until, why_not
from tests.engine.engine import EngineMissing
from tests.network import databases
from tests.network.lab_projects import Uploader
from tests.unit.compose.up.temporary_projects import write

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.timeout(2400)]

SERVERS = ("keep1", "keep2", "keep3")
IMAGE = "swarmlet.invalid/postgres:1"
SHOP = f"""
x-tools: &tools
  image: {IMAGE}
  entrypoint: [busybox]
  stop_grace_period: 1s
  tmpfs: [/var/lib/postgresql/data]
services:
  db:
    image: {IMAGE}
    stop_signal: SIGINT
    environment: {{POSTGRES_USER: boss, POSTGRES_DB: shop, POSTGRES_PASSWORD: secret}}
    volumes: ["data:/var/lib/postgresql/data", "./initdb:/docker-entrypoint-initdb.d"]
  web:
    <<: *tools
    command: httpd -f -p 80 -h /srv
    user: "1000:1000"
    ports: ["8081:80"]
    volumes: ["./site:/srv", "./media:/media", "./config:/etc/shop", "./sessions:/sessions"]
    # SETTINGS
  nginx:
    <<: *tools
    command: httpd -f -p 80 -h /www
    ports: ["8082:80"]
    volumes: ["./media:/www:ro"]
volumes: {{data: {{}}}}
"""
FILES = {
    "compose.yaml": SHOP,
    "initdb/tables.sql": "CREATE TABLE uploads (name text);",
    "site/cgi-bin/upload": """\
        #!/bin/sh
        set -e
        mkdir -p /srv/uploads
        for folder in /srv/uploads /media /sessions; do echo $QUERY_STRING >$folder/$QUERY_STRING; done
        PGPASSWORD=secret psql -h "$(cat /etc/shop/host)" -U boss shop -qc \\
          "INSERT INTO uploads VALUES ('$QUERY_STRING')"
        printf 'Content-Type: text/plain\\r\\n\\r\\nstored'
        """,
    "site/theme": "1",
    "media/test.png": "from the laptop",
    "config/host": "db",
}
STACK = f"""
services:
  db:
    image: {IMAGE}
    stop_signal: SIGINT
    environment: {{POSTGRES_USER: boss, POSTGRES_DB: shop, POSTGRES_PASSWORD: secret}}
    volumes: ["data:/var/lib/postgresql/data"]
    configs: [{{source: tables, target: /docker-entrypoint-initdb.d/tables.sql}}]
    deploy: {{placement: {{constraints: [node.role==worker]}}}}
volumes: {{data: {{}}}}
configs: {{tables: {{file: shop/initdb/tables.sql}}}}
"""


class RemoteProject(Uploader):
    """A project on the laptop, whose uploads also make a row and a session."""

    def __init__(self, client):
        super().__init__(client.machines.address(SERVERS[0]))
        self.client, self.folder = client, client.directory / "shop"
        self.database = "db"

    def up(self, files=None, flags="", *, status=0, folder=None):
        write(self.folder, files or {})
        (self.folder / "site/cgi-bin/upload").chmod(0o755)
        project = f"--project-directory {folder or self.folder}"
        return self.client.swarmlet(f"compose {project} up --pull never --wait-timeout 5m {flags}", status)

    def sql(self, service, statement):
        login = "PGPASSWORD=secret psql -h $(hostname -i) -U boss shop -qAt"
        script = f"until {login} -c '' 2>/dev/null; do sleep 1; done; {login} -c {shlex.quote(statement)}"
        return self.client.swarmlet(f"service exec {service} timeout 200 sh -c {shlex.quote(script)}").split()

    def check(self, theme):
        """Adds a row and its files, and finds all that were acknowledged."""
        assert self.sql(f"shop_{self.database}", "SELECT name FROM uploads ORDER BY name") == self.uploads
        until(lambda: self.get("/theme") == theme, "the site", timeout=120)
        super().check(theme)
        assert self.client.swarmlet("service exec shop_web ls /sessions").split() == self.uploads


@pytest.fixture(scope="module")
def shop():
    if reason := why_not("sshd", "ssh", "dockerd", "docker"):
        pytest.skip(reason)
    with machines_in_memory() as machines, client_of(machines) as client:
        image = client.directory / "postgres.tar"
        try:
            databases.write_root("postgres", image)
        except EngineMissing as reason:
            pytest.skip(str(reason))
        client.boot(*SERVERS)
        for name in SERVERS:
            client.sh(name, "rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf")
            client.sh(name, "systemctl enable --now docker")
            client.sh(
                name, shlex.join(databases.image("postgres").import_command("-", IMAGE)), image.read_bytes()
            )
        first, *others = (f"root@{machines.address(name)}" for name in SERVERS)
        client.swarmlet(f"swarm init {SHARED_KERNEL} --context prod --dispatcher-heartbeat 10s {first}")
        client.swarmlet(f"node add {SHARED_KERNEL} {' '.join(others)}")
        yield RemoteProject(client)


def test_uploads_survive_a_deployment(shop):
    assert "WARNING" not in shop.up(FILES)
    shop.check("1")

    said = shop.up({"site/theme": "2"})

    untracked, downtime = re.findall("WARNING: (.*)", said)
    assert untracked == "./site: replacing files that git does not track: theme"
    assert downtime.startswith("the update of shop_web interrupts port 8081")
    shop.check("2")


def test_a_subfolder_that_the_service_lists_as_data_keeps_its_uploads(shop):
    listed = SHOP.replace("# SETTINGS", "x-swarmlet: {data: [./site/uploads]}")

    assert "./site/uploads at /srv/uploads: pinned volume" in shop.up({"compose.yaml": listed})

    shop.check("2")


def test_a_checkout_without_the_configuration_is_refused(shop):
    colleague = shop.client.directory / "colleague/shop"
    shutil.copytree(shop.folder, colleague, ignore=shutil.ignore_patterns("config"))

    assert "./config was deployed with files, and is missing here" in shop.up(folder=colleague, status=1)

    shop.check("2")


def test_a_renamed_database_service_is_refused_without_remove_orphans(shop):
    text = (shop.folder / "compose.yaml").read_text().replace("  db:", "  postgres:")

    said = shop.up({"compose.yaml": text, "config/host": "postgres"}, status=1)

    assert "--remove-orphans removes it first" in said and "Nothing was changed" in said
    shop.check("2")

    shop.up(flags="--remove-orphans")

    shop.database = "postgres"
    shop.check("2")


def test_a_server_with_a_stacks_database_is_removed_only_once_the_database_has_moved(shop):
    client = shop.client
    (client.directory / "stack.yaml").write_text(STACK)
    client.swarmlet("stack deploy --resolve-image never --detach=false -c stack.yaml old")
    shop.sql("old_db", "INSERT INTO uploads SELECT generate_series(1, 500)")
    home = client.swarmlet("service ps --format '{{.Node}}' old_db").strip()
    (target,) = set(SERVERS[1:]) - {home}

    said = client.swarmlet(f"node rm --uninstall {home}", 1)

    assert f"{home} has the only current copy of the pinned volume old_data" in said
    assert shop.sql("old_db", "SELECT count(*) FROM uploads") == ["500"]

    copies = client.swarmlet("volume ls --format '{{.Name}} {{.Node}} {{.Claim}}'").splitlines()
    for name, node, *claim in (line.split() for line in copies if line.startswith(("old_", "shop_"))):
        if node == home and claim:
            client.swarmlet(f"volume move {name} {target}")
    client.swarmlet(f"node rm --uninstall {home}")

    assert shop.sql("old_db", "SELECT count(*) FROM uploads") == ["500"]
    shop.check("2")
