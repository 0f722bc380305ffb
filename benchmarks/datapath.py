"""Latency and throughput between containers, and the time of a DNS query.

Hosts of a lab with an engine each, and beside them Docker's swarm on hosts of the same make,
all on this machine. Between two containers on different hosts: straight to the server's address
and through its service's; the same on the overlay that Docker makes. From outside: through a
published port on the server's host and on another, and through one that the server's host publishes
alone. In a container: our resolver and Docker's. All ways take turns of a few milliseconds.
Each round makes new connections.
"""

import argparse
import asyncio
import contextlib
import json
import statistics
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from ipaddress import IPv4Interface
from pathlib import Path
from typing import Any

import docker

from benchmarks import datapath_peer
from benchmarks.datapath_peer import QUESTION, SERVING, Way
from benchmarks.harness import Report, run
from swarmlet.api import pb
from swarmlet.lab import hosts
from swarmlet.lab.cluster import Lab
from tests.clusters.board import Board
from tests.clusters.control import create, create_network, service_spec
from tests.clusters.docker_swarm import Host, Swarm, fresh_swarm
from tests.clusters.overlay_lab import IMAGE, container_namespace, overlay_lab
from tests.engine.engine import root_file_system

PORT = 7000
INGRESS, HOST_MODE = 8080, 8081
SERVER_NODE, CLIENT_NODE, OTHER_NODE = "worker1", "worker2", "manager1"
OUR_RESOLVER, DOCKERS_RESOLVER = "127.0.0.12", "127.0.0.11"
START_TIMEOUT_SECONDS = 30.0
_SLEEP = ["sleep", "86400"]

type Figures = dict[str, dict[str, list[float]]]


@dataclass(frozen=True)
class Ends:
    """Two containers on an overlay, on different hosts."""

    server: Path
    """Network namespaces."""
    client: Path
    server_address: str


@asynccontextmanager
async def our_ends(lab: Lab) -> AsyncIterator[tuple[Ends, str]]:
    """Starts both containers on Swarmlet. Also returns the server's service address."""
    async with Board(lab) as board:
        network_id = await create_network(lab, "front")
        ids = {}
        for name, node in ((QUESTION, SERVER_NODE), ("client", CLIENT_NODE)):
            spec = service_spec(name, [IMAGE, *_SLEEP], replicas=1)
            spec.task_template.networks.add(target=network_id)
            spec.task_template.placement.constraints.append(f"node.hostname=={node}")
            if name == QUESTION:
                spec.endpoint_spec.ports.add(published_port=INGRESS, target_port=PORT)
                spec.endpoint_spec.ports.add(
                    published_port=HOST_MODE, target_port=PORT, publish_mode=pb.PUBLISH_MODE_HOST
                )
            ids[name] = await create(lab, spec)
        await board.until(lambda: all(board.running(each) for each in ids.values()))
        vips = board.services[ids[QUESTION]].endpoint.virtual_ips
        (vip,) = [str(IPv4Interface(each.addr).ip) for each in vips if each.network_id == network_id]
        (task,) = board.running(ids[QUESTION])
        (address,) = [
            str(IPv4Interface(each.addresses[0]).ip)
            for each in task.networks_attachments
            if each.network.id == network_id
        ]
        server, client = [
            await asyncio.to_thread(container_namespace, lab, node, name)
            for name, node in ((QUESTION, SERVER_NODE), ("client", CLIENT_NODE))
        ]
        yield Ends(server, client, address), vip


async def dockers_ends(swarm: Swarm, image: bytes) -> Ends:
    """Starts both containers on an attachable overlay of Docker's swarm."""
    _, second, third = swarm.hosts
    await swarm.call(
        swarm.hosts[0], "POST", "/networks/create", {"Name": "front", "Driver": "overlay", "Attachable": True}
    )
    server, address = await asyncio.to_thread(dockers_container, second, QUESTION, image)
    client, _ = await asyncio.to_thread(dockers_container, third, "client", image)
    return Ends(server, client, address)


def dockers_container(host: Host, name: str, image: bytes) -> tuple[Path, str]:
    """Runs an idle container on the network `front`; returns its network namespace and address. Blocks."""
    engine: Any = docker.APIClient(host.machine.engine_url, version="auto")
    try:
        repository, _, tag = IMAGE.partition(":")
        engine.import_image_from_data(image, repository=repository, tag=tag)
        container = engine.create_container(
            IMAGE, _SLEEP, name=name, host_config=engine.create_host_config(network_mode="front")
        )
        engine.start(container)
        settings = engine.inspect_container(container)["NetworkSettings"]
    finally:
        engine.close()
    assert host.process is not None
    first = hosts.first_process(host.process.pid)
    return Path(f"/proc/{first}/root{settings['SandboxKey']}"), settings["Networks"]["front"]["IPAddress"]


async def _peer(*words: str) -> asyncio.subprocess.Process:
    program = (sys.executable, "-m", datapath_peer.__name__)
    return await asyncio.create_subprocess_exec(*program, *words, stdout=asyncio.subprocess.PIPE)


@asynccontextmanager
async def serving(namespace: Path) -> AsyncIterator[None]:
    process = await _peer("serve", str(namespace), str(PORT))
    try:
        assert process.stdout is not None
        async with asyncio.timeout(START_TIMEOUT_SECONDS):
            if (await process.stdout.readline()).decode().strip() != SERVING:
                raise RuntimeError("the server does not start")
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def measure(options: argparse.Namespace, report: Report) -> None:
    image = await asyncio.to_thread(root_file_system)
    async with contextlib.AsyncExitStack() as stack:
        lab = await stack.enter_async_context(overlay_lab())
        ours, vip = await stack.enter_async_context(our_ends(lab))
        theirs: Ends | None = None
        with report.unless_missing("Docker Swarm"):
            theirs = await dockers_ends(await stack.enter_async_context(fresh_swarm()), image)
        for ends in (ours, theirs):
            if ends is not None:
                await stack.enter_async_context(serving(ends.server))
        found = await _measured(options, lab, ours, vip, theirs)
    _print_figures(report, found, theirs is not None)


async def _measured(
    options: argparse.Namespace, lab: Lab, ours: Ends, vip: str, theirs: Ends | None
) -> Figures:
    hosts_of = {node.name: node.address for node in lab.layout.nodes}
    inside = str(ours.client)
    requested = {
        "direct": Way(inside, ours.server_address, PORT),
        "service address": Way(inside, vip, PORT),
        "ingress, server's host": Way("", hosts_of[SERVER_NODE], INGRESS),
        "ingress, another host": Way("", hosts_of[OTHER_NODE], INGRESS),
        "host mode": Way("", hosts_of[SERVER_NODE], HOST_MODE),
    }
    resolvers = {"our resolver": Way(inside, OUR_RESOLVER, 53)}
    if theirs is not None:
        requested["Docker's overlay"] = Way(str(theirs.client), theirs.server_address, PORT)
        resolvers["Docker's resolver"] = Way(str(theirs.client), DOCKERS_RESOLVER, 53)
    found: Figures = {way: {} for way in (*requested, *resolvers)}
    for _ in range(options.rounds):
        for what, ways in (("ask", requested), ("resolve", resolvers)):
            process = await _peer(what, str(options.seconds), json.dumps(ways))
            output, _ = await process.communicate()
            if process.returncode != 0:
                raise RuntimeError(f"the client failed: {what}")
            for way, values in json.loads(output).items():
                for kind, value in values.items():
                    found[way].setdefault(kind, []).append(value)
    return found


def _print_figures(report: Report, found: Figures, with_docker: bool) -> None:
    for way, values in found.items():
        report.figure(f"{way}: one request, p50", statistics.median(values["latency"]) * 1e6, unit="us")
        if "stream" in values:
            report.figure(f"{way}: one stream", statistics.median(values["stream"]) / 1e6, unit="MB/s")
        else:
            at_least = 5000 if way == "our resolver" else None
            report.figure(f"{way}: answers", statistics.median(values["rate"]), unit="/s", at_least=at_least)

    def ratio(what: str, way: str, beside: str, at_least: float | None = None) -> None:
        def against(kind: str, compare: Callable[[float, float], float]) -> float:
            pairs = zip(found[way][kind], found[beside][kind], strict=True)
            return statistics.median(compare(one, other) for one, other in pairs)

        report.figure(f"{what}, requests", against("latency", lambda a, b: b / a), at_least=at_least)
        report.figure(f"{what}, stream", against("stream", lambda a, b: a / b), at_least=at_least)

    ratio("service address : direct", "service address", "direct", 0.95)
    if with_docker:
        ratio("our overlay : Docker's", "direct", "Docker's overlay", 1.0)
    ratio("ingress on the server's host : host mode", "ingress, server's host", "host mode")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.datapath", description=__doc__)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument(
        "--seconds", type=float, default=1.0, help="of each way in each round, for each figure"
    )
    return run("datapath", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
