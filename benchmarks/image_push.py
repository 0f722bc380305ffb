"""`image push` to a swarm of one node, beside `docker save | ssh docker load` between the same two engines.

Both go through the same sshd on loopback, over a connection that is open. Needs root, and Docker's
client as `.ci/run` installs it.
"""

from __future__ import annotations

import argparse
import asyncio
import getpass
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from time import monotonic

import psutil

from benchmarks.harness import Report, fresh_lab, run
from benchmarks.volume_move import MIB, SAMPLE_SECONDS, SWARMLET, shell
from swarmlet.lab.cluster import Lab
from tests import docker_client
from tests.sshd import Laptop, make_key, running_sshd

SERVER, LAPTOP = "manager1", "worker1"


async def timed(lab: Lab, laptop: Laptop, script: str, growth: list[int]) -> float:
    """Runs a script on the laptop, and then removes the server's images. Adds the daemon's growth."""
    daemon = max(map(psutil.Process, lab.daemon_pids(SERVER)), key=lambda each: each.memory_info().rss)
    before = daemon.memory_info().rss
    began = monotonic()
    command = ["bash", "-o", "pipefail", "-c", script]
    running = asyncio.create_task(asyncio.to_thread(subprocess.check_output, command, env=laptop.environment))
    while not (await asyncio.wait([running], timeout=SAMPLE_SECONDS))[0]:
        growth.append(daemon.memory_info().rss - before)
    running.result()
    seconds = monotonic() - began
    await shell(lab, SERVER, "docker rmi -f $(docker images -q); sync")
    return seconds


async def measure(options: argparse.Namespace, report: Report) -> None:
    swarmlet = f"{sys.executable} -m swarmlet"
    async with fresh_lab(managers=1, workers=1, runtime="docker", hosts=True) as lab:
        await shell(lab, LAPTOP, f"{SWARMLET} swarm leave")
        await shell(lab, SERVER, f"{SWARMLET} node rm --force {LAPTOP}")
        with tempfile.TemporaryDirectory(prefix="s", dir="/tmp") as name:
            files = f"head -c {options.bytes} /dev/urandom | split -b 16M - {name}/x"
            await shell(lab, LAPTOP, f"{files}; tar -cC {name} . | docker import - large; rm {name}/x*; sync")
            laptop = Laptop(Path(name), key := make_key(Path(name, "key")))
            with laptop.config.open("a") as config:
                config.write(f"ControlMaster auto\nControlPersist 10m\nControlPath {name}/swarmlet-ssh-0/d\n")
            engines = {node.name: lab.backend.engine_url(node) for node in lab.layout.nodes}
            laptop.environment |= docker_client.install(Path(name), engines[LAPTOP])
            variables = f"SWARMLET_HOST={lab.layout.node(SERVER).host} DOCKER_HOST={engines[SERVER]}"
            with running_sshd(Path(name, "sshd"), key, variables=variables) as port:
                Path(name, "sshd/docker").symlink_to(docker_client.PROGRAMS / "docker")
                laptop.trust("127.0.0.1", port)
                url = f"ssh://{getpass.getuser()}@127.0.0.1:{port}"
                pipe, push = (
                    f"docker save large | ssh {url} docker load",
                    f"{swarmlet} -H {url} image push large",
                )
                growth: list[int] = []
                try:
                    await timed(lab, laptop, f"{swarmlet} -H {url} image ls; {pipe}", [])
                    times = [
                        (await timed(lab, laptop, pipe, []), await timed(lab, laptop, push, growth))
                        for _ in range(options.rounds)
                    ]
                finally:
                    laptop.disconnect()
    piped, pushed = map(statistics.median, zip(*times, strict=True))
    report.figure("docker save | ssh docker load", piped, unit="s")
    report.figure("image push", pushed, unit="s")
    report.figure("ratio", pushed / piped, at_most=1.3)
    report.figure("largest growth of the daemon", max(growth) / MIB, unit="MiB", at_most=50)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.image_push")
    parser.add_argument("--bytes", type=int, default=500 * 10**6)
    parser.add_argument("--rounds", type=int, default=3)
    sys.exit(run("image_push", measure, parser))
