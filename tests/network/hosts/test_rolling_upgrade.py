"""Hosts go from the last release's build to this one, node by node and under load."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from swarmlet.api.errors import SwarmletError
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.lab import cluster, processes
from swarmlet.lab.cluster import Lab
from swarmlet.lab.hostinit import Plan
from swarmlet.lab.loadgen import LoadGenerator
from tests import debians
from tests.clusters.board import Board
from tests.clusters.temporary_lab import fresh_lab
from tests.e2e.labs import Commands
from tests.engine.engine import EngineMissing, root_file_system
from tests.released import sources

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(300)]

PREVIOUS = os.environ.get("UPGRADE_FROM", sources.LAST_RELEASE)
"""A commit of this checkout."""
IMAGE = "upgrade-test:1"
SERVER = ("busybox", "httpd", "-f", "-p", "80", "-h", "/etc")
REQUESTS_PER_SECOND = 100.0


@pytest.fixture
def previous(tmp_path: Path) -> Path:
    """Where the previous commit is installed, from its own packaging; beside the packages that it needs."""
    source, installed = tmp_path / "source", tmp_path / "installed"
    sources.extract(PREVIOUS, source)
    pip = [sys.executable, "-m", "pip", "install", "--no-index", "--no-deps", "--no-build-isolation"]
    subprocess.run([*pip, "--target", installed, source], capture_output=True, check=True)
    where = [sys.executable, "-c", "import swarmlet; print(swarmlet.__file__)"]
    environment = {**os.environ, "PYTHONPATH": str(installed)}
    found = subprocess.run(where, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True)
    assert Path(found.stdout).is_relative_to(installed)
    return installed


class UpgradeLab:
    """A lab whose daemons are of the previous build until they are upgraded."""

    def __init__(self, lab: Lab, previous: Path) -> None:
        self.lab = lab
        self.previous = previous
        self.commands = Commands(lab.layout.directory, host=lab.layout.nodes[0].host)

    async def swarmlet(self, *words: str, node: str = "") -> str:
        return await asyncio.to_thread(self.commands.swarmlet, *words, node=node)

    async def change_service(self, *words: str) -> None:
        """Uses the previous build's client, since this one cannot wait under a leader of that build."""
        await asyncio.to_thread(sources.run_client, self.previous, self.commands.host, "service", *words)

    async def create_web(self, replicas: int, *flags: str, server: Sequence[str] = SERVER) -> None:
        await self.change_service(
            *("create", "--no-resolve-image", "--name=web", f"--replicas={replicas}", "--publish=8080:80"),
            *(
                "--restart-delay=0s",
                "--update-monitor=500ms",
                "--stop-grace-period=1s",
                *flags,
                IMAGE,
                *server,
            ),
        )

    async def tasks(self) -> dict[str, dict[str, Any]]:
        rows = await asyncio.to_thread(self.commands.tasks, "web", running=False)
        return {row["ID"]: row for row in rows}

    def of_previous_build(self) -> set[str]:
        """The nodes whose daemon is."""
        return {
            node.name
            for node in self.lab.layout.nodes
            for pid in self.lab.daemon_pids(node.name)
            if f"PYTHONPATH={self.previous}".encode() in Path(f"/proc/{pid}/environ").read_bytes()
        }

    async def drain(self, name: str) -> set[str]:
        """Returns the ids of the tasks that had to go."""
        there = {task_id for task_id, row in (await self.tasks()).items() if row["Node"] == name}
        await self.swarmlet("node", "update", "--availability", "drain", name)
        states = ("node", "ps", "--format", "{{.CurrentState}}", name)
        await asyncio.to_thread(
            self.commands.until, lambda: "Running" not in self.commands.swarmlet(*states), f"{name} is empty"
        )
        return there

    async def upgrade(self, name: str) -> None:
        """What a restart by systemd is on a host; returns when the node is back."""
        directory = self.lab.layout.node(name).directory
        plan = Plan.load(directory)
        services = [
            replace(
                each,
                command=cluster.program(self.lab.layout.root) + each.command[each.command.index("daemon") :],
            )
            if each.name == "daemon"
            else each
            for each in plan.services
        ]
        replace(plan, services=services).save(directory)
        (daemon,) = self.lab.daemon_pids(name)
        os.kill(daemon, signal.SIGTERM)
        await processes.gone(daemon)
        await self.lab.start(name)
        await self.lab.wait_ready([name])


@pytest.fixture
async def site(request: pytest.FixtureRequest, previous: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    try:
        debians.root()
        image = previous / "image.tar"
        image.write_bytes(root_file_system())
    except (SwarmletError, EngineMissing) as reason:
        pytest.skip(str(reason))
    async with AsyncExitStack() as stack:
        with monkeypatch.context() as patch:
            today = cluster.program
            patch.setattr(
                cluster, "program", lambda root=None: ["env", f"PYTHONPATH={previous}", *today(root)]
            )
            lab = await stack.enter_async_context(
                fresh_lab(workers=getattr(request, "param", 0), runtime="docker", hosts=True)
            )
        await asyncio.to_thread(lab.load_image, image, IMAGE)
        yield UpgradeLab(lab, previous)


@pytest.mark.slow
@pytest.mark.parametrize("site", [1], indirect=True)
async def test_three_managers_and_a_worker_are_upgraded_without_a_drain(site: UpgradeLab) -> None:
    await site.create_web(4)
    before, nodes, leader = set(await site.tasks()), site.lab.layout.nodes, await site.lab.leader()
    assert len(site.of_previous_build()) == 4

    async with LoadGenerator(
        [f"http://{node.address}:8080/passwd" for node in nodes], rate=REQUESTS_PER_SECOND
    ) as load:
        for node in sorted(nodes, key=lambda node: (node.role == "manager", node.name == leader)):
            await site.upgrade(node.name)

    assert site.of_previous_build() == set()
    assert load.outcome.examples == [] and load.outcome.ok > REQUESTS_PER_SECOND
    assert set(await site.tasks()) == before and site.commands.replicas("web") == "4/4"


async def test_an_upgrade_from_the_previous_build_loses_no_request_and_restarts_no_task(
    site: UpgradeLab,
) -> None:
    await site.create_web(3)
    # Daemons that take longer than three heartbeats to start would lose their tasks to other nodes.
    await site.swarmlet("swarm", "update", "--dispatcher-heartbeat", "15s")
    before = set(await site.tasks())
    assert len(site.of_previous_build()) == 3
    leader = await site.lab.leader()
    drained, *others = sorted((node.name for node in site.lab.layout.nodes), key=lambda name: name == leader)

    async with LoadGenerator(
        [f"http://{node.address}:8080/passwd" for node in site.lab.layout.nodes], rate=REQUESTS_PER_SECOND
    ) as load:
        moved = await site.drain(drained)
        await site.upgrade(drained)
        await site.swarmlet("node", "update", "--availability", "active", drained)
        for name in others:
            await site.upgrade(name)
            # Through one that is upgraded, whoever leads.
            await site.swarmlet("service", "update", "-d", "--label-add", f"{name}=new", "web", node=drained)

    assert site.of_previous_build() == set()
    assert load.outcome.examples == []
    assert load.outcome.ok > REQUESTS_PER_SECOND
    after = await site.tasks()
    assert {task_id for task_id, row in after.items() if row["DesiredState"] != "Running"} == moved
    assert before - moved < after.keys() and len(after) == 3 + len(moved)
    level = "{{.Swarm.FeatureLevel}}"
    site.commands.until(
        lambda: site.commands.swarmlet("system", "info", "--format", level).strip() == str(FEATURE_LEVEL),
        "what all know is used",
    )
    # Each manager answers from its own state.
    reported = {site.commands.swarmlet("service", "inspect", "web", node=name) for name in (drained, *others)}
    assert len(reported) == 1


@pytest.mark.slow
@pytest.mark.timeout(900)
async def test_slow_starters_are_updated_on_nodes_and_by_leaders_of_both_builds(site: UpgradeLab) -> None:
    old = await site.lab.leader()
    new = sorted(site.of_previous_build() - {old})
    await site.swarmlet("swarm", "update", "--dispatcher-heartbeat", "15s")
    for name in new:
        await site.upgrade(name)
    server = ("sh", "-c", f"sleep ${{DELAY:-0}}; exec {' '.join(SERVER)}")
    await site.create_web(3, "--replicas-max-per-node=1", server=server)
    assert await site.lab.leader() == old
    await site.change_service("update", "--env-add", "DELAY=1", "web")

    await site.swarmlet("node", "demote", old, node=new[0])
    site.commands.host = site.lab.layout.node(new[0]).host
    async with Board(site.lab) as board:
        await board.listen_without(old)
        await board.until(lambda: any(service.known_ports.listening for service in board.services.values()))
        await site.swarmlet("service", "update", "--env-add", "DELAY=8", "web")
        tasks = board.running(*board.services)

    awaited = {
        board.nodes[task.node_id].description.hostname for task in tasks if task.HasField("ready_since")
    }
    assert len(tasks) == 3 and awaited >= set(new)
