"""`backup now` of a volume, beside restic by hand on the same host, both to the same S3 server.

Every round has new random data, and the two write to repositories of their own. Needs restic and Garage,
as `.ci/run` installs them.
"""

from __future__ import annotations

import argparse
import asyncio
import shlex
import statistics
import sys
import tempfile
from pathlib import Path
from time import monotonic

import psutil

from benchmarks.harness import Report, fresh_lab, run
from benchmarks.volume_move import MIB, SAMPLE_SECONDS, SWARMLET, new_volume, shell
from swarmlet.lab.cluster import Lab
from tests import host_files
from tests.network import restic

MANAGER, WORKER = "manager1", "worker1"


async def timed(lab: Lab, node: str, script: str, growth: list[int]) -> float:
    """The script's seconds. Adds to `growth` by how much each daemon has grown meanwhile."""
    daemons = [psutil.Process(pid) for each in lab.layout.nodes for pid in lab.daemon_pids(each.name)]
    before = [daemon.memory_info().rss for daemon in daemons]
    began = monotonic()
    running = asyncio.create_task(shell(lab, node, script))
    while not (await asyncio.wait([running], timeout=SAMPLE_SECONDS))[0]:
        growth.extend(daemon.memory_info().rss - rss for daemon, rss in zip(daemons, before, strict=True))
    running.result()
    return monotonic() - began


async def compare(lab: Lab, garage: restic.Garage, options: argparse.Namespace, report: Report) -> None:
    volume = await new_volume(lab, WORKER, "large")
    variables = {**garage.environment, "RESTIC_REPOSITORY": f"{garage.url}/by-hand"}
    program = host_files.program(restic.program("restic"))
    by_hand = shlex.join(["env", *(f"{k}={v}" for k, v in variables.items()), program, "-q"])
    await shell(lab, WORKER, f"{by_hand} init")
    await shell(
        lab,
        MANAGER,
        f"printf %s {shlex.quote(garage.credentials)} | {SWARMLET} secret create backups -\n"
        f"{SWARMLET} swarm update --backup-to {garage.url}/swarm --backup-secret backups "
        f"--backup-image {restic.IMAGE}\n"
        f"{SWARMLET} service create -q --no-resolve-image --name large --constraint node.role==worker "
        f"--mount source=large,target=/data --backup-cron '0 0 1 1 *' {restic.IMAGE} sleep 9999",
    )
    growth: list[int] = []
    times = []
    for _ in range(options.rounds):
        # Also waits for the jobs that follow a backup.
        await timed(lab, MANAGER, f"{SWARMLET} backup now", growth)
        await shell(lab, WORKER, f"head -c {options.bytes} /dev/urandom | split -b 16M - {volume}/; sync")
        theirs = await timed(lab, WORKER, f"{by_hand} --no-cache backup {volume}", [])
        await shell(lab, WORKER, "sync")
        times.append((theirs, await timed(lab, MANAGER, f"{SWARMLET} backup now large", growth)))
    theirs, ours = map(statistics.median, zip(*times, strict=True))
    report.figure("restic by hand", theirs, unit="s")
    report.figure("backup now", ours, unit="s")
    report.figure("ratio", ours / theirs, at_most=1.3)
    # The same data as a dump, which passes through the worker's daemon.
    await shell(lab, MANAGER, f"{SWARMLET} service update -q --backup-command 'cat /data/*' large")
    await timed(lab, MANAGER, f"{SWARMLET} backup now", growth)
    report.figure("largest growth of a daemon", max(growth) / MIB, unit="MiB", at_most=20)


async def measure(options: argparse.Namespace, report: Report) -> None:
    async with fresh_lab(managers=1, workers=1, runtime="docker", hosts=True) as lab:
        with tempfile.TemporaryDirectory() as directory:
            image = Path(directory, "restic.tar")
            restic.write_image(image)
            lab.load_image(image, restic.IMAGE)
            with restic.Garage(Path(directory, "garage"), restic.gateway(lab)) as garage:
                await compare(lab, garage, options, report)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.volume_backup")
    parser.add_argument("--bytes", type=int, default=10**9)
    parser.add_argument("--rounds", type=int, default=3)
    sys.exit(run("volume_backup", measure, parser))
