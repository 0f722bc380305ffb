"""The main job on the engines, network tools and Pythons of three Debians: one short scenario for each.

All other labs run the current one. This file covers Debian 12 with Engine 20.10 in CI, and Debian 13 with
`-m slow`.
"""

import asyncio
import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from swarmlet.lab.loadgen import LoadGenerator
from tests import debians
from tests.e2e.labs import Commands, running_hosts

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(240)]

NODES = ("manager1", "worker1")
IMAGE = "story:1"
TRIXIE = pytest.param("trixie", marks=pytest.mark.slow)
REQUESTS_PER_SECOND = 60.0
SERVER = 'busybox mkdir -p /www && echo "$VERSION $HOSTNAME" > /www/index.html && exec httpd -f -p 80 -h /www'


@dataclass
class Story:
    commands: Commands
    release: str

    def on(self, node: str, *command: str) -> str:
        return self.commands.lab("exec", node, "--", *command).strip()

    def urls(self, port: int) -> list[str]:
        return [f"http://{node['address']}:{port}/" for node in self.commands.status().values()]

    async def answers(self, port: int) -> int:
        """How many of the hosts answer at a published port."""
        return (await LoadGenerator(self.urls(port), rate=1, timeout=2.0).once()).ok


@pytest.fixture(scope="module", params=[debians.CURRENT, TRIXIE, debians.MACHINE])
def story(request: pytest.FixtureRequest) -> Iterator[Story]:
    size = ("--managers", "1", "--workers", str(len(NODES) - 1))
    with running_hosts(*size, images=[IMAGE], debian=request.param) as commands:
        yield Story(commands, request.param)


def test_the_hosts_run_the_requested_debian_release(story: Story) -> None:
    root = debians.root(story.release) or Path("/")
    assert story.on("worker1", "cat", "/etc/os-release") == (root / "etc/os-release").read_text().strip()
    engine = json.loads(story.on("worker1", "docker", "version", "--format", "{{json .Server}}"))
    (node,) = json.loads(story.commands.swarmlet("node", "inspect", "worker1"))
    assert node["Description"]["Engine"]["EngineVersion"] == engine["Version"]
    if story.release == debians.CURRENT:
        assert engine["MinAPIVersion"] == "1.44"
        assert "io.containerd.snapshotter" in story.on("worker1", "docker", "info")


@pytest.mark.parametrize("story", [debians.CURRENT], indirect=True)
def test_the_disk_where_containerd_has_the_images_is_watched(story: Story) -> None:
    layers = story.commands.directory / "worker1" / "containerd" / "io.containerd.snapshotter.v1.overlayfs"

    def disk():
        return json.loads(story.commands.swarmlet("node", "inspect", "worker1"))[0]["Description"]["Disk"]

    story.on("worker1", "sh", "-ec", f"mount -t tmpfs -o size=1M full {layers}; fallocate -l 1M {layers}/all")
    try:
        story.commands.until(lambda: disk().get("NearlyFull"), "a full disk of images")
    finally:
        story.on("worker1", "umount", str(layers))
    story.commands.until(lambda: not disk().get("NearlyFull"), "room again")


@pytest.mark.parametrize("story", [debians.CURRENT, TRIXIE], indirect=True)
def test_a_file_written_on_one_host_is_invisible_to_the_others(story: Story) -> None:
    story.on("worker1", "touch", "/etc/changed")

    assert story.on("worker1", "ls", "/etc/changed") == "/etc/changed"
    assert story.on("manager1", "find", "/etc", "-name", "changed") == ""
    assert not (debians.ROOTS / story.release / "etc/changed").exists()


async def test_a_service_answers_by_its_name_and_at_its_port_on_every_host(story: Story) -> None:
    story.commands.swarmlet("network", "create", "-d", "overlay", "--attachable", "front")
    health_check = ("--health-cmd", "busybox wget -q -O /dev/null http://127.0.0.1/")
    story.commands.create(
        "web",
        *("--network", "front", "-p", "8080:80", "--env", "VERSION=1"),
        *(*health_check, "--health-interval", "1s", IMAGE, "sh", "-c", SERVER),
        replicas=len(NODES),
    )

    (service,) = json.loads(story.commands.swarmlet("service", "inspect", "web"))
    addresses = {each["Addr"].partition("/")[0] for each in service["Endpoint"]["VirtualIPs"]}
    for node in NODES:
        guest = ("docker", "run", "--rm", "--network", "front", IMAGE, "busybox", "sh", "-c")
        output = story.on(node, *guest, "busybox nslookup web; busybox wget -q -O - http://web/")
        assert any(f"Address: {address}\n" in output for address in addresses), output
        assert output.splitlines()[-1].startswith("1 "), output
    assert await story.answers(8080) == len(NODES)


async def test_a_services_published_port_can_be_changed(story: Story) -> None:
    story.commands.swarmlet("service", "update", "--publish-rm", "80", "--publish-add", "8090:80", "web")

    assert await story.answers(8090) == len(NODES)
    assert await story.answers(8080) == 0


async def test_no_request_is_lost_while_a_service_is_updated(story: Story) -> None:
    async with LoadGenerator(story.urls(8090), rate=REQUESTS_PER_SECOND) as load:
        update = ("service", "update", "--env-add", "VERSION=2", "web")
        await asyncio.to_thread(story.commands.swarmlet, *update)

    assert load.outcome.examples == []
    assert {body.split()[0] for body in load.outcome.bodies} == {"1", "2"}


def test_exec_and_logs_work_for_tasks(story: Story) -> None:
    talk = ("sh", "-c", "echo hello from $(hostname); exec sleep 3600")
    story.commands.create("talker", "--hostname", "{{.Node.Hostname}}", IMAGE, *talk, replicas=len(NODES))

    output = {story.commands.swarmlet("service", "exec", f"talker.{slot}", "hostname") for slot in (1, 2)}

    assert output == {f"{node}\n" for node in NODES}
    logs = ("service", "logs", "--raw", "talker")
    story.commands.until(
        lambda: (
            sorted(story.commands.swarmlet(*logs).splitlines()) == [f"hello from {node}" for node in NODES]
        ),
        "the words of every task",
    )
