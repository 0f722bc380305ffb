"""`volume move` between two hosts, beside `tar | nc | tar` between the same two.

The leader is a third host. Both ways end with the data on the target's disk. Needs Debian's
`netcat-openbsd`: busybox's nc is too slow to be a fair peer.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import statistics
import subprocess
import sys
from pathlib import Path
from time import monotonic

import psutil

from benchmarks.harness import Report, fresh_lab, run
from swarmlet.lab.cluster import Lab
from tests import debians, host_files

SOURCE, TARGET = "worker1", "worker2"
PORT = 9099
SAMPLE_SECONDS = 0.05
MIB = 1 << 20
SWARMLET = f"{debians.python()} -m swarmlet"
"""The command line on a host."""


async def shell(lab: Lab, node: str, script: str) -> str:
    command, environment = lab.command_on(node, ["sh", "-ec", script])
    output = await asyncio.to_thread(subprocess.check_output, command, env={**os.environ, **environment})
    return output.decode().strip()


async def new_volume(lab: Lab, node: str, name: str) -> Path:
    made = f"docker volume inspect -f '{{{{.Mountpoint}}}}' $(docker volume create {name})"
    return Path(await shell(lab, node, made))


async def piped_seconds(lab: Lab, directory: Path) -> float:
    copy = await new_volume(lab, TARGET, "piped")
    nc = host_files.program("nc.openbsd")
    receiving = asyncio.create_task(
        shell(lab, TARGET, f"{nc} -d -l {PORT} | tar -x -C {copy}; sync -f {copy}")
    )
    await shell(lab, TARGET, f"until ss -Hltn sport = {PORT} | grep -q .; do sleep 0.05; done")
    began = monotonic()
    await shell(lab, SOURCE, f"tar -c -C {directory} . | {nc} -N {lab.layout.node(TARGET).address} {PORT}")
    await receiving
    seconds = monotonic() - began
    await shell(lab, TARGET, f"docker volume rm piped; sync -f {directory}")
    return seconds


async def moved_seconds(lab: Lab, name: str, growth: list[int]) -> float:
    """Adds to `growth` by how much each daemon grew at most. The volume is where it was afterwards."""
    daemons = [psutil.Process(pid) for node in lab.layout.nodes for pid in lab.daemon_pids(node.name)]
    before = [daemon.memory_info().rss for daemon in daemons]
    volume = f"{SWARMLET} volume"
    began = monotonic()
    moving = asyncio.create_task(shell(lab, "manager1", f"{volume} move -q {name} {TARGET}"))
    while not (await asyncio.wait([moving], timeout=SAMPLE_SECONDS))[0]:
        growth.extend(daemon.memory_info().rss - rss for daemon, rss in zip(daemons, before, strict=True))
    moving.result()
    seconds = monotonic() - began
    await shell(
        lab, "manager1", f"{volume} claim -f {name} {SOURCE}; {volume} rm --node {TARGET} {name}; sync"
    )
    return seconds


async def measure(options: argparse.Namespace, report: Report) -> None:
    async with fresh_lab(managers=1, workers=2, runtime="docker", hosts=True) as lab:
        large = await new_volume(lab, SOURCE, "large")
        await shell(lab, SOURCE, f"head -c {options.bytes} /dev/urandom | split -b 16M - {large}/; sync")
        growth: list[int] = []
        piped, moved = [], []
        for _ in range(options.rounds):
            if shutil.which("nc.openbsd"):
                piped.append(await piped_seconds(lab, large))
            moved.append(await moved_seconds(lab, "large", growth))
        report.spread("volume move", moved)
        if piped:
            report.spread("tar | nc | tar", piped)
            report.figure("ratio", statistics.median(moved) / statistics.median(piped), at_most=2)
        else:
            report.not_measured["tar | nc | tar"] = "not installed: nc.openbsd; on Debian, netcat-openbsd"
        report.figure("largest growth of a daemon", max(growth) / MIB, unit="MiB", at_most=50)
        by_count = []
        for count in (options.files, 10 * options.files):
            small = await new_volume(lab, SOURCE, f"small{count}")
            await shell(lab, SOURCE, f"head -c {count}K /dev/urandom | split -a 6 -b 1K - {small}/; sync")
            by_count.append(await moved_seconds(lab, f"small{count}", []))
            report.figure(f"volume move, {count} files", by_count[-1], unit="s")
        report.figure("ten times the files", by_count[1] / by_count[0], at_most=12)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.volume_move")
    parser.add_argument("--bytes", type=int, default=10**9)
    parser.add_argument("--files", type=int, default=5_000)
    parser.add_argument("--rounds", type=int, default=3)
    sys.exit(run("volume_move", measure, parser))
