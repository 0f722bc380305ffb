"""A pinned service finds its data again, on hosts with engines."""

import pytest

from swarmlet.api.errors import SwarmletError
from swarmlet.lab import hosts
from swarmlet.lab.cluster import Lab
from tests.e2e.conftest import running_lab
from tests.engine.engine import EngineMissing, root_file_system

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(400)]

STACK = """
services:
  db:
    image: pinned-test:1
    command: [busybox, sleep, "3600"]
    stop_grace_period: 0s
    volumes: ["data:/data"]
    deploy: {update_config: {monitor: 1s}}
    x-swarmlet: {pin_volumes: true}
volumes: {data: {}}
"""


@pytest.fixture
def lab(tmp_path):
    try:
        hosts.require()
        (tmp_path / "image.tar").write_bytes(root_file_system())
    except (SwarmletError, EngineMissing) as reason:
        pytest.skip(str(reason))
    with running_lab("--hosts", "--managers", "1", "--workers", "1", runtime="docker") as lab:
        Lab.load(lab.directory).load_image(tmp_path / "image.tar", "pinned-test:1")
        yield lab


def test_existing_volume_is_claimed_and_waited_for_through_a_reboot_and_a_new_stack(lab):
    def deploy():
        lab.swarmlet("stack", "deploy", "--resolve-image", "never", "-c", "-", "shop", stdin=STACK)

    def in_task(script):
        lab.until(lambda: lab.tasks("shop_db"), "a running task", timeout=120)
        return lab.swarmlet("service", "exec", "shop_db", "busybox", "sh", "-c", script)

    lab.lab("exec", "worker1", "--", "docker", "volume", "create", "shop_data")
    lab.until(lambda: lab.rows("volume", "ls"), "the volume in the list", timeout=20)
    deploy()
    in_task("echo row >/data/rows && busybox sync")
    (row,) = lab.rows("volume", "ls")
    assert (row["Name"], row["Node"], row["Claim"], row["Services"]) == (
        "shop_data",
        "worker1",
        "pinned",
        "shop_db",
    )

    lab.lab("kill", "worker1")
    waits = "waits for worker1, which has its volume shop_data (the node is down)"
    lab.until(lambda: waits in lab.swarmlet("service", "ps", "--no-trunc", "shop_db"), "a waiting task")
    lab.lab("start", "worker1")
    assert in_task("busybox cat /data/rows") == "row\n"

    lab.swarmlet("stack", "rm", "shop")
    deploy()
    assert in_task("busybox cat /data/rows") == "row\n"

    said = lab.swarmlet("node", "update", "--availability", "drain", "worker1", errors=True)
    assert "the node has the pinned volume shop_data" in said
    assert "without that data" in lab.swarmlet("volume", "release", "shop_data", errors=True)
    lab.until(lambda: [task["Node"] for task in lab.tasks("shop_db")] == ["manager1"], "a task elsewhere")
