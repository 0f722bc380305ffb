"""How soon a task is ready after it listens, and what watching the ports of idle tasks costs.

python -m benchmarks.readiness

One host with an engine. The daemon's CPU time varies by more than watching costs, so this process runs a
second set of the agent's watchers on the same containers, and measures its own.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import cast

from benchmarks.harness import Board, Report, change, create, remove, run, service_spec
from benchmarks.overlay_lab import IMAGE, overlay_lab
from swarmlet.agent.ports.watcher import PortWatcher
from swarmlet.api import pb
from swarmlet.api.taskstate import is_ready, ready_since
from swarmlet.lab.client import NodeClient
from swarmlet.lab.cluster import Lab
from swarmlet.runtime.base import TaskController

SERVE = "exec busybox httpd -f -p 80 -h /etc"
STARTS = 10
SETTLE_SECONDS = 120


async def measure(options: argparse.Namespace, report: Report) -> None:
    async with overlay_lab(managers=1, workers=0) as lab, Board(lab) as board:
        await measure_delay(lab, board, report)
        await measure_cost(lab, board, options, report)


async def measure_delay(lab: Lab, board: Board, report: Report) -> None:
    """Each task touches a file just before it listens, and the leader stores when it became ready."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        script = f"sleep 2; : >/stamps/$SWARMLET_TASK_SLOT; {SERVE}"
        spec = service_spec("quick", (IMAGE, "sh", "-c", script), replicas=1, ports=[(8000, 80)])
        spec.task_template.container_spec.mounts.add(
            type=pb.MOUNT_TYPE_BIND, source=directory, target="/stamps"
        )
        service_id = await create(lab, spec)
        await board.until(partial(are_watched, board, service_id, 1))
        for replicas in range(2, STARTS + 2):
            await change(lab, service_id, partial(scale, replicas))
            await board.until(partial(are_watched, board, service_id, replicas))
        delays = [delay_seconds(task, directory) for task in board.running(service_id) if task.slot > 1]
        report.spread("from listening to ready", delays, p50=0.2, worst=0.2)
        await remove(lab, service_id)


async def measure_cost(lab: Lab, board: Board, options: argparse.Namespace, report: Report) -> None:
    spec = service_spec("idle", (IMAGE, "sh", "-c", SERVE), replicas=options.tasks, ports=[(8001, 80)])
    service_id = await create(lab, spec)
    await board.until(partial(are_watched, board, service_id, options.tasks), timeout=600)
    (daemon,) = lab.daemon_pids(lab.layout.nodes[0].name)
    async with AsyncExitStack() as watchers:
        for task in board.running(service_id):
            namespace = f"/proc/{daemon}/root/proc/{task.status.container_status.pid}/ns/net"
            controller = cast(TaskController, SimpleNamespace(network_namespace=partial(Path, namespace)))
            task.status.ClearField("observed_ports")
            watcher = PortWatcher(task, partial(datetime.now, UTC), lambda: None)
            await watchers.enter_async_context(watcher.watching(controller))
            assert list(watcher.report.observed_ports.listening) == [80]
        await asyncio.sleep(SETTLE_SECONDS)
        index, before = await raft_index(lab), time.process_time()
        await asyncio.sleep(options.seconds)
        percent = 100 * (time.process_time() - before) / options.seconds
    report.figure("Raft writes while idle", await raft_index(lab) - index, at_most=0)
    report.figure(f"watching {options.tasks} idle tasks", percent, unit="% of a core", at_most=1)


def scale(replicas: int, spec: pb.ServiceSpec) -> None:
    spec.mode.replicated.replicas = replicas


def are_watched(board: Board, service_id: str, replicas: int) -> bool:
    tasks = board.running(service_id)
    return len(tasks) == replicas and all(is_ready(task) and task.expected_ports.required for task in tasks)


def delay_seconds(task: pb.Task, directory: str) -> float:
    return (ready_since(task).ToNanoseconds() - Path(directory, str(task.slot)).stat().st_mtime_ns) / 1e9


async def raft_index(lab: Lab) -> int:
    async with NodeClient(lab.layout.nodes[0].socket) as client:
        return (await client.control.ReadIndex(pb.ReadIndexRequest())).index


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.readiness", description=__doc__)
    parser.add_argument("--tasks", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=60.0)
    return run("readiness", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
