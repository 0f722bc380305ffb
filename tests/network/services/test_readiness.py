"""Containers without a health check get connections only while they accept them."""

import asyncio

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.taskstate import is_ready, is_running
from tests import debians, host_files
from tests.clusters.board import Board
from tests.clusters.overlay_lab import IMAGE, overlay_lab
from tests.e2e.labs import Commands
from tests.engine.engine import EngineMissing, root_file_system

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(240)]

SERVER = """
echo $SWARMLET_TASK_SLOT >/tmp/index.html
until [ $SWARMLET_TASK_SLOT -lt 3 -o -e /tmp/go ]; do sleep 0.1; done
for port in 80 81 82; do busybox httpd -f -p $port -h /tmp & echo $! >>/tmp/pids; done
sleep 600
"""
"""Port 80 is published, 81 is called by a task, and 82 is unused. The third replica waits for a file."""
GET = "for i in 1 2 3 4 5 6; do busybox timeout 2 busybox wget -Y off -qO- {} 2>/dev/null || echo lost; done"


async def test_replicas_are_balanced_only_while_they_accept_connections() -> None:
    try:
        debians.root()
        root_file_system()
    except (SwarmletError, EngineMissing) as reason:
        pytest.skip(str(reason))
    async with overlay_lab(managers=1, workers=0) as lab, Board(lab) as board:
        (node,) = lab.layout.nodes
        await asyncio.to_thread(play, Commands(lab.layout.directory, host=node.host), board, node.address)


def play(commands: Commands, board: Board, address: str) -> None:
    def task(name: str) -> pb.Task:
        running = filter(is_running, list(board.tasks.values()))
        return next((task for task in running if task.name == name), pb.Task())

    def run_in(name: str, script: str) -> str:
        return commands.swarmlet("service", "exec", task(name).id, "sh", "-c", script)

    def answers() -> list[set[str]]:
        on_host = GET.replace("busybox", host_files.program("busybox"))
        published = commands.shell("manager1", on_host.format(f"http://{address}:8000"))
        return [set(published.split()), set(run_in("client.1", GET.format(f"http://{vip}:81")).split())]

    commands.swarmlet("network", "create", "--driver", "overlay", "back")
    commands.create("client", "--network", "back", IMAGE, "sleep", "600")
    commands.create("web", "--network", "back", "-p", "8000:80", IMAGE, "sh", "-c", SERVER, replicas=2)
    network_id = task("client.1").networks_attachments[0].network.id
    virtual_ips = board.services[task("web.1").service_id].endpoint.virtual_ips
    vip = next(ip.addr.partition("/")[0] for ip in virtual_ips if ip.network_id == network_id)
    assert answers() == [{"1", "2"}] * 2
    commands.until(
        lambda: list(task("web.1").expected_ports.required) == [80, 81], "the used ports are known"
    )

    commands.swarmlet("service", "scale", "--detach", "web=3")
    commands.until(lambda: task("web.3").id, "the third replica runs")
    assert "awaits ports 80, 81" in commands.swarmlet("service", "ps", "web")
    assert answers() == [{"1", "2"}] * 2
    assert run_in("web.3", "busybox nslookup -type=a tasks.web.").count("Name:") == 3

    run_in("web.3", ": >/tmp/go")
    commands.until(lambda: answers() == [{"1", "2", "3"}] * 2, "the third replica serves")

    run_in("web.1", "kill -STOP $(busybox cat /tmp/pids)")
    commands.until(lambda: answers() == [{"2", "3"}] * 2, "the frozen replica is avoided")
    assert "1 busy task of web" in commands.swarmlet("status")

    run_in("web.1", "kill -CONT $(busybox cat /tmp/pids)")
    run_in("web.2", "kill $(busybox cat /tmp/pids)")
    commands.until(lambda: answers() == [{"1", "3"}] * 2, "the first is back, and the closed one is avoided")
    assert is_running(task("web.2")) and not is_ready(task("web.2"))
