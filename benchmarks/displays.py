"""What it costs the leader that people watch services start: the progress display of `docker`, many times.

Each asks what the program asks, five times a second and on a connection of its own, for a service whose tasks
find no node.
"""

from __future__ import annotations

import argparse
import asyncio
import json
from collections.abc import Sequence
from pathlib import Path
from time import monotonic
from typing import Any, Final

import aiohttp
import psutil

from benchmarks.harness import Report, create, fresh_lab, run, service_spec
from swarmlet.lab.cluster import Lab

PAUSE_SECONDS: Final = 0.2
"""Docker's, between two looks."""
SETTLING_SECONDS: Final = 8.0


async def display(socket: Path, service_id: str) -> None:
    """As in Docker's `cli/command/service/progress`."""
    filters = json.dumps({"service": {service_id: True}, "_up-to-date": {"true": True}})
    async with aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(socket), limit=1)) as session:

        async def ask(path: str, **parameters: str) -> Any:
            async with session.get(f"http://docker/v1.51{path}", params=parameters) as response:
                return await response.json()

        while True:
            await ask(f"/services/{service_id}")
            await ask("/tasks", filters=filters)
            await ask("/nodes")
            await asyncio.sleep(PAUSE_SECONDS)


def _processor_seconds(daemons: Sequence[psutil.Process]) -> float:
    return sum(sum(daemon.cpu_times()[:2]) for daemon in daemons)


async def _share_of_a_core(lab: Lab, leader: str, seconds: float) -> float:
    daemons = [psutil.Process(pid) for pid in lab.daemon_pids(leader)]
    before, began = _processor_seconds(daemons), monotonic()
    await asyncio.sleep(seconds)
    return (_processor_seconds(daemons) - before) / (monotonic() - began)


async def measure(options: argparse.Namespace, report: Report) -> None:
    async with fresh_lab(managers=options.managers) as lab:
        services = []
        for number in range(options.services):
            spec = service_spec(f"s{number}", ["none", "sleep", "9"], replicas=1)
            spec.task_template.placement.constraints.append("node.labels.none==1")
            services.append(await create(lab, spec))
        leader = await lab.leader()
        await asyncio.sleep(SETTLING_SECONDS)
        idle = await _share_of_a_core(lab, leader, options.seconds)
        socket = lab.layout.node(leader).docker_socket
        displays = [asyncio.create_task(display(socket, each)) for each in services]
        await asyncio.sleep(SETTLING_SECONDS)
        watched = await _share_of_a_core(lab, leader, options.seconds)
        for each in displays:
            each.cancel()
        ended = await asyncio.gather(*displays, return_exceptions=True)
    if failed := [each for each in ended if not isinstance(each, asyncio.CancelledError)]:
        raise SystemExit(f"a display ended: {failed[0]!r}")
    report.figure("share of a core without displays", idle)
    report.figure(f"more with {options.services} displays", watched - idle, at_most=0.1)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.displays", description=__doc__)
    parser.add_argument("--services", type=int, default=100)
    parser.add_argument("--managers", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=20.0, help="of each of the two measurements")
    return run("displays", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
