"""How soon a task is ready after it listens, and what watching the ports of idle tasks costs.

python -m benchmarks.readiness

One host with an engine. The cost is the daemon's CPU time with the port check, less that without it.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from functools import partial
from pathlib import Path

import psutil

from benchmarks.harness import Board, Report, change, create, remove, run, service_spec
from benchmarks.overlay_lab import IMAGE, overlay_lab
from swarmlet.api import pb
from swarmlet.api.taskstate import is_ready, ready_since
from swarmlet.lab.client import NodeClient
from swarmlet.lab.cluster import Lab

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
    await asyncio.sleep(SETTLE_SECONDS)
    index = await raft_index(lab)
    watching = await cpu_percent(lab, options.seconds)
    report.figure("Raft writes while idle", await raft_index(lab) - index, at_most=0)
    await change(lab, service_id, lambda spec: spec.MergeFrom(pb.ServiceSpec(no_port_check=True)))
    await board.until(
        lambda: not any(task.status.observed_ports.listening for task in board.running(service_id))
    )
    baseline = await cpu_percent(lab, options.seconds)
    report.figure("the whole daemon, with the port check", watching, unit="% of a core")
    report.figure(f"watching {options.tasks} idle tasks", watching - baseline, unit="% of a core", at_most=1)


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


async def cpu_percent(lab: Lab, seconds: float) -> float:
    (pid,) = lab.daemon_pids(lab.layout.nodes[0].name)
    daemon = psutil.Process(pid)
    before = sum(daemon.cpu_times()[:2])
    await asyncio.sleep(seconds)
    return 100 * (sum(daemon.cpu_times()[:2]) - before) / seconds


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.readiness", description=__doc__)
    parser.add_argument("--tasks", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=60.0)
    return run("readiness", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
