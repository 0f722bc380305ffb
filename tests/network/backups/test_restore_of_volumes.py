"""`volume restore` on three hosts with engines, restic, Garage and PostgreSQL. The tests run in order."""

from datetime import UTC, datetime

import pytest

from swarmlet.lab.cluster import Lab
from tests.network import postgres
from tests.network.backup_lab import running_site
from tests.network.postgres_stack import PSQL, PostgresStack, load_image

pytestmark = [pytest.mark.slow, pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(900)]

NODES = ("manager1", "manager2", "manager3")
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


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with running_site(tmp_path_factory.mktemp("restore"), "--managers", "3") as site:
        site.lab.swarmlet("swarm", "update", "--backup-keep", "last=10")
        yield site


@pytest.fixture(scope="module")
def shop(site):
    lab = site.lab
    load_image(lab, ["pg_dump"])
    shop = PostgresStack(
        lab, postgres.Writer([node.address for node in Lab.load(lab.directory).layout.nodes])
    )
    shop.deploy(STACK)
    shop.until(lambda: shop.writer.query("insert into rows values (1), (2)"), "the database")
    shop.inside("shop_web", "echo first >/data/photo; busybox head -c 30000000 /dev/urandom >/data/film")
    for node in NODES:
        lab.shell(node, f"docker run --rm -v shop_local:/l postgres-test:1 sh -c 'echo {node} >/l/name'")
    site.back_up()
    return shop


def set_restore_command(shop, command):
    shop.lab.swarmlet("service", "update", "-d", "--backup-restore-command", command, "shop_db")


def test_a_restore_brings_back_earlier_files_and_keeps_a_copy_of_the_current_ones(site, shop):
    before, home = datetime.now(UTC), shop.node_of("shop_web")
    shop.inside("shop_web", "echo second >/data/photo")
    site.back_up("shop_web")
    shop.inside("shop_web", "echo unsaved >/data/photo")

    output = site.restore("--at", before.isoformat(), "shop_uploads")

    assert shop.inside("shop_web", "cat /data/photo; busybox stat -c '%u %a' /data") == "first\n70 2750"
    kept = output.split(f"volume rm --node {home} ")[1].split()[0]
    assert shop.lab.shell(home, f"docker run --rm -v {kept}:/old postgres-test:1 cat /old/photo") == "unsaved"
    assert "its oldest is of" in site.restore("--at", "24h", "shop_uploads", fails=True)
    assert f"volume restore --from {kept} shop_uploads" in output
    site.restore("--from", kept, "shop_uploads")
    assert shop.inside("shop_web", "cat /data/photo") == "unsaved"
    assert site.leftovers() == []


def test_a_dump_is_loaded_into_a_new_volume_on_another_node(site, shop):
    other = next(node for node in NODES if node != shop.node_of("shop_db"))
    shop.writer.query("insert into rows values (3)")

    assert "from the dump of" in site.restore("--node", other, "shop_data")

    assert shop.stored_rows() == [1, 2] and shop.node_of("shop_db") == other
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
def test_a_bad_restore_command_leaves_the_live_database_alone(site, shop, command, reason):
    shop.writer.query("insert into rows values (4)")
    rows, tasks = shop.stored_rows(), [task["ID"] for task in shop.lab.tasks("shop_db")]
    set_restore_command(shop, command)

    assert reason in site.restore("shop_data", fails=True)

    assert shop.stored_rows() == rows and [task["ID"] for task in shop.lab.tasks("shop_db")] == tasks
    assert site.leftovers() == []


def test_a_wrong_password_and_an_unreachable_repository_are_reported(site, shop):
    photo = shop.inside("shop_web", "cat /data/photo")
    wrong = site.garage.credentials.replace("RESTIC_PASSWORD=", "RESTIC_PASSWORD=x")
    site.set_secret(wrong)
    assert "is not the password" in site.restore("shop_uploads", fails=True)
    site.set_secret(site.garage.credentials)

    site.garage.stop()
    try:
        assert "connection refused" in site.restore("shop_uploads", fails=True)
    finally:
        site.garage.start()

    assert shop.inside("shop_web", "cat /data/photo") == photo


def test_a_restore_on_a_node_without_disk_space_is_refused(site, shop):
    small = next(node for node in NODES if node not in (shop.node_of("shop_web"), shop.node_of("shop_db")))
    volumes = shop.lab.shell(small, "docker info -f '{{.DockerRootDir}}'") + "/volumes"
    shop.lab.shell(small, f"mount -t tmpfs -o size=20m tmpfs {volumes}")
    try:
        assert f"node {small} has no room" in site.restore("--node", small, "shop_uploads", fails=True)
    finally:
        shop.lab.shell(small, f"umount {volumes}")


def test_a_nodes_own_copy_is_restored_once_no_task_uses_it(site, shop):
    assert "first stop it there" in site.restore("--node", "manager1", "shop_local", fails=True)
    shop.lab.swarmlet("service", "update", "--constraint-add", "node.hostname!=manager1", "shop_agent")
    shop.lab.until(lambda: "shop_agent" not in shop.lab.shell("manager1", "docker ps"), "the task stopped")

    site.restore("--node", "manager1", "--origin", "manager2", "shop_local")

    assert (
        shop.lab.shell("manager1", "docker run --rm -v shop_local:/l postgres-test:1 cat /l/name")
        == "manager2"
    )


@pytest.mark.parametrize("lost", ["client", "leader", "target"])
def test_a_restore_works_after_an_earlier_one_was_interrupted_by_a_failure(site, shop, lost):
    lab = shop.lab
    leader = lab.leader()
    target, bystander = (node for node in NODES if node != leader)
    lab.host = lab.status()[bystander]["host"]
    shop.lab.until(lambda: shop.writer.query("insert into rows values (5)"), "the database")
    rows = shop.stored_rows()
    set_restore_command(shop, f"{PSQL} && echo >/data/loaded && sleep 600")

    with site.start_restore("--node", target, "shop_data") as interrupted:
        volumes = shop.lab.shell(target, "docker info -f '{{.DockerRootDir}}'") + "/volumes"
        is_loaded = f"ls {volumes}/shop_data.swarmlet-restore/_data/loaded 2>/dev/null || true"
        try:
            lab.until(lambda: shop.lab.shell(target, is_loaded), "the dump loaded", timeout=120)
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
    lab.recover_nodes()

    assert shop.stored_rows() == rows
    set_restore_command(shop, PSQL)
    lab.until(
        lambda: "run" not in shop.lab.shell(target, "docker ps --format '{{.Names}}'"),
        "the one-off task gone",
    )
    lab.until(lambda: not site.leftovers(), "the half-filled volume removed", timeout=120)
    site.restore("--node", target, "shop_data")
    assert shop.stored_rows() == [1, 2] and site.leftovers() == []


def test_a_volume_of_a_lost_node_comes_back_on_another_and_the_old_copy_stays_unused(site, shop):
    lab, home = shop.lab, shop.node_of("shop_web")
    lab.lab("kill", home)
    lab.use_live_manager()
    lab.until(lambda: "Down" in lab.swarmlet("node", "ls"), f"{home} down", timeout=90)

    site.restore("shop_uploads")

    assert shop.inside("shop_web", "cat /data/photo") == "second"
    lab.recover_nodes()
    assert shop.node_of("shop_web") != home
    copies = lab.rows("volume", "ls", "-f", "name=shop_uploads", "-f", f"node={home}")
    assert all("superseded" in copy["Copy"] for copy in copies)
