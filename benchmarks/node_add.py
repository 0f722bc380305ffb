"""`node add` of three hosts against one, on machines with systemd and an engine. Needs root.

The machines share this one's cores, which real hosts do not. So the ratio is taken twice: as they are, and
with each new host limited to a quarter of the cores, which leaves a quarter to the laptop and the manager.
"""

from __future__ import annotations

import argparse
import asyncio
import os
from collections.abc import Sequence
from pathlib import Path
from time import monotonic

import psutil

from benchmarks.harness import Report, run
from benchmarks.peers.swarm import PeerMissing
from tests.deploy.laptop import SHARED_KERNEL, Client, client_of
from tests.deploy.machines import machines_in_memory
from tests.deploy.playbook_swarm import why_not

RATIO_MAX = 1.5
HOSTS = ("node2", "node3", "node4")
PHASES = {
    "check, make a venv": "installing Swarmlet",
    "copy, pip, system install": "started the daemon",
    "join": "joined the swarm",
    "diagnose": "checked",
}
"""Each ends with the last line that has the text."""
_PERIOD_MICROSECONDS = 100_000


async def measure(options: argparse.Namespace, report: Report) -> None:
    if reason := why_not("sshd", "ssh", "dockerd", "docker"):
        raise PeerMissing(reason)
    await asyncio.to_thread(_measure, options.role, report)


def _measure(role: str, report: Report) -> None:
    share = len(os.sched_getaffinity(0)) / (len(HOSTS) + 1)
    with machines_in_memory() as machines, client_of(machines) as client:
        client.boot("node1")
        client.swarmlet(
            f"swarm init {SHARED_KERNEL} --dispatcher-heartbeat 5s root@{machines.address('node1')}"
        )
        for setting, cores in (("shared cores", 0.0), (f"{share:g} cores each", share)):
            one, three = (
                _add(client, names, role, cores, report, f"{setting}, {len(names)} added")
                for names in (HOSTS[:1], HOSTS)
            )
            report.figure(f"{setting}, three : one", three / one, at_most=RATIO_MAX)


def _add(client: Client, names: Sequence[str], role: str, cores: float, report: Report, what: str) -> float:
    """Returns the seconds that adding these new machines takes, and removes them again."""
    client.boot(*names)
    for name in names:
        client.sh(name, "systemctl enable --now docker")
        if cores:
            _limit(f"{client.machines.directory.name}-{name}", cores)
    hosts = " ".join(f"root@{client.machines.address(name)}" for name in names)
    began, busy_before = monotonic(), _busy_seconds()
    with client.start(f"node add --role {role} {SHARED_KERNEL} {hosts}") as command:
        assert command.stdout is not None
        lines = [(monotonic() - began, line) for line in command.stdout]
    seconds, busy = monotonic() - began, _busy_seconds() - busy_before
    if command.returncode != 0:
        raise SystemExit("".join(line for _, line in lines))
    report.figure(what, seconds, unit="s")
    start = 0.0
    for phase, text in PHASES.items():
        end = max(at for at, line in lines if text in line)
        report.figure(f"{what}: {phase}", end - start, unit="s")
        start = end
    report.figure(f"{what}: processor time of all machines", busy, unit="s")
    client.swarmlet(f"node rm --uninstall {hosts}")
    for name in names:
        client.machines.destroy(name)
    client.disconnect()
    return seconds


def _limit(group: str, cores: float) -> None:
    quota, root = round(cores * _PERIOD_MICROSECONDS), Path("/sys/fs/cgroup")
    (root / "cpu" / group / "cpu.cfs_period_us").write_text(str(_PERIOD_MICROSECONDS))
    (root / "cpu" / group / "cpu.cfs_quota_us").write_text(str(quota))


def _busy_seconds() -> float:
    times = psutil.cpu_times()
    return float(times.user + times.nice + times.system)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.node_add", description=__doc__)
    parser.add_argument("--role", choices=("worker", "manager"), default="worker")
    return run("node_add", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
