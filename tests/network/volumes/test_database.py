"""A pinned PostgreSQL keeps every acknowledged row, on three hosts with engines."""

import io
import json
import os
import pty
import subprocess
import sys
import tarfile

import pytest

from swarmlet.lab.cluster import Lab
from tests.e2e.labs import running_hosts
from tests.network import postgres
from tests.network.postgres_stack import PostgresStack, load_image

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(600)]

NODES = ("manager1", "manager2", "manager3")
STACK = f"""
services:
  db:
    image: postgres-test:1
    command: [/start]
    user: "70:70"
    stop_signal: SIGINT
    ports: ["{postgres.PORT}:5432"]
    volumes: ["data:/data"]
    deploy: {{update_config: {{monitor: 1s}}, restart_policy: {{delay: 1s}}}}
    x-swarmlet: {{pin_volumes: true, single_writer: true}}
volumes: {{data: {{}}}}
"""


@pytest.fixture(scope="module")
def shop():
    with running_hosts("--managers", "3", images=[]) as lab:
        hosted = Lab.load(lab.directory)
        load_image(lab)
        lab.lab("exec", "manager2", "--", "docker", "volume", "create", "shop_data")
        with postgres.Writer([node.address for node in hosted.layout.nodes]) as writer:
            shop = PostgresStack(lab, writer)
            lab.until(shop.copies, "the volume that was made by hand")
            shop.deploy(STACK)
            shop.assert_serves_all_rows_on("manager2")
            yield shop


def test_a_database_stays_on_its_node_through_a_reboot_and_drain_and_outlives_its_stack(shop):
    lab, home = shop.lab, shop.home()

    def waits(why):
        shop.assert_waits(f"waits for {home}, which has its volume shop_data (the node is {why})")

    lab.lab("kill", home)
    lab.use_live_manager()
    waits("down")
    lab.recover_nodes()
    shop.assert_serves_all_rows_on(home)

    output = lab.swarmlet("node", "update", "--availability", "drain", home, errors=True)
    assert f"service shop_db stops, and waits for {home}, which has its data" in output
    waits("drained")
    lab.swarmlet("stack", "rm", "shop")
    lab.swarmlet("node", "update", "--availability", "active", home)
    shop.deploy(STACK)
    shop.assert_serves_all_rows_on(home)


def test_database_moves_and_its_old_copy_stays_until_it_is_removed(shop):
    lab, source, target = shop.lab, shop.home(), shop.free_node()

    output = lab.swarmlet("volume", "move", "shop_data", target, timeout=180)

    assert f"swarmlet volume rm --node {source} shop_data" in output
    shop.assert_serves_all_rows_on(target)
    assert shop.copies() == {source: "", target: "pinned"}
    assert shop.copies(column="Copy") == {source: "superseded", target: "current"}
    refusal = lab.swarmlet("volume", "claim", "shop_data", source, fails=True)
    assert f"superseded by the copy on {target} at 20" in refusal
    (found,) = json.loads(lab.swarmlet("volume", "inspect", "shop_data"))
    assert (found["Node"], found["Services"]) == (target, ["shop_db"]) and found["Size"] > 10**7
    assert "has a volume shop_data already" in lab.swarmlet("volume", "move", "shop_data", source, fails=True)
    assert "choose one with --node" in lab.swarmlet("volume", "rm", "shop_data", fails=True)
    assert "in use by service shop_db" in lab.swarmlet(
        "volume", "rm", "--node", target, "shop_data", fails=True
    )
    lab.swarmlet("volume", "rm", "--node", source, "shop_data")
    lab.until(lambda: shop.copies() == {target: "pinned"}, "one copy")


def test_a_second_server_is_not_started_on_a_databases_volume(shop):
    lab, home = shop.lab, shop.home()
    socket = Lab.load(lab.directory).layout.node(home).docker_socket
    docker = ("exec", home, "--", "docker", "-H", f"unix://{socket}")

    refusals = [
        lab.swarmlet("service", "run", "shop_db", fails=True),
        lab.swarmlet("service", "scale", "shop_db=2", fails=True),
        lab.swarmlet("service", "update", "--dry-run", "--replicas", "2", "shop_db", fails=True),
        lab.lab(*docker, "service", "scale", "shop_db=2", fails=True),
    ]

    assert all("is the single writer of volume shop_data" in refusal for refusal in refusals), refusals
    assert "pg" in lab.swarmlet("service", "run", "shop_db", "busybox", "ls", "/data").split()
    shop.assert_serves_all_rows_on(home)


def test_single_writer_waits_for_a_replica_that_only_the_engine_knows(shop):
    lab, home = shop.lab, shop.home()
    docker = ("exec", home, "--", "docker")
    label = "com.docker.swarm.task.name=shop_db.1.earlier"
    options = ("-d", "--name", "earlier", "--label", label, "-v", "shop_data:/data", "postgres-test:1")
    lab.lab(*docker, "run", *options, "/bin/busybox", "sleep", "600")

    lab.swarmlet("service", "update", "--detach", "--force", "--update-order", "start-first", "shop_db")

    def is_waiting():
        ids = lab.swarmlet("service", "ps", "-q", "shop_db").split()
        return "end of container shop_db.1.earlier" in lab.swarmlet("inspect", *ids)

    lab.until(is_waiting, "the new task waiting")
    lab.lab(*docker, "rm", "--force", "earlier")
    shop.assert_serves_all_rows_on(home)


def test_an_undeclared_second_writer_prompts_on_a_terminal_and_warns_otherwise(shop):
    lab = shop.lab
    program = ("postgres-test:1", "/bin/busybox", "sh", "-c", "[ -e /d/x ] && exit; >/d/x; busybox sleep 600")
    lab.create("files", "--pin-volumes", "--mount", "source=files,target=/d", *program)

    def answered(answer, *words):
        ours, theirs = pty.openpty()
        os.write(ours, answer)
        command = [sys.executable, "-m", "swarmlet", "-H", lab.host, "service", *words]
        status = subprocess.run(command, stdin=theirs, stdout=theirs, stderr=theirs, timeout=60).returncode
        os.close(theirs)
        with os.fdopen(ours, "rb", buffering=0) as terminal:
            return status, terminal.read(4096).count(b"can destroy a database")

    assert "a second time on its volume files" in lab.swarmlet("service", "run", "files", errors=True)
    assert answered(b"n\n", "run", "files") == answered(b"\n", "scale", "files=2") == (1, 1)
    assert lab.replicas("files") == "1/1"
    assert answered(b"y\n", "run", "files") == answered(b"y\n", "scale", "-d", "files=2") == (0, 1)
    lab.swarmlet("service", "rm", "files")


def an_archive(name, data=b"", **fields):
    entry, archive = tarfile.TarInfo(name), io.BytesIO()
    entry.size = len(data)
    for field, value in fields.items():
        setattr(entry, field, value)
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        tar.addfile(entry, io.BytesIO(data))
    return archive.getvalue()


def test_volume_is_imported_and_exported_through_any_manager(shop, tmp_path):
    data = os.urandom(3 << 20)
    shop.lab.host = next(node["host"] for node in shop.lab.status().values() if not node["leader"])
    importing = ("volume", "import", "--node", "manager3", "photos", "-")

    refused = shop.lab.binary(*importing, stdin=an_archive("link", type=tarfile.SYMTYPE, linkname="/etc"))
    assert b"outside the volume" in refused.stderr and refused.returncode == 1
    assert shop.lab.binary(*importing, stdin=an_archive("one", data, uid=7)).stdout == b"photos\n"
    assert b"has a volume photos already" in shop.lab.binary(*importing, stdin=an_archive("two")).stderr
    shop.lab.until(lambda: shop.copies("photos"), "the volume in the list")
    shop.lab.swarmlet("volume", "export", "--output", str(tmp_path / "photos.tar"), "photos")

    with tarfile.open(tmp_path / "photos.tar") as tar:
        assert tar.getnames() == [".", "./one"]
        assert (tar.getmember("./one").uid, tar.extractfile("./one").read()) == (7, data)
    volumes = shop.lab.lab("exec", "manager3", "--", "docker", "volume", "ls", "-q").split()
    assert set(volumes) <= {"files", "photos", "shop_data"}


@pytest.mark.parametrize("victim", ["source", "target", "leader", "nobody, but it is cancelled"])
def test_power_loss_during_a_move_leaves_one_complete_copy_in_use(shop, victim):
    lab = shop.lab
    ballast = "[ -e /data/ballast ] || busybox dd if=/dev/urandom of=/data/ballast bs=1M count=600"
    lab.swarmlet("service", "exec", "shop_db", "busybox", "sh", "-c", ballast)
    if shop.home() == lab.leader():
        lab.swarmlet("volume", "move", "shop_data", shop.free_node(), timeout=300)
    leader, source = lab.leader(), shop.home()
    target = shop.free_node(but=[leader])

    lab.swarmlet("volume", "move", "--detach", "shop_data", target)
    lab.until(lambda: shop.copies()[source] != "moving (0%)", "a copy under way")
    assert shop.copies()[source].startswith("moving")
    if killed := {"source": source, "target": target, "leader": leader}.get(victim):
        lab.lab("kill", killed)
        lab.use_live_manager()
    else:
        lab.swarmlet("volume", "move", "--cancel", "shop_data")
    lab.until(lambda: not shop.copies()[source].startswith("moving"), "the move's end", timeout=300)
    lab.recover_nodes()

    move = json.loads(lab.swarmlet("volume", "inspect", "shop_data"))[0]["Claim"]["Move"]
    assert ("Error" in move) == (victim != "leader"), move
    shop.assert_serves_all_rows_on(target if victim == "leader" else source)
    volumes = ("exec", target, "--", "docker", "volume", "ls", "-q", "-f", "label=io.swarmlet.staging")
    lab.until(lambda: not lab.lab(*volumes).strip(), "no half copy")


def test_released_volume_does_not_start_the_database_on_an_old_copy(shop):
    lab, old, new = shop.lab, shop.home(), shop.free_node()
    lab.swarmlet("volume", "move", "shop_data", new, timeout=300)
    shop.assert_serves_all_rows_on(new)
    lab.lab("kill", new)
    lab.use_live_manager()
    shop.assert_waits("(the node is down)")

    warning = lab.swarmlet("volume", "release", "shop_data", errors=True)

    assert f"{old} (superseded by the copy on {new}" in warning
    shop.assert_waits("was superseded by the copy on")
    lab.recover_nodes()
    lab.swarmlet("volume", "claim", "shop_data", new)
    shop.assert_serves_all_rows_on(new)


def test_a_restored_swarm_does_not_start_the_database_on_the_stale_copy_left_by_a_move(shop, tmp_path):
    lab, old, new, backup = shop.lab, shop.home(), shop.free_node(), str(tmp_path / "swarm.backup")
    lab.swarmlet("system", "backup", "--insecure", backup)
    lab.swarmlet("volume", "move", "shop_data", new, timeout=300)
    shop.assert_serves_all_rows_on(new)
    for name in NODES:
        lab.swarmlet("swarm", "leave", "--force", node=name)
    lab.lab("kill", old)
    lab.lab("start", old)

    lab.swarmlet("system", "restore", backup, node=old)
    lab.host = lab.status()[old]["host"]
    join = lab.swarmlet("swarm", "join-token", "manager").split()
    for name in (name for name in NODES if name != old):
        lab.swarmlet("swarm", "join", *join[join.index("--token") :][:3], node=name)

    shop.assert_waits(f"its volume shop_data on {old} was superseded by the copy on {new}")
    lab.swarmlet("volume", "claim", "shop_data", new)
    shop.assert_serves_all_rows_on(new)

    lab.swarmlet("volume", "claim", "--force", "shop_data", old)
    shop.until(lambda: [task["Node"] for task in lab.tasks("shop_db")] == [old], "it runs on the chosen copy")
