"""`swarmlet -H ssh:// service ls` beside `docker -H ssh:// service ls`, in turns, on shared connections.

Both reach the same sshd on loopback. Docker's client asks a swarm of Docker's own, and shares its connection
through the SSH configuration, as its manual advises. Needs root.
"""

from __future__ import annotations

import argparse
import asyncio
import getpass
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from time import monotonic

from benchmarks.harness import Report, create, fresh_lab, run, service_spec
from benchmarks.peers.swarm import PeerMissing, fresh_swarm
from tests import docker_client
from tests.sshd import Laptop, make_key, running_sshd

RATIO_MAX = 1.5
OURS, PEER = "swarmlet -H ssh:// service ls", "docker -H ssh:// service ls"


async def measure(options: argparse.Namespace, report: Report) -> None:
    try:
        async with fresh_lab(managers=1) as lab, fresh_swarm(1) as swarm:
            await create(lab, service_spec("web", ["none", "sleep", "1000"], replicas=0))
            task = {"ContainerSpec": {"Image": "swarmlet.invalid/none"}}
            spec = {"Name": "web", "TaskTemplate": task, "Mode": {"Replicated": {"Replicas": 0}}}
            await swarm.call(swarm.hosts[0], "POST", "/services/create", spec)
            sockets = lab.live_managers()[0].host, swarm.hosts[0].machine.engine_url
            taken = await asyncio.to_thread(_take_turns, options.rounds, *sockets)
    except PeerMissing as reason:
        raise SystemExit(str(reason)) from None
    for what, seconds in taken.items():
        report.figure(f"{what}, median", statistics.median(seconds) * 1000, unit="ms")
    ratios = [ours / peer for ours, peer in zip(taken[OURS], taken[PEER], strict=True)]
    report.figure("swarmlet : docker, median of the rounds", statistics.median(ratios), at_most=RATIO_MAX)


def _take_turns(rounds: int, daemon: str, engine: str) -> Mapping[str, Sequence[float]]:
    docker = shutil.which(docker_client.program()) or sys.exit("not installed: docker")
    with tempfile.TemporaryDirectory(prefix="s", dir="/tmp") as name:
        directory = Path(name)
        laptop = Laptop(directory, key := make_key(directory / "key"))
        # As after an installation: the first round writes what the interpreter compiled.
        laptop.environment.pop("PYTHONDONTWRITEBYTECODE", None)
        with laptop.config.open("a") as config:
            config.write(
                f"ControlMaster auto\nControlPersist 10m\nControlPath {name}/swarmlet-ssh-0/docker\n"
            )
        variables = f"SWARMLET_HOST={daemon} DOCKER_HOST={engine}"
        with running_sshd(directory / "sshd", key, variables=variables) as port:
            (directory / "sshd/docker").symlink_to(docker)
            laptop.trust("127.0.0.1", port)
            words = ("-H", f"ssh://{getpass.getuser()}@127.0.0.1:{port}", "service", "ls")
            programs = {OURS: str(Path(sys.executable).with_name("swarmlet")), PEER: docker}
            taken: dict[str, list[float]] = {what: [] for what in programs}
            try:
                for _ in range(rounds + 2):
                    for what, program in programs.items():
                        began = monotonic()
                        output = subprocess.check_output([program, *words], env=laptop.environment)
                        taken[what].append(monotonic() - began)
                        assert b"web" in output, output
            finally:
                laptop.disconnect()
    # The first rounds log in.
    return {what: seconds[2:] for what, seconds in taken.items()}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.ssh_commands", description=__doc__)
    parser.add_argument("--rounds", type=int, default=40)
    return run("ssh_commands", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
