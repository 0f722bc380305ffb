"""Gaps in the network restart no container, on hosts with engines. One worker runs the last release."""

import pytest

from swarmlet.api.errors import SwarmletError
from swarmlet.lab import hosts
from swarmlet.lab.cluster import Lab
from tests.e2e.conftest import running_lab
from tests.engine.engine import EngineMissing
from tests.network import faults, postgres
from tests.released import sources

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(600)]

RELEASE = "216062fb"
NEW_WORKER, OLD_WORKER = "worker1", "worker2"
NODES = ("manager1", NEW_WORKER, OLD_WORKER)
STACK = f"""
x-sleeper: &sleeper
  image: postgres-test:1
  command: busybox sleep 3600
  stop_grace_period: 1s
services:
  db:
    image: postgres-test:1
    command: [/start]
    user: "70:70"
    stop_signal: SIGINT
    ports: ["{postgres.PORT}:5432"]
    volumes: ["data:/data"]
    deploy: {{update_config: {{monitor: 1s}}}}
    x-swarmlet: {{pin_volumes: true, single_writer: true}}
  web: {{<<: *sleeper, deploy: {{replicas: 3, update_config: {{monitor: 1s}}}}}}
  agent: {{<<: *sleeper, deploy: {{mode: global, update_config: {{monitor: 1s}}}}}}
volumes: {{data: {{}}}}
"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    directory = tmp_path_factory.mktemp("gaps")
    sources.extract(RELEASE, directory / "old", "swarmlet")
    try:
        hosts.require()
        postgres.write_image(directory / "image.tar")
    except (SwarmletError, EngineMissing) as reason:
        pytest.skip(str(reason))
    with running_lab("--hosts", "--managers", "1", "--workers", "2", runtime="docker") as lab:
        Lab.load(lab.directory).load_image(directory / "image.tar", "postgres-test:1")
        sources.restart_daemon(lab, OLD_WORKER, directory / "old")
        lab.until(lambda: not node_of(lab, OLD_WORKER).description.HasField("departure"), "the old daemon")
        lab.swarmlet("volume", "claim", "shop_data", NEW_WORKER)
        lab.swarmlet(
            "stack", "deploy", "--resolve-image", "never", "-c", "-", "shop", stdin=STACK, timeout=180
        )
        yield lab


@pytest.fixture(scope="module")
def writer(lab):
    """Writes through the manager's routing mesh."""
    with postgres.Writer([Lab.load(lab.directory).layout.node("manager1").address]) as writer:
        await_rows(lab, writer)
        yield writer


def node_of(lab, name):
    return next(node for node in lab.nodes("manager1") if node.description.hostname == name)


def containers(lab):
    listing = ("docker", "ps", "--format", "{{.Names}} {{.ID}}")
    return {name: sorted(lab.lab("exec", name, "--", *listing).splitlines()) for name in NODES}


def await_rows(lab, writer):
    count = len(writer.acknowledged)
    lab.until(lambda: len(writer.acknowledged) > count, "a new row", timeout=120)


def assert_all_is_as_before(lab, writer, before):
    await_rows(lab, writer)
    lab.until(lambda: containers(lab) == before, "the same containers on the same nodes")
    assert [lab.replicas(name) for name in ("shop_db", "shop_web", "shop_agent")] == ["1/1", "3/3", "3/3"]
    acknowledged = set(writer.acknowledged)
    stored = lab.until(lambda: writer.query("select n from rows"), "the rows")
    assert acknowledged <= set(map(int, stored.split()))


@pytest.mark.parametrize("name", [NEW_WORKER, OLD_WORKER])
def test_a_worker_that_was_down_keeps_its_containers_and_the_stand_ins_go(lab, writer, name):
    before = containers(lab)

    def has_stand_in():
        nodes = [task["Node"] for task in lab.tasks("shop_web")]
        return len(nodes) == 3 and name not in nodes

    with faults.cut(faults.site_of(Lab.load(lab.directory)), name):
        lab.until(has_stand_in, "a stand-in")
        assert "node down: heartbeat failure" in lab.swarmlet("service", "ps", "--no-trunc", "shop_web")

    assert_all_is_as_before(lab, writer, before)
    assert "Silent:" in lab.swarmlet("node", "inspect", "--pretty", name)


def test_the_only_manager_marks_no_worker_down_for_a_gap_of_its_own(lab, writer):
    before, hosted = containers(lab), Lab.load(lab.directory)
    log = hosted.layout.node("manager1").log
    begin = len(log.read_text())

    with faults.cut(faults.site_of(hosted), "manager1"):
        lab.until(lambda: "suspects its own link" in log.read_text()[begin:], "the manager's suspicion")

    assert_all_is_as_before(lab, writer, before)
    assert "node is down" not in log.read_text()[begin:]
