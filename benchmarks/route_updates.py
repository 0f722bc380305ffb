"""Requests through a route that fail while a service of six replicas is updated, scaled and drained.

Three hosts with an engine each; servers and changes are those of `mesh_updates`. Clients ask every host by
HTTPS, also the drained one, with a connection per request and with kept ones. Beside it, with --peer:
Docker's swarm with the same Traefik and its own swarm provider, on a manager that is never drained.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks import swarm_updates
from benchmarks.harness import Board, Report, create, persistently, run
from benchmarks.mesh_clients import asking
from benchmarks.mesh_updates import PHASE_TIMEOUT_SECONDS, TARGET, Mesh, until_served, web_spec
from benchmarks.overlay_lab import CALL_TIMEOUT_SECONDS, IMAGE, create_network, overlay_lab
from benchmarks.peers.swarm import fresh_swarm
from benchmarks.rolling import REPLICAS, Rolling
from swarmlet.api import pb
from swarmlet.lab import engines, hosts, router_image
from swarmlet.lab.client import NodeClient, result_or_raise
from swarmlet.lab.loadgen import Outcome
from tests.engine.engine import root_file_system
from tests.network import traefik

NAME = "shop.test"
_POLL_SECONDS = 0.5


async def ours(options: argparse.Namespace) -> Mapping[str, Outcome]:
    async with overlay_lab() as lab, Board(lab) as board:
        await asyncio.to_thread(router_image.load, lab, traefik.program())
        await persistently(lab, use_lab_router)
        spec = web_spec(await create_network(lab, "front"), REPLICAS)
        del spec.endpoint_spec.ports[:]
        spec.endpoint_spec.routes.add(host=NAME, target_port=TARGET)
        service_id = await create(lab, spec)
        await board.until(lambda: len(board.running(service_id)) == REPLICAS, timeout=PHASE_TIMEOUT_SECONDS)
        urls = [f"https://{NAME}@{node.address}/" for node in lab.layout.nodes]
        for url in urls:
            await until_served(url)
        web = Mesh(lab, board, service_id, "", Path(), Rolling(lab, board, service_id))
        async with asking(options.rate, urls) as outcomes:
            for number in range(options.rounds):
                await web.round(f"worker{1 + number % 2}")
    return outcomes


async def use_lab_router(client: NodeClient) -> None:
    got = await result_or_raise(
        client.control.GetCluster(pb.GetClusterRequest(), timeout=CALL_TIMEOUT_SECONDS)
    )
    got.cluster.spec.router.image = router_image.IMAGE
    request = pb.UpdateClusterRequest(version=got.cluster.version.index, spec=got.cluster.spec)
    await result_or_raise(client.control.UpdateCluster(request, timeout=CALL_TIMEOUT_SECONDS))


async def dockers(options: argparse.Namespace) -> Mapping[str, Outcome]:
    async with fresh_swarm() as swarm:
        first, *others = swarm.hosts
        await asyncio.to_thread(_load_images, [host.machine for host in swarm.hosts])
        await swarm.call(first, "POST", "/networks/create", {"Name": "front", "Driver": "overlay"})
        labels = {
            "traefik.http.routers.web.rule": f"Host(`{NAME}`)",
            "traefik.http.routers.web.tls": "true",
            "traefik.http.services.web.loadbalancer.server.port": str(TARGET),
        }
        made = await swarm.call(
            first, "POST", "/services/create", swarm_updates.web_spec() | {"Labels": labels}
        )
        await swarm.call(first, "POST", "/services/create", _traefik(first.machine, options.refresh))
        web = swarm_updates.Web(swarm, made["ID"])
        await web.settle()
        assert others[0].process is not None
        # These hosts have no link to this machine: the clients are on one of them.
        namespace = Path(f"/proc/{hosts.first_process(others[0].process.pid)}/ns/net")
        urls = [f"https://{NAME}@{first.address}/"]
        async with asyncio.timeout(PHASE_TIMEOUT_SECONDS):
            while not await _is_served(urls, namespace):
                pass
        async with asking(options.rate, urls, namespace=namespace) as outcomes:
            for number in range(options.rounds):
                await web.round(others[number % len(others)])
    return outcomes


async def _is_served(urls: list[str], namespace: Path) -> bool:
    """Whether Traefik has found all replicas."""
    async with asking(8 * REPLICAS, urls, namespace=namespace) as outcomes:
        await asyncio.sleep(2 * _POLL_SECONDS)
    return len({body for outcome in outcomes.values() for body in outcome.bodies}) == REPLICAS


def _load_images(machines: list[hosts.Host]) -> None:
    with tempfile.TemporaryDirectory() as directory:
        router, busybox = Path(directory, "router.tar"), Path(directory, "busybox.tar")
        router_image.write(traefik.program(), router)
        busybox.write_bytes(root_file_system())
        engines.load(machines[0].engine_socket, router, "")
        for machine in machines:
            engines.load(machine.engine_socket, busybox, IMAGE)


def _traefik(machine: hosts.Host, refresh_seconds: int) -> dict[str, Any]:
    container = {
        "Image": router_image.IMAGE,
        "Args": [
            "--global.checkNewVersion=false",
            "--global.sendAnonymousUsage=false",
            "--entryPoints.https.address=:443",
            f"--providers.swarm.refreshSeconds={refresh_seconds}",
        ],
        "Mounts": [{"Type": "bind", "Source": str(machine.engine_socket), "Target": "/var/run/docker.sock"}],
    }
    port = {"TargetPort": 443, "PublishedPort": 443, "PublishMode": "host"}
    return {
        "Name": "traefik",
        "TaskTemplate": {
            "ContainerSpec": container,
            "Networks": [{"Target": "front"}],
            "Placement": {"Constraints": [f"node.hostname=={machine.name}"]},
        },
        "EndpointSpec": {"Mode": "dnsrr", "Ports": [port]},
    }


async def measure(options: argparse.Namespace, report: Report) -> None:
    outcomes = await (dockers if options.peer else ours)(options)
    whose = f"Traefik's swarm provider ({options.refresh} s)" if options.peer else "route"
    report.figure("rounds of update, scale 6-3-6, drain and back", options.rounds)
    for how, outcome in outcomes.items():
        report.figure(f"{whose}, {how}: requests", outcome.total, at_least=1)
        report.figure(f"{whose}, {how}: failed", outcome.failed, at_most=None if options.peer else 0)
        report.figure(f"{whose}, {how}: p50", outcome.latency(0.5), unit="s")
        report.figure(f"{whose}, {how}: p99", outcome.latency(0.99), unit="s")
        report.rows.append(("  failed because", outcome.reasons(), "", ""))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.route_updates", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--rate", type=float, default=100.0, help="requests per second")
    parser.add_argument("--peer", action="store_true", help="Docker's swarm with Traefik's swarm provider")
    parser.add_argument("--refresh", type=int, default=15, help="seconds between the provider's polls")
    return run("route_updates", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
