"""Who reaches whom on an overlay while daemons, engines, hosts and links break and come back.

Three managers, each a host with an engine. Two services of probers are on an overlay and
publish a port each: one has a task on every host, the other three wherever they fit. Every
task asks every other by its address and both services by theirs, four times a second, and
so does a client outside through the published ports of every host. After each fault the
whole matrix must be right again within seconds, nobody may ever answer for somebody else,
and in the end nothing may be left on the hosts.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import random
import signal
import subprocess
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from ipaddress import IPv4Interface
from pathlib import Path
from time import monotonic

from benchmarks import prober
from benchmarks.harness import Board, Report, create, persistently, remove, run, service_spec
from benchmarks.overlay_lab import (
    CALL_TIMEOUT_SECONDS,
    IMAGE,
    PYTHON,
    create_network,
    inside,
    mount_python,
    overlay_lab,
)
from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.lab.client import NodeClient, result_or_raise
from swarmlet.lab.cluster import Lab

PORT = 7000
PUBLISHED = {"everywhere": 8080, "anywhere": 8081}
REPLICAS = 3
HEAL_SECONDS_MAX = 5.0
TIMEOUT_SECONDS = 90.0
_POLL_SECONDS = 0.05
_DIRECTORY = "/matrix"
_COUNTED = """
for place in "" $(ls /run/netns 2>/dev/null); do
  enter=""; [ -z "$place" ] || enter="nsenter --net=/run/netns/$place"
  echo "namespace $place"
  $enter ip -o link | sed 's/@.*//; s/^[0-9]*: /link /; s/:.*//; s/link veth.*/link veth/'
  $enter nft list ruleset 2>&1 | grep -c . | sed 's/^/rules /'
  $enter bridge fdb | grep -c dst | sed 's/^/fdb /'
done
docker network ls --format 'network {{.Name}}'
"""
"""What a host has in its kernel and engine, a line for each thing."""


class Matrix:
    """Who reached whom when, from what the probers write and a client outside finds."""

    def __init__(self, board: Board, directory: Path) -> None:
        self.board = board
        self.directory = directory
        self.services: dict[str, str] = {}
        """Names by id."""
        self.down: set[str] = set()
        """Nodes that are not expected to answer."""
        self.strays: Counter[str] = Counter()
        self.probes = 0
        self._outside: dict[str, tuple[float, str]] = {}
        self._work: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Matrix:
        self._work = [asyncio.create_task(each) for each in (self._tell(), self._send_request())]
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._work:
            task.cancel()
        await asyncio.gather(*self._work, return_exceptions=True)

    def tasks(self) -> dict[str, str]:
        """The addresses, by task, of what should answer now."""
        lab = self.board.lab
        down = {lab.layout.node(name).node_id for name in self.down}
        found = {}
        for task in self.board.tasks.values():
            if task.service_id in self.services and is_running(task) and task.node_id not in down:
                found[task.id] = _overlay_address(task)
        return found

    def virtual_ips(self) -> dict[str, str]:
        """Names by address."""
        found = {}
        for service_id, name in self.services.items():
            for vip in self.board.services[service_id].endpoint.virtual_ips:
                network_id = vip.network_id
                if any(each.network.id == network_id for each in self._own_networks(service_id)):
                    found[str(IPv4Interface(vip.addr).ip)] = name
        return found

    def missing(self, since: float) -> list[str]:
        """Who of those that run has not reached whom, asked after `since`."""
        tasks = self.tasks()
        targets = {*tasks.values(), *self.virtual_ips()}
        found = []
        for task in tasks:
            results = self._results(task)
            for target in targets:
                began, error = results.get(target, (0.0, "not asked"))
                if error or float(began) < since:
                    found.append(f"{task} -> {target}: {error or 'not asked since'}")
        for url in self._urls():
            began, error = self._outside.get(url, (0.0, "not asked"))
            if error or began < since:
                found.append(f"{url}: {error or 'not asked since'}")
        return found

    async def whole(self, since: float) -> float:
        """Seconds from `since` until all have reached all. Raises TimeoutError, saying who has not."""
        while missing := await asyncio.to_thread(self.missing, since):
            if monotonic() - since > TIMEOUT_SECONDS:
                raise TimeoutError("; ".join(missing[:5]))
            await asyncio.sleep(_POLL_SECONDS)
        return monotonic() - since

    def all_run(self) -> bool:
        return len(self.tasks()) == len(self.board.lab.layout.nodes) - len(self.down) + REPLICAS

    def count_strays(self) -> None:
        for file in self.directory.glob("*.json"):
            if file.name != prober.TARGETS_FILE:
                for stray in json.loads(file.read_text())["strays"]:
                    self.strays[f"{file.stem}: {stray}"] = 1

    def _own_networks(self, service_id: str) -> list[pb.NetworkAttachment]:
        for task in self.board.tasks.values():
            if task.service_id == service_id:
                return [each for each in task.networks_attachments if not each.network.spec.ingress]
        return []

    def _results(self, task: str) -> dict[str, tuple[float, str]]:
        try:
            results = json.loads((self.directory / f"{task}.json").read_text())["results"]
        except FileNotFoundError:
            return {}
        return {target: (began, error) for target, (began, error) in results.items()}

    def _urls(self) -> dict[str, str]:
        """What is published on every host, with the service that should answer."""
        nodes = [node for node in self.board.lab.layout.nodes if node.name not in self.down]
        return {f"{node.address}:{port}": name for node in nodes for name, port in PUBLISHED.items()}

    async def _tell(self) -> None:
        """Keeps the probers' targets current."""
        reported: dict[str, list[str]] = {}
        while True:
            targets = {address: [task] for task, address in self.tasks().items()}
            targets |= {address: [name] for address, name in self.virtual_ips().items()}
            if targets != reported:
                fresh = self.directory / "targets.new"
                fresh.write_text(json.dumps(targets))
                fresh.replace(self.directory / prober.TARGETS_FILE)
                reported = targets
            await asyncio.sleep(_POLL_SECONDS)

    async def _send_request(self) -> None:
        """From outside, through every host's ports."""
        while True:
            began = monotonic()
            await asyncio.gather(*(self._ask_at(url, name) for url, name in self._urls().items()))
            await asyncio.sleep(max(0.0, prober.ROUND_SECONDS - (monotonic() - began)))

    async def _ask_at(self, url: str, name: str) -> None:
        began = monotonic()
        self.probes += 1
        host, _, port = url.partition(":")
        try:
            async with asyncio.timeout(prober.RESPONSE_TIMEOUT_SECONDS):
                reader, writer = await asyncio.open_connection(host, int(port))
                try:
                    output = (await reader.read(256)).decode().split()
                finally:
                    writer.close()
        except (OSError, TimeoutError) as error:
            self._outside[url] = (began, str(error) or "timed out")
            return
        if output[:1] != [name] and output:
            self.strays[f"{url} is {name}, but {output} answered"] += 1
        self._outside[url] = (began, "" if output[:1] == [name] else f"{output} answered")


def _overlay_address(task: pb.Task) -> str:
    for attachment in task.networks_attachments:
        if not attachment.network.spec.ingress:
            return str(IPv4Interface(attachment.addresses[0]).ip)
    return ""


@dataclass
class Chaos:
    lab: Lab
    board: Board
    matrix: Matrix
    rng: random.Random
    healed: dict[str, list[float]] = field(default_factory=dict)
    """Seconds until the matrix was whole, by what was waited for."""
    ran: dict[str, list[float]] = field(default_factory=dict)
    """Seconds from then until all tasks ran that should."""

    async def daemon(self, name: str) -> None:
        """The data path does not need it: nobody is lost meanwhile."""
        for pid in self.lab.daemon_pids(name):
            os.kill(pid, signal.SIGKILL)
        await asyncio.sleep(self.rng.uniform(0.5, 4.0))
        try:
            await self._whole("daemon dead", monotonic())
        finally:
            await self.lab.start(name)
        await self._whole("daemon back", monotonic())
        await self._all_run("daemon back")

    async def engine(self, name: str) -> None:
        """Takes its containers with it when it comes back."""
        engine = self.lab.layout.node(name).directory / "docker.sock"
        words = ["pkill", "-KILL", "-f", f"dockerd.*--host=unix://{engine}"]
        await asyncio.to_thread(subprocess.run, words, check=True)
        await asyncio.sleep(self.rng.uniform(0.5, 4.0))
        await self.lab.start(name)
        await self._whole("engine back", monotonic())
        await self._all_run("engine back")

    async def node(self, name: str) -> None:
        self.matrix.down.add(name)
        await self.board.listen_without(name)
        await self.lab.kill(name)
        await self.lab.wait_state(name, pb.NODE_STATE_DOWN, timeout=TIMEOUT_SECONDS)
        await self._whole("node Down", monotonic())
        await self._all_run("node Down")
        await self.lab.start(name)
        await self.lab.wait_ready([name])
        self.matrix.down.discard(name)
        await self._whole("node back", monotonic())
        await self._all_run("node back")

    async def link(self, name: str) -> None:
        self.matrix.down.add(name)
        await self.board.listen_without(name)
        await self.lab.cut(name)
        await asyncio.sleep(self.rng.uniform(1.0, 8.0))
        self.matrix.down.discard(name)
        await self.lab.heal(name)
        await self._whole("link healed", monotonic())
        await self._all_run("link healed")

    async def _all_run(self, after: str) -> None:
        """The cluster says that all tasks that should run do, and they do reach each other."""
        began = monotonic()
        while not self.matrix.all_run():
            if monotonic() - began > TIMEOUT_SECONDS:
                raise TimeoutError(f"{len(self.matrix.tasks())} tasks run")
            await asyncio.sleep(_POLL_SECONDS)
        self.ran.setdefault(after, []).append(monotonic() - began)
        await self._whole(f"{after}, tasks replaced", monotonic())

    async def _whole(self, what: str, since: float) -> None:
        self.healed.setdefault(what, []).append(await self.matrix.whole(since))


@asynccontextmanager
async def probing(lab: Lab, board: Board, directory: Path) -> AsyncIterator[Matrix]:
    """Both services run and everybody has reached everybody; afterwards both are gone, and their network."""
    network_id = await create_network(lab, "front")
    matrix = Matrix(board, directory)
    for name in PUBLISHED:
        matrix.services[await create(lab, _spec(name, network_id, directory))] = name
    await board.until(matrix.all_run)
    await board.until(lambda: len(matrix.virtual_ips()) == len(PUBLISHED))
    try:
        async with matrix:
            await matrix.whole(monotonic())
            yield matrix
    finally:
        for service_id in matrix.services:
            await remove(lab, service_id)
        await board.until(lambda: not any(t.service_id in matrix.services for t in board.tasks.values()))

        async def forget(client: NodeClient) -> None:
            request = pb.RemoveNetworkRequest(network_id=network_id)
            await result_or_raise(client.control.RemoveNetwork(request, timeout=CALL_TIMEOUT_SECONDS))

        await persistently(lab, forget)


def _spec(name: str, network_id: str, directory: Path) -> pb.ServiceSpec:
    command = [IMAGE, PYTHON, "-I", "-S", inside(prober.__file__), str(PORT), _DIRECTORY]
    spec = service_spec(name, command, replicas=REPLICAS, ports=[(PUBLISHED[name], PORT)])
    if name == "everywhere":
        getattr(spec.mode, "global").SetInParent()
    spec.task_template.networks.add(target=network_id)
    container = spec.task_template.container_spec
    container.env.extend(["TASK={{.Task.ID}}", f"SERVICE={name}"])
    mount_python(spec, prober.__file__)
    container.mounts.add(type=pb.MOUNT_TYPE_BIND, source=str(directory), target=_DIRECTORY)
    return spec


async def things(lab: Lab, name: str) -> Counter[str]:
    """What a host has that may be left behind."""
    words, more = lab.command_on(name, ["sh", "-c", _COUNTED])
    process = await asyncio.create_subprocess_exec(
        *words, env={**os.environ, **more}, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await process.communicate()
    return Counter(output.decode().splitlines())


async def left_behind(lab: Lab, before: dict[str, Counter[str]], *, seconds: float) -> dict[str, str]:
    """What hosts have more than before once they had some seconds to clear up, by host."""
    deadline = monotonic() + seconds
    while True:
        found = {}
        for name, had in before.items():
            more = await things(lab, name) - had
            if more:
                found[name] = ", ".join(f"{count} x {thing}" for thing, count in more.items())
        if not found or monotonic() > deadline:
            return found
        await asyncio.sleep(1.0)


async def measure(options: argparse.Namespace, report: Report) -> None:
    rng = random.Random(options.seed)
    with tempfile.TemporaryDirectory(prefix="swarmlet-matrix-", dir="/tmp") as parent:
        warm_up, directory = Path(parent, "warm-up"), Path(parent, "matrix")
        for each in (warm_up, directory):
            each.mkdir()
        async with overlay_lab(managers=3, workers=0) as lab, Board(lab) as board:
            names = [node.name for node in lab.layout.nodes]
            # What a host keeps after its first services is no leak.
            async with probing(lab, board, warm_up):
                pass
            await asyncio.sleep(HEAL_SECONDS_MAX)
            before = {name: await things(lab, name) for name in names}
            async with probing(lab, board, directory) as matrix:
                chaos = Chaos(lab, board, matrix, rng)
                done = await _hurt(chaos, options, report)
                matrix.count_strays()
            left = await left_behind(lab, before, seconds=TIMEOUT_SECONDS)
    report.figure("seconds of it", options.minutes * 60.0)
    for kind, count in sorted(done.items()):
        report.figure(f"faults: {kind}", count)
    for what, seconds in sorted(chaos.healed.items()):
        report.spread(f"{what}: all reach all", seconds, worst=HEAL_SECONDS_MAX)
    for what, seconds in sorted(chaos.ran.items()):
        report.spread(f"{what}: all tasks run, after that", seconds)
    report.figure("answers by somebody else", len(matrix.strays), at_most=0)
    report.rows.extend(("  answer", stray, "", "") for stray in list(matrix.strays)[:10])
    report.figure("hosts with something left behind", len(left), at_most=0)
    report.rows.extend((f"  {name}", what, "", "") for name, what in left.items())


async def _hurt(chaos: Chaos, options: argparse.Namespace, report: Report) -> Counter[str]:
    kinds: dict[str, Callable[[str], Awaitable[None]]] = {
        "daemon": chaos.daemon,
        "engine": chaos.engine,
        "node": chaos.node,
        "link": chaos.link,
    }
    done: Counter[str] = Counter()
    end = monotonic() + options.minutes * 60
    while monotonic() < end:
        kind = chaos.rng.choice([kind for kind in options.kinds.split(",") if kind in kinds])
        name = chaos.rng.choice([node.name for node in chaos.lab.layout.nodes])
        try:
            await kinds[kind](name)
        except TimeoutError as error:
            report.figure(f"fault {sum(done.values()) + 1}, {kind} of {name}: never healed", 1, at_most=0)
            report.rows.append(("  missing", str(error), "", ""))
            if options.verbose:
                print(f"{kind} of {name} never healed: {error}", flush=True)
            with contextlib.suppress(TimeoutError):
                await chaos.matrix.whole(monotonic())
        done[kind] += 1
        if options.verbose:
            print(
                f"{kind} of {name}: { ({what: round(s[-1], 2) for what, s in chaos.healed.items()}) }",
                flush=True,
            )
    return done


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.chaos", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--kinds", default="daemon,engine,node,link", help="of the faults, with commas")
    parser.add_argument("--verbose", action="store_true")
    return run("chaos", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
