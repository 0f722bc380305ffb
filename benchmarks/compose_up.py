"""`compose up` of three replicas after one changed source line, beside Docker Compose on one engine.

Compose's time includes `docker build`. Both wait for a health check that runs each second. Needs root.
"""

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from time import monotonic, time
from uuid import uuid4

from benchmarks.harness import Report, run
from swarmlet.api import pb
from swarmlet.lab.cluster import Lab
from tests import debians, docker_client
from tests.clusters.temporary_lab import fresh_lab
from tests.engine.engine import root_file_system

SERVER, LAPTOP = "manager1", "worker1"
FILE = """
services:
  web:
    image: app
    build: .
    init: true
    command: busybox httpd -f -p 80 -h /www
    healthcheck: {test: [CMD, cat, /www/index.html], interval: 1s}
    deploy: {replicas: 3, update_config: %s}
"""
AT_ONCE = "{parallelism: 0, monitor: 1s}"
"""As Compose updates: with a gap in the service, and without time for a late crash."""
SWARMLET = f"{debians.python()} -m swarmlet"
"""The command line on a host."""


async def shell(lab: Lab, node: str, script: str) -> str:
    command, environment = lab.command_on(node, ["sh", "-ec", script])
    output = await asyncio.to_thread(subprocess.check_output, command, env={**os.environ, **environment})
    return output.decode().strip()


async def timed(folder: Path, environment: Mapping[str, str], script: str) -> float:
    (folder / "index.html").write_text(uuid4().hex)
    began = monotonic()
    done = await asyncio.to_thread(
        subprocess.run, ["sh", "-ec", script], cwd=folder, env=environment, capture_output=True, text=True
    )
    assert not done.returncode, done.stderr
    return monotonic() - began


async def phases(lab: Lab, began: float, ended: float) -> dict[str, float]:
    """Splits the last deployment at the times that its tasks have stored."""
    async with lab.connect(SERVER) as client:
        tasks = (await client.control.ListTasks(pb.ListTasksRequest())).tasks
    new = [task for task in tasks if task.created_at.ToNanoseconds() / 1e9 > began]
    first = min(task.created_at.ToNanoseconds() for task in new) / 1e9
    last = max(task.running_since.ToNanoseconds() for task in new) / 1e9
    return {
        "of these: read, build, push and plan": first - began,
        "replace the tasks, each until it is healthy": last - first,
        "monitor the last task": ended - last,
    }


async def measure(options: argparse.Namespace, report: Report) -> None:
    swarmlet = f"{sys.executable} -m swarmlet"
    times: dict[str, list[float]] = defaultdict(list)
    async with fresh_lab(managers=1, workers=1, runtime="docker", hosts=True) as lab:
        await shell(lab, LAPTOP, f"{SWARMLET} swarm leave")
        await shell(lab, SERVER, f"{SWARMLET} node rm --force {LAPTOP}")
        with tempfile.TemporaryDirectory(dir="/tmp") as name, report.unless_missing("compose up"):
            (folder := Path(name, "app")).mkdir()
            Path(name, "base.tar").write_bytes(root_file_system())
            await shell(lab, LAPTOP, f"docker import {name}/base.tar base:1")
            (folder / "Dockerfile").write_text("FROM base:1\nCOPY index.html /www/\n")
            engine = docker_client.install(Path(name), lab.backend.engine_url(lab.layout.node(LAPTOP)))
            environment = {**os.environ, **engine, "PATH": f"{name}/bin:{os.environ['PATH']}"}
            up = f"{swarmlet} -H {lab.layout.node(SERVER).host} compose up"
            for _ in range(options.rounds + 1):
                (folder / "compose.yaml").write_text(FILE % AT_ONCE)
                peer = "docker build -t app . && docker compose up --wait --no-build"
                times["docker build and docker compose up --wait"] += [await timed(folder, environment, peer)]
                times["compose up, all replicas at once"] += [await timed(folder, environment, up)]
                (folder / "compose.yaml").write_text(FILE % "{}")
                began = time()
                times["compose up"] += [await timed(folder, environment, up)]
                for phase, seconds in (await phases(lab, began, time())).items():
                    times[phase] += [seconds]
            # The first round creates the services.
            medians = {what: statistics.median(values[1:]) for what, values in times.items()}
            for what, seconds in medians.items():
                report.figure(what, seconds, unit="s")
            compose, at_once, rolling, *_ = medians.values()
            report.figure("ratio", rolling / compose, at_most=2)
            report.figure("ratio, all replicas at once", at_once / compose, at_most=2)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compose_up")
    parser.add_argument("--rounds", type=int, default=5)
    sys.exit(run("compose_up", measure, parser))
