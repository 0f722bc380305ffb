"""The resident memory of a worker's daemon with an engine and five tasks, on an overlay and a published port.

Needs root and what `lab up --hosts` needs.
"""

import argparse
import asyncio

import psutil

from benchmarks.harness import Report, run
from tests.clusters.board import Board
from tests.clusters.control import create, create_network, service_spec
from tests.clusters.overlay_lab import IMAGE, overlay_lab

TASKS = 5
SETTLE_SECONDS = 6.0
SAMPLES = 12


async def measure(_options: argparse.Namespace, report: Report) -> None:
    async with overlay_lab(managers=1, workers=1) as lab, Board(lab) as board:
        spec = service_spec("web", [IMAGE, "sleep", "3600"], replicas=TASKS)
        spec.task_template.placement.constraints.append("node.role==worker")
        spec.task_template.networks.add(target=await create_network(lab, "back"))
        spec.endpoint_spec.ports.add(published_port=8080, target_port=80)
        service_id = await create(lab, spec)
        await board.until(lambda: len(board.running(service_id)) == TASKS)
        await asyncio.sleep(SETTLE_SECONDS)
        for name, at_most in (("worker1", 110.0), ("manager1", None)):
            (daemon,) = map(psutil.Process, lab.daemon_pids(name))
            samples = []
            for _ in range(SAMPLES):
                samples.append(daemon.memory_info().rss / (1 << 20))
                await asyncio.sleep(1.0)
            report.figure(f"resident memory of {name}, maximum", max(samples), unit="MiB", at_most=at_most)


if __name__ == "__main__":
    raise SystemExit(run("worker_memory", measure))
