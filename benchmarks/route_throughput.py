"""Requests a second through a route, against the same Traefik configured by hand for the same tasks.

Two hosts with a task each. All routers run on the first, publish in host mode, and reach the tasks over an
overlay. Of the two configured by hand, one retries and has metrics as routes do, and one has Traefik's bare
defaults. The tasks are Traefik too, answering its ping: a slower server would hide the router. Needs `wrk`.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import re
import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness import Board, Report, create, persistently, require_program, run, service_spec
from benchmarks.mesh_updates import PHASE_TIMEOUT_SECONDS, until_served
from benchmarks.overlay_lab import create_network, overlay_lab
from benchmarks.route_updates import NAME, use_lab_router
from swarmlet.api import pb
from swarmlet.https.agent.default_certificate import default_certificate
from swarmlet.lab import router_image
from tests.network import traefik

CLIENTS = 64
RATIO_MIN = 0.95
_TARGET = 8000
_ROUTE, _ALIKE, _BARE = 443, 8443, 9443
"""The routers, by their published ports."""
_METRICS = ("addRoutersLabels=true", "addServicesLabels=false", "addEntryPointsLabels=false")
_TRAEFIK = (router_image.IMAGE, "--global.checkNewVersion=false", "--global.sendAnonymousUsage=false")


async def measure(options: argparse.Namespace, report: Report) -> None:
    require_program("wrk", package="wrk")
    with tempfile.TemporaryDirectory() as directory:
        async with overlay_lab(workers=1) as lab, Board(lab) as board:
            await asyncio.to_thread(router_image.load, lab, traefik.program())
            await persistently(lab, use_lab_router)
            network_id, first = await create_network(lab, "front"), lab.layout.nodes[0]
            service_id = await create(lab, _web_spec(network_id))
            await board.until(lambda: len(board.running(service_id)) == 2, timeout=PHASE_TIMEOUT_SECONDS)
            for port in (_ALIKE, _BARE):
                config = _config(board.running(service_id), network_id, retries=port == _ALIKE)
                Path(directory, f"{port}.yml").write_text(json.dumps(config))
                await create(lab, _by_hand_spec(network_id, first.name, directory, port))
            rates: dict[int, list[float]] = {_ROUTE: [], _ALIKE: [], _BARE: []}
            for port in rates:
                await until_served(f"https://{NAME}@{first.address}:{port}/ping")
            for number in range(options.rounds):
                for port in sorted(rates, reverse=number % 2 == 1):
                    rates[port].append(await _rate(first.address, port, options.seconds))
    report.figure(f"route, {CLIENTS} clients: requests a second", round(statistics.median(rates[_ROUTE])))
    for port, what, target in (
        (_ALIKE, "with retries and metrics", RATIO_MIN),
        (_BARE, "without them", None),
    ):
        ratios = [ours / theirs for ours, theirs in zip(rates[_ROUTE], rates[port], strict=True)]
        report.figure(f"route / Traefik by hand {what}", statistics.median(ratios), at_least=target)
        report.rows.append(("  in each round", " ".join(f"{ratio:.2f}" for ratio in ratios), "", ""))


def _web_spec(network_id: str) -> pb.ServiceSpec:
    command = [*_TRAEFIK, f"--entryPoints.web.address=:{_TARGET}", "--ping.entryPoint=web"]
    spec = service_spec("web", command, replicas=2)
    spec.task_template.networks.add(target=network_id)
    spec.endpoint_spec.routes.add(host=NAME, target_port=_TARGET)
    return spec


def _by_hand_spec(network_id: str, hostname: str, directory: str, port: int) -> pb.ServiceSpec:
    command = [*_TRAEFIK, "--entryPoints.https.address=:443", f"--providers.file.filename=/config/{port}.yml"]
    if port == _ALIKE:
        command += (f"--metrics.prometheus.{setting}" for setting in _METRICS)
    spec = service_spec(f"by-hand-{port}", command, replicas=1)
    spec.task_template.networks.add(target=network_id)
    spec.task_template.placement.constraints.append(f"node.hostname=={hostname}")
    spec.task_template.container_spec.mounts.add(type=pb.MOUNT_TYPE_BIND, source=directory, target="/config")
    spec.endpoint_spec.ports.add(published_port=port, target_port=443, publish_mode=pb.PUBLISH_MODE_HOST)
    return spec


def _config(tasks: Sequence[pb.Task], network_id: str, *, retries: bool) -> dict[str, object]:
    attachments = (each for task in tasks for each in task.networks_attachments)
    addresses = [each.addresses[0].partition("/")[0] for each in attachments if each.network.id == network_id]
    servers = [{"url": f"http://{address}:{_TARGET}"} for address in addresses]
    # The same key as the router's: with Traefik's own, RSA handshakes would take much of each run.
    pair = default_certificate()
    files = {"certFile": pair.chain_pem, "keyFile": pair.key_pem.decode()}
    router = {"rule": f"Host(`{NAME}`)", "entryPoints": ["https"], "service": "web", "tls": {}}
    return {
        "tls": {"stores": {"default": {"defaultCertificate": files}}},
        "http": {
            "routers": {"web": router | ({"middlewares": ["retry"]} if retries else {})},
            "middlewares": {"retry": {"retry": {"attempts": 3}}},
            "services": {"web": {"loadBalancer": {"servers": servers}}},
        },
    }


async def _rate(address: str, port: int, seconds: int) -> float:
    """Returns the requests a second of one run. Raises RuntimeError if any has failed."""
    words = ("-t1", f"-c{CLIENTS}", f"-d{seconds}s", "--timeout=10s", f"-HHost: {NAME}")
    process = await asyncio.create_subprocess_exec(
        "wrk", *words, f"https://{address}:{port}/ping", stdout=asyncio.subprocess.PIPE
    )
    output = (await process.communicate())[0].decode()
    rate = re.search(r"Requests/sec:\s*(\S+)", output)
    if rate is None or not float(rate[1]) or "Non-2xx" in output or "Socket errors" in output:
        raise RuntimeError(f"requests to port {port} have failed:\n{output}")
    return float(rate[1])


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.route_throughput", description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=int, default=3, help="of each run")
    return run("route_throughput", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
