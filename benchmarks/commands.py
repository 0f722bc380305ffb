"""The processor time of everyday commands at a usual size and at ten times that, beside Docker Swarm.

Each system has one manager. At size 1 it has 50 services with 100 tasks that no node can run, and 20 each of
secrets, configs and networks; a stack has 20 services. A figure is the median of the rounds, for the command
and for the daemon without its idle share. The worst ratio comes first. Docker's side needs root.
"""

import argparse
import asyncio
import os
import resource
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
from base64 import b64encode
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any, NamedTuple

import aiohttp
import psutil
import yaml

from benchmarks.harness import Report, run
from benchmarks.weather.clusters import CALL_ERRORS, call
from swarmlet.monitoring.feed import LINGER_SECONDS
from tests import docker_client
from tests.clusters.docker_swarm import Swarm, fresh_swarm

OURS, DOCKERS_CLIENT, PEER = "swarmlet", "docker on swarmlet", "docker"
PROGRAM = str(Path(sys.executable).with_name("swarmlet"))
ADDRESS = "127.77.0.1"
DASHBOARD, METRICS = f"{ADDRESS}:8377", f"{ADDRESS}:9323"
IMAGE = "example.invalid/none:1"
NOWHERE = "node.labels.nowhere==true"
SIZES = (1, 10)
QUIET_SECONDS = 0.25
PING_SECONDS = 0.01
TIMEOUT_SECONDS = 180

_DEPLOY = "stack deploy --detach=true --resolve-image never -c {} shop"
COMMANDS = {
    **{words: words for words in ("service ls", "node ls", "secret ls", "network ls", "stack ls", "info")},
    "service ps": "service ps service7",
    "service inspect": "service inspect service7",
    "secret create": "secret create new payload",
    "secret rm": "secret rm new",
    "config create": "config create new payload",
    "config rm": "config rm new",
    "network create": "network create --driver overlay new",
    "network rm": "network rm new",
    "service create": "service create -d --no-resolve-image --name new --network network0 "
    f"--constraint {NOWHERE} {IMAGE}",
    "service update": "service update -d --no-resolve-image --env-add A=b new",
    "service scale": "service scale -d new=3",
    "service rm": "service rm new",
    "stack deploy, first": _DEPLOY.format("first.yaml"),
    "stack deploy, unchanged": _DEPLOY.format("first.yaml"),
    "stack deploy, one change": _DEPLOY.format("second.yaml"),
    "stack services": "stack services shop",
    "stack ps": "stack ps shop",
    "stack rm": "stack rm shop",
}
OWN_COMMANDS = {
    "status": "status",
    "compose up": "compose -p project -f first.yaml up --detach --pull never",
    "compose ps": "compose -p project -f first.yaml ps",
    "compose down": "compose -p project -f first.yaml down",
}
DAEMON_RATIO_MAX = {
    **dict.fromkeys(("service create", "service update", "service scale"), 0.5),
    **dict.fromkeys(("stack deploy, first", "stack rm"), 1.0),
}
"""The targets at the larger size, as multiples of the time of Docker's daemon."""
GROWTH_MAX = 12
WAIT_MS_MAX = 50


class Cost(NamedTuple):
    command_ms: float
    daemon_ms: float

    def __str__(self) -> str:
        return f"{self.command_ms:.0f} + {self.daemon_ms:.0f}"


type Costs = dict[tuple[str, str, int], Cost]
"""By the name of what was done, the system and the size."""


@dataclass
class Daemon:
    """A swarm's only manager, which is reached through Docker's API."""

    socket: Path
    restart: Callable[[], Awaitable[None]]
    idle_share: float = 0.0

    def processor_seconds(self) -> float:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(self.socket))
            pid, _, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        # The process's own counters advance only every 10 ms.
        threads = (
            Path(f"/proc/{pid}/task/{thread.id}/schedstat") for thread in psutil.Process(pid).threads()
        )
        return sum(int(thread.read_text().split()[0]) for thread in threads if thread.exists()) / 1e9

    async def busy_share(self, seconds: float) -> float:
        before = self.processor_seconds()
        await asyncio.sleep(seconds)
        return (self.processor_seconds() - before) / seconds

    async def until_quiet(self) -> None:
        """Waits for the end of the work that follows a response."""
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while await self.busy_share(QUIET_SECONDS) > 0.03 + 2 * self.idle_share:
                pass

    async def until_it_answers(self, path: str) -> None:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while True:
                with suppress(*CALL_ERRORS):
                    await call(self.socket, path)
                    return
                await asyncio.sleep(0.05)

    async def cost_of(self, act: Callable[[], Awaitable[object]]) -> Cost:
        began, daemon_before, command_before = monotonic(), self.processor_seconds(), _children_seconds()
        await act()
        command_seconds = _children_seconds() - command_before
        await self.until_quiet()
        daemon_seconds = self.processor_seconds() - daemon_before - self.idle_share * (monotonic() - began)
        return Cost(1000 * command_seconds, 1000 * max(daemon_seconds, 0))

    async def cost_of_restart(self) -> Cost:
        await self.restart()
        await self.until_it_answers("/services/service7")
        await self.until_quiet()
        return Cost(0, 1000 * self.processor_seconds())


def _children_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


async def measure(options: argparse.Namespace, report: Report) -> None:
    samples: defaultdict[tuple[str, str, int], list[Cost]] = defaultdict(list)
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="swb-", dir="/tmp")))
        ours = await stack.enter_async_context(_our_daemon(directory))
        daemons = {OURS: ours}
        with report.unless_missing(PEER):
            daemons[PEER] = _dockers_daemon(await stack.enter_async_context(fresh_swarm(managers=1)))
        for smaller, size in zip((0, *SIZES), SIZES, strict=False):
            _write_files(directory, size)
            for daemon in daemons.values():
                await _grow(daemon, smaller, size)
            for _ in range(options.rounds):
                async for name, system, cost in _round(directory, daemons):
                    samples[name, system, size].append(cost)
            if size == SIZES[-1]:
                await _report_longest_ping(report, directory, ours)
            for system, daemon in daemons.items():
                samples["a restart", system, size].append(await daemon.cost_of_restart())
    _report(report, {key: Cost(*map(statistics.median, zip(*c, strict=True))) for key, c in samples.items()})


async def _round(directory: Path, daemons: dict[str, Daemon]) -> AsyncIterator[tuple[str, str, Cost]]:
    ours, docker = daemons[OURS], docker_client.program()
    systems = [(OURS, ours, PROGRAM, COMMANDS | OWN_COMMANDS)]
    if PEER in daemons:
        systems += [(DOCKERS_CLIENT, ours, docker, COMMANDS), (PEER, daemons[PEER], docker, COMMANDS)]
    for system, daemon, program, commands in systems:
        for name, words in commands.items():
            yield name, system, await daemon.cost_of(partial(_run, directory, daemon, program, words))
        # Docker's client does not wait for the tasks that keep a stack's network.
        await _run(
            directory, daemon, program, "network prune --force --filter label=com.docker.stack.namespace"
        )
    token = await _new_token(directory, ours)
    yield "the dashboard's first view", OURS, await ours.cost_of(partial(_open_dashboard, token))
    # Until then the daemon keeps the view up to date, which would count against what follows.
    await asyncio.sleep(LINGER_SECONDS + 1)
    yield "a scrape of metrics", OURS, await ours.cost_of(_scrape)


async def _report_longest_ping(report: Report, directory: Path, daemon: Daemon) -> None:
    """Repeats the commands while a client pings, which shows for how long they hold the event loop."""
    acts: dict[str, Callable[[], Awaitable[object]]] = {
        name: partial(_run, directory, daemon, PROGRAM, words)
        for name, words in (COMMANDS | OWN_COMMANDS).items()
    }
    acts["a scrape of metrics"] = _scrape
    acts["the dashboard's first view"] = partial(_open_dashboard, await _new_token(directory, daemon))
    waits_ms: defaultdict[str, float] = defaultdict(float)
    async with aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(daemon.socket))) as session:
        for name, act in acts.items():
            running = asyncio.ensure_future(act())
            while not running.done():
                began = monotonic()
                async with session.get("http://localhost/_ping", raise_for_status=True) as response:
                    await response.read()
                waits_ms[name] = max(waits_ms[name], 1000 * (monotonic() - began))
                await asyncio.wait([running], timeout=PING_SECONDS)
            running.result()
            await daemon.until_quiet()
    for name in sorted(waits_ms, key=waits_ms.__getitem__, reverse=True)[:5]:
        report.figure(f"{name}: the longest wait of another client, ms", waits_ms[name], at_most=WAIT_MS_MAX)


async def _new_token(directory: Path, daemon: Daemon) -> str:
    return await _run(
        directory, daemon, PROGRAM, f"dashboard token create --role viewer {os.urandom(4).hex()}"
    )


async def _run(directory: Path, daemon: Daemon, program: str, words: str) -> str:
    """Runs a command, and returns its output. `status` may fail, since the tasks have no node."""
    hosts = {"SWARMLET_HOST": f"unix://{directory}/swarmlet.sock", "DOCKER_HOST": f"unix://{daemon.socket}"}
    environment = {**os.environ, **hosts, "HOME": str(directory), "PYTHONDONTWRITEBYTECODE": ""}
    done = await asyncio.to_thread(
        subprocess.run,
        [program, *words.split()],
        cwd=directory,
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
    )
    if done.returncode and words != "status":
        raise RuntimeError(f"{program} {words}: {done.stderr}")
    return done.stdout.strip()


async def _open_dashboard(token: str) -> None:
    origin, cookie = f"http://{DASHBOARD}", {"Cookie": f"swarmlet-8377={token}"}
    async with (
        aiohttp.ClientSession(headers=cookie) as session,
        session.ws_connect(f"{origin}/api/tab", origin=origin, max_msg_size=0) as tab,
    ):
        # Only the view is large enough to be compressed.
        await anext(message async for message in tab if message.type is aiohttp.WSMsgType.BINARY)


async def _scrape() -> None:
    async with aiohttp.request("GET", f"http://{METRICS}/metrics", raise_for_status=True) as response:
        await response.read()


@asynccontextmanager
async def _our_daemon(directory: Path) -> AsyncIterator[Daemon]:
    flags = (
        f"daemon --state-dir {directory}/state --socket {directory}/swarmlet.sock --runtime process "
        f"--docker-socket {directory}/docker.sock --docker-host unix://{directory}/no-engine.sock "
        f"--listen-addr {ADDRESS} --advertise-addr {ADDRESS} "
        f"--dashboard-addr {DASHBOARD} --metrics-addr {METRICS}"
    )
    processes: list[subprocess.Popen[bytes]] = []

    def stop() -> None:
        while processes:
            with processes.pop() as process:
                process.terminate()

    async def restart() -> None:
        await asyncio.to_thread(stop)
        start = partial(subprocess.Popen, [PROGRAM, *flags.split()], stderr=subprocess.DEVNULL)
        processes.append(await asyncio.to_thread(start))

    daemon = Daemon(directory / "docker.sock", restart)
    try:
        await restart()
        await daemon.until_it_answers("/version")
        await _run(directory, daemon, PROGRAM, "swarm init")
        yield daemon
    finally:
        stop()


def _dockers_daemon(swarm: Swarm) -> Daemon:
    (host,) = swarm.hosts

    async def restart() -> None:
        await swarm.kill(host)
        await swarm.boot(host)

    return Daemon(host.machine.engine_socket, restart)


async def _grow(daemon: Daemon, smaller: int, size: int) -> None:
    """Creates the objects that the size `smaller` lacks, and measures the idle daemon."""
    post, data = partial(call, daemon.socket), b64encode(b"x" * 200).decode()
    for number in range(20 * smaller, 20 * size):
        await post("/secrets/create", {"Name": f"secret{number}", "Data": data})
        await post("/configs/create", {"Name": f"config{number}", "Data": data})
        await post("/networks/create", {"Name": f"network{number}", "Driver": "overlay"})
    for number in range(50 * smaller, 50 * size):
        template = {
            "ContainerSpec": {"Image": IMAGE, "Env": _variables(0)},
            "Networks": [{"Target": f"network{number * 2 // 5}"}],
            "Placement": {"Constraints": [NOWHERE]},
        }
        mode = {"Replicated": {"Replicas": 2}}
        await post("/services/create", {"Name": f"service{number}", "TaskTemplate": template, "Mode": mode})
    await daemon.until_quiet()
    daemon.idle_share = await daemon.busy_share(5)


def _variables(version: int) -> list[str]:
    return [f"KEY{number}=value-{version}" for number in range(5)]


def _write_files(directory: Path, size: int) -> None:
    (directory / "payload").write_text("x" * 200)
    for version, name in enumerate(("first.yaml", "second.yaml")):
        services: dict[str, Any] = {
            f"app{number}": {
                "image": IMAGE,
                "environment": _variables(0 if number else version),
                "deploy": {"placement": {"constraints": [NOWHERE]}},
            }
            for number in range(20 * size)
        }
        (directory / name).write_text(yaml.safe_dump({"services": services}))


def _report(report: Report, costs: Costs) -> None:
    small, large = SIZES
    for _, name, system, size in sorted(_ratios(costs), reverse=True):
        own, peer = costs[name, system, size], costs[name, PEER, size]
        report.figure(f"{name}, {system}, size {size}: {own} ms : {peer} ms", sum(own) / sum(peer))
    for name, ratio_max in DAEMON_RATIO_MAX.items():
        if peer_cost := costs.get((name, PEER, large)):
            ratio = costs[name, OURS, large].daemon_ms / peer_cost.daemon_ms
            report.figure(f"{name}: the daemon : Docker's, size {large}", ratio, at_most=ratio_max)
    for name in ("stack deploy, first", "stack rm", "compose up", "compose down"):
        ratio = costs[name, OURS, small].command_ms / costs["secret rm", OURS, small].command_ms
        report.figure(f"{name} : secret rm, the command alone", ratio, at_most=2)
    for name in (name for name, system, size in costs if (system, size) == (OURS, large)):
        before, after = costs[name, OURS, small], costs[name, OURS, large]
        report.figure(
            f"{name}, growth: {before} ms to {after} ms", sum(after) / sum(before), at_most=GROWTH_MAX
        )


def _ratios(costs: Costs) -> Iterator[tuple[float, str, str, int]]:
    for (name, system, size), cost in costs.items():
        if system != PEER and (peer_cost := costs.get((name, PEER, size))):
            yield sum(cost) / sum(peer_cost), name, system, size


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.commands", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    return run("commands", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
