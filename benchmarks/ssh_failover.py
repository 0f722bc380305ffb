"""How long the first command from a laptop takes after its manager, the leader, has lost power.

The context was given only that manager, and has learned the other two. The manager's link goes down, and
the laptop has a permanent neighbor entry for it, so that packets are dropped without any error. The
command starts at once, and so includes the election. Needs root.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import subprocess
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from time import monotonic

from benchmarks.harness import Report, fresh_lab, run
from benchmarks.peers.swarm import PeerMissing
from swarmlet.lab import hosts
from swarmlet.lab.cluster import Lab
from tests.sshd import SSH, SSHD, Laptop, make_key, running_sshd

SECONDS_MAX = 2.0
FOLLOWER_TIMEOUT_SECONDS = 30.0
COMMANDS = {"a listing": "service ls", "a change": "config create {name} /etc/passwd"}
CONNECTIONS = {"with a shared connection": True, "without a shared connection": False}


async def measure(options: argparse.Namespace, report: Report) -> None:
    if not (SSH and SSHD):
        raise PeerMissing("not installed: OpenSSH's client and server")
    taken = defaultdict(list)
    async with fresh_lab(managers=3, hosts=True) as lab:
        with tempfile.TemporaryDirectory(prefix="s", dir="/tmp") as directory, ExitStack() as servers:
            laptop = _laptop_for(lab, Path(directory), servers)
            cases = itertools.product(range(options.rounds), COMMANDS, CONNECTIONS)
            for number, (_, command, connection) in enumerate(cases):
                name = f"round{number}"
                line = COMMANDS[command].format(name=name)
                seconds = await _first_command(lab, laptop, name, line, is_shared=CONNECTIONS[connection])
                taken[f"{command}, {connection}"].append(seconds)
    for what, values in taken.items():
        report.spread(what, values, worst=SECONDS_MAX)


def _laptop_for(lab: Lab, directory: Path, servers: ExitStack) -> Laptop:
    """Starts an SSH server on each host, and returns a laptop that knows their keys."""
    laptop = Laptop(directory, key := make_key(directory / "key"))
    laptop.environment.pop("PYTHONDONTWRITEBYTECODE", None)
    servers.callback(laptop.disconnect)
    for node in lab.live_managers():
        (pid,) = hosts.first_processes(lab.pids(node.name))
        variables, host = f"SWARMLET_HOST={node.host}", (node.address, pid)
        servers.enter_context(running_sshd(directory / node.name, key, variables=variables, host=host))
        laptop.trust(node.address)
        (entry,) = json.loads(subprocess.check_output(["ip", "-json", "neighbor", "show", node.address]))
        neighbor = [node.address, "dev", entry["dev"], "lladdr", entry["lladdr"], "nud", "permanent"]
        subprocess.run(["ip", "neighbor", "replace", *neighbor], check=True)
    return laptop


async def _first_command(lab: Lab, laptop: Laptop, context: str, line: str, *, is_shared: bool) -> float:
    """Returns the seconds that the command took, and repairs the lab."""

    async def swarmlet(words: str) -> None:
        command = [str(Path(sys.executable).with_name("swarmlet")), "--context", context, *words.split()]
        await asyncio.to_thread(subprocess.check_output, command, env=laptop.environment)

    leader = await lab.leader()
    laptop.disconnect()
    (laptop.directory / "config/contexts").mkdir(parents=True, exist_ok=True)
    (laptop.directory / "config/contexts" / context).write_text(f"ssh://{lab.layout.node(leader).address}\n")
    await swarmlet("node ls")
    if not is_shared:
        laptop.disconnect()
    await lab.cut(leader)
    began = monotonic()
    await swarmlet(line)
    seconds = monotonic() - began
    await lab.heal(leader)
    await _until_follower(lab, leader)
    await lab.wait_ready(node.name for node in lab.live_managers())
    return seconds


async def _until_follower(lab: Lab, name: str) -> None:
    """Waits until a former leader knows its successor. Before that, the next round would take it for one."""
    node = lab.layout.node(name)
    async with asyncio.timeout(FOLLOWER_TIMEOUT_SECONDS):
        while True:
            info = await lab.info_of(node)
            if info is not None and info.leader_id not in ("", node.node_id):
                return
            await asyncio.sleep(0.05)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.ssh_failover", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    return run("ssh_failover", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
