"""The main job on the engines, kernels' tools and Pythons of other Debians: a short story, told on each.

`tools/debian_root.sh RELEASE` makes what the hosts of a release stand on.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from swarmlet.api.errors import SwarmletError
from swarmlet.lab import hosts, rootfs
from swarmlet.lab.loadgen import LoadGenerator
from tests.e2e.conftest import Commands, running_lab
from tests.engine.engine import EngineMissing, root_file_system

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(240)]

ROOTS = Path("/var/cache/swarmlet/debian")
"""Where `tools/debian_root.sh` keeps them."""
NODES = ("manager1", "worker1", "worker2")
IMAGE = "story:1"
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


def is_there(root: Path) -> bool:
    """Who makes it holds the lock until it is there."""
    with contextlib.suppress(FileNotFoundError), root.with_suffix(".lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
    return root.exists()


@pytest.fixture(scope="module", params=["sid", pytest.param("trixie", marks=pytest.mark.slow)])
def story(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Story]:
    root = ROOTS / request.param
    if not is_there(root):
        pytest.skip(f"there is no {root}; `tools/debian_root.sh {request.param}` makes it")
    file = tmp_path_factory.mktemp("image") / "image.tar"
    try:
        hosts.require(engine=False)
        file.write_bytes(root_file_system())
    except (SwarmletError, EngineMissing) as reason:
        pytest.skip(str(reason))
    # Installs what Swarmlet needs there, which may take longer than a command should.
    rootfs.prepare(root)
    made = ("--managers", "1", "--workers", "2", "--hosts", "--root", str(root))
    with running_lab(*made, runtime="auto") as commands:
        commands.lab("image", "load", str(file), "--name", IMAGE)
        yield Story(commands, request.param)


def test_the_hosts_are_of_that_debian(story: Story) -> None:
    assert story.on("worker1", "cat", "/etc/os-release") == (
        (ROOTS / story.release / "etc/os-release").read_text().strip()
    )
    engine = json.loads(story.on("worker1", "docker", "version", "--format", "{{json .Server}}"))
    (node,) = json.loads(story.commands.swarmlet("node", "inspect", "worker1"))
    assert node["Description"]["Engine"]["EngineVersion"] == engine["Version"]
    if story.release == "sid":
        assert engine["MinAPIVersion"] == "1.44"
        assert "io.containerd.snapshotter" in story.on("worker1", "docker", "info")


@pytest.mark.parametrize("story", ["sid"], indirect=True)
def test_the_disk_where_containerd_has_the_images_is_watched(story: Story) -> None:
    layers = story.commands.directory / "worker2" / "containerd" / "io.containerd.snapshotter.v1.overlayfs"

    def disk():
        return json.loads(story.commands.swarmlet("node", "inspect", "worker2"))[0]["Description"]["Disk"]

    story.on("worker2", "sh", "-ec", f"mount -t tmpfs -o size=1M full {layers}; fallocate -l 1M {layers}/all")
    try:
        story.commands.until(lambda: disk().get("NearlyFull"), "a full disk of images")
    finally:
        story.on("worker2", "umount", str(layers))
    story.commands.until(lambda: not disk().get("NearlyFull"), "room again")


def test_what_a_host_changes_is_its_own(story: Story) -> None:
    story.on("worker1", "touch", "/etc/changed")

    assert story.on("worker1", "ls", "/etc/changed") == "/etc/changed"
    assert story.on("worker2", "find", "/etc", "-name", "changed") == ""
    assert not (ROOTS / story.release / "etc/changed").exists()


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


async def test_its_published_port_can_be_changed(story: Story) -> None:
    story.commands.swarmlet("service", "update", "--publish-rm", "80", "--publish-add", "8090:80", "web")

    assert await story.answers(8090) == len(NODES)
    assert await story.answers(8080) == 0


async def test_no_request_is_lost_while_it_is_updated(story: Story) -> None:
    async with LoadGenerator(story.urls(8090), rate=REQUESTS_PER_SECOND) as load:
        update = ("service", "update", "--env-add", "VERSION=2", "web")
        await asyncio.to_thread(story.commands.swarmlet, *update)

    assert load.outcome.examples == []
    assert {body.split()[0] for body in load.outcome.bodies} == {"1", "2"}


def test_a_command_runs_in_a_task_and_what_tasks_say_is_read(story: Story) -> None:
    talk = ("sh", "-c", "echo hello from $(hostname); exec sleep 3600")
    story.commands.create("talker", "--hostname", "{{.Node.Hostname}}", IMAGE, *talk, replicas=len(NODES))

    output = {story.commands.swarmlet("service", "exec", f"talker.{slot}", "hostname") for slot in (1, 2, 3)}

    assert output == {f"{node}\n" for node in NODES}
    logs = ("service", "logs", "--raw", "talker")
    story.commands.until(
        lambda: (
            sorted(story.commands.swarmlet(*logs).splitlines()) == [f"hello from {node}" for node in NODES]
        ),
        "the words of every task",
    )
