"""`volume restore` on three hosts with engines, restic, Garage and PostgreSQL. The tests run in order."""

import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

from swarmlet.api.errors import SwarmletError
from swarmlet.lab import hosts
from swarmlet.lab.cluster import Lab
from tests.e2e.conftest import Commands, running_lab
from tests.engine.engine import EngineMissing
from tests.network import postgres, restic

pytestmark = [pytest.mark.slow, pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(900)]

NODES = ("manager1", "manager2", "manager3")
PSQL = "psql -h 127.0.0.1 -U postgres -q -v ON_ERROR_STOP=1"
STACK = f"""
services:
  db:
    image: postgres-test:1
    command: [/start]
    user: "70:70"
    stop_signal: SIGINT
    environment: ["PATH=/bin:PROGRAMS"]
    ports: ["{postgres.PORT}:5432"]
    volumes: ["data:/data"]
    deploy: {{update_config: {{monitor: 1s}}}}
    x-swarmlet:
      pin_volumes: true
      backup:
        cron: 0 3 1 1 *
        command: pg_dump -h 127.0.0.1 -U postgres --clean --if-exists
        restore_command: {PSQL}
  web:
    image: postgres-test:1
    command: sleep 3600
    user: "70:70"
    stop_grace_period: 1s
    volumes: ["uploads:/data"]
    deploy: {{update_config: {{monitor: 1s}}}}
    x-swarmlet: {{pin_volumes: true, backup: {{cron: 0 3 1 1 *}}}}
  agent:
    image: postgres-test:1
    command: sleep 3600
    stop_grace_period: 1s
    volumes: ["local:/local"]
    deploy: {{mode: global, update_config: {{monitor: 1s, parallelism: 0}}}}
    x-swarmlet: {{backup: {{cron: 0 3 1 1 *}}}}
volumes: {{data: {{}}, uploads: {{}}, local: {{}}}}
"""


@dataclass
class Shop:
    lab: Commands
    garage: restic.Garage
    database: postgres.Writer

    def web(self, script):
        return self.lab.swarmlet("service", "exec", "shop_web", "sh", "-c", script).strip()

    def on(self, node, script):
        return self.lab.lab("exec", node, "--", "sh", "-c", script).strip()

    def restore(self, *words, **options):
        return self.lab.swarmlet("volume", "restore", *words, errors=True, timeout=300, **options)

    def start_restore(self, *words):
        """Returns the command once the filling has begun."""
        command = [sys.executable, "-m", "swarmlet", "-H", self.lab.host, "volume", "restore", *words]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        assert "Restoring" in process.stdout.readline()
        return process

    def back_up(self, *services):
        self.lab.swarmlet("backup", "now", *services, timeout=300)

    def rows(self):
        return self.lab.until(lambda: self.database.query("select n from rows order by n"), "rows").split()

    def set_restore_command(self, command):
        self.lab.swarmlet("service", "update", "-d", "--backup-restore-command", command, "shop_db")

    def node_of(self, service):
        (task,) = self.lab.until(lambda: self.lab.tasks(service), f"a task of {service}", timeout=120)
        return task["Node"]

    def leftovers(self):
        claims = self.lab.swarmlet("volume", "ls", "--format", "{{if .Claim}}{{.Name}}{{end}}").split()
        volumes = [name for node in NODES for name in self.on(node, "docker volume ls -q").split()]
        return [name for name in (*claims, *volumes) if "swarmlet-restore" in name]


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    directory = tmp_path_factory.mktemp("restore")
    try:
        hosts.require()
        postgres.write_image(directory / "postgres.tar", ["pg_dump"])
        restic.write_image(directory / "restic.tar")
        restic.program("garage")
    except (SwarmletError, EngineMissing) as reason:
        pytest.skip(str(reason))
    with running_lab("--hosts", "--managers", "3", runtime="docker") as lab:
        hosted = Lab.load(lab.directory)
        hosted.load_image(directory / "postgres.tar", "postgres-test:1")
        hosted.load_image(directory / "restic.tar", restic.IMAGE)
        with restic.Garage(directory / "garage", restic.gateway(hosted)) as garage:
            lab.swarmlet("secret", "create", "backup", "-", stdin=garage.credentials)
            repository = ("--backup-to", garage.url, "--backup-secret", "backup", "--backup-keep", "last=10")
            lab.swarmlet("swarm", "update", *repository, "--backup-image", restic.IMAGE)
            lab.swarmlet(
                "stack",
                "deploy",
                "--resolve-image",
                "never",
                "-c",
                "-",
                "shop",
                stdin=STACK.replace("PROGRAMS", str(postgres.programs())),
                timeout=300,
            )
            shop = Shop(lab, garage, postgres.Writer([node.address for node in hosted.layout.nodes]))
            lab.until(lambda: shop.database.query("insert into rows values (1), (2)"), "the database")
            shop.web("echo first >/data/photo; busybox head -c 30000000 /dev/urandom >/data/film")
            for node in NODES:
                shop.on(
                    node, f"docker run --rm -v shop_local:/l postgres-test:1 sh -c 'echo {node} >/l/name'"
                )
            shop.back_up()
            yield shop


def test_files_of_an_earlier_time_come_back_and_the_present_ones_are_kept(shop):
    before, home = datetime.now(UTC), shop.node_of("shop_web")
    shop.web("echo second >/data/photo")
    shop.back_up("shop_web")
    shop.web("echo unsaved >/data/photo")

    output = shop.restore("--at", before.isoformat(), "shop_uploads")

    assert shop.web("cat /data/photo; busybox stat -c '%u %a' /data") == "first\n70 2750"
    kept = output.split(f"volume rm --node {home} ")[1].split()[0]
    assert shop.on(home, f"docker run --rm -v {kept}:/old postgres-test:1 cat /old/photo") == "unsaved"
    assert "its oldest is of" in shop.restore("--at", "24h", "shop_uploads", fails=True)
    assert f"volume restore --from {kept} shop_uploads" in output
    shop.restore("--from", kept, "shop_uploads")
    assert shop.web("cat /data/photo") == "unsaved"
    assert shop.leftovers() == []


def test_a_dump_is_loaded_into_a_new_volume_on_another_node(shop):
    other = next(node for node in NODES if node != shop.node_of("shop_db"))
    shop.database.query("insert into rows values (3)")

    assert "from the dump of" in shop.restore("--node", other, "shop_data")

    assert shop.rows() == ["1", "2"] and shop.node_of("shop_db") == other
    assert "superseded" in shop.lab.swarmlet("volume", "ls", "-f", "name=shop_data")


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (f"{PSQL} -c 'delete from rows'; echo no such role >&2; exit 3", "status 3:\nno such role"),
        (PSQL.replace("127.0.0.1", "shop_db"), "shop_db"),
        ("", "--backup-restore-command"),
    ],
    ids=["fails", "names the live database", "is missing"],
)
def test_a_bad_restore_command_leaves_the_live_database_alone(shop, command, reason):
    shop.database.query("insert into rows values (4)")
    rows, tasks = shop.rows(), [task["ID"] for task in shop.lab.tasks("shop_db")]
    shop.set_restore_command(command)

    assert reason in shop.restore("shop_data", fails=True)

    assert shop.rows() == rows and [task["ID"] for task in shop.lab.tasks("shop_db")] == tasks
    assert shop.leftovers() == []


def test_a_wrong_password_and_a_repository_that_is_away_are_named(shop):
    photo = shop.web("cat /data/photo")
    wrong = shop.garage.credentials.replace("RESTIC_PASSWORD=", "RESTIC_PASSWORD=x")
    shop.lab.swarmlet("secret", "update", "backup", "-", stdin=wrong)
    assert "is not the password" in shop.restore("shop_uploads", fails=True)
    shop.lab.swarmlet("secret", "update", "backup", "-", stdin=shop.garage.credentials)

    shop.garage.stop()
    try:
        assert "connection refused" in shop.restore("shop_uploads", fails=True)
    finally:
        shop.garage.start()

    assert shop.web("cat /data/photo") == photo


def test_a_node_without_room_is_refused(shop):
    small = next(node for node in NODES if node not in (shop.node_of("shop_web"), shop.node_of("shop_db")))
    volumes = shop.on(small, "docker info -f '{{.DockerRootDir}}'") + "/volumes"
    shop.on(small, f"mount -t tmpfs -o size=20m tmpfs {volumes}")
    try:
        assert f"node {small} has no room" in shop.restore("--node", small, "shop_uploads", fails=True)
    finally:
        shop.on(small, f"umount {volumes}")


def test_a_nodes_own_copy_is_restored_once_no_task_uses_it(shop):
    assert "first stop it there" in shop.restore("--node", "manager1", "shop_local", fails=True)
    shop.lab.swarmlet("service", "update", "--constraint-add", "node.hostname!=manager1", "shop_agent")
    shop.lab.until(lambda: "shop_agent" not in shop.on("manager1", "docker ps"), "the task stopped")

    shop.restore("--node", "manager1", "--origin", "manager2", "shop_local")

    assert shop.on("manager1", "docker run --rm -v shop_local:/l postgres-test:1 cat /l/name") == "manager2"


@pytest.mark.parametrize("lost", ["client", "leader", "target"])
def test_the_next_restore_works_after_a_loss_during_one(shop, lost):
    lab = shop.lab
    leader = lab.leader()
    target, bystander = (node for node in NODES if node != leader)
    lab.host = lab.status()[bystander]["host"]
    shop.lab.until(lambda: shop.database.query("insert into rows values (5)"), "the database")
    rows = shop.rows()
    shop.set_restore_command(f"{PSQL} && echo >/data/loaded && sleep 600")

    with shop.start_restore("--node", target, "shop_data") as interrupted:
        volumes = shop.on(target, "docker info -f '{{.DockerRootDir}}'") + "/volumes"
        is_loaded = f"ls {volumes}/shop_data.swarmlet-restore/_data/loaded 2>/dev/null || true"
        try:
            lab.until(lambda: shop.on(target, is_loaded), "the dump loaded", timeout=120)
        except AssertionError:
            interrupted.kill()
            raise
        if lost == "client":
            interrupted.kill()
        else:
            lab.lab("kill", leader if lost == "leader" else target)
            output = interrupted.communicate(timeout=120)[0]
            assert (
                interrupted.returncode == 1
                and ("a manager was lost" if lost == "leader" else target) in output
            )
            assert "Volume shop_data is unchanged" in output
    lab.mend()

    assert shop.rows() == rows
    shop.set_restore_command(PSQL)
    lab.until(
        lambda: "run" not in shop.on(target, "docker ps --format '{{.Names}}'"), "the one-off task gone"
    )
    lab.until(lambda: not shop.leftovers(), "the half-filled volume removed", timeout=120)
    shop.restore("--node", target, "shop_data")
    assert shop.rows() == ["1", "2"] and shop.leftovers() == []


def test_a_volume_of_a_lost_node_comes_back_on_another_and_the_old_copy_stays_unused(shop):
    lab, home = shop.lab, shop.node_of("shop_web")
    lab.lab("kill", home)
    lab.use_live_manager()
    lab.until(lambda: "Down" in lab.swarmlet("node", "ls"), f"{home} down", timeout=90)

    shop.restore("shop_uploads")

    assert shop.web("cat /data/photo") == "second"
    lab.mend()
    assert shop.node_of("shop_web") != home
    copies = lab.rows("volume", "ls", "-f", "name=shop_uploads", "-f", f"node={home}")
    assert all("superseded" in copy["Copy"] for copy in copies)
