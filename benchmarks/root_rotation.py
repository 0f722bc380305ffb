"""What a rotation of the root CA costs those who are served meanwhile: it should be nothing.

Three managers, five workers and fifty tasks under a constant load on every node's
published port, while the root is rotated several times, also to a root of the user's own. Counted
are failed requests, tasks that were started anew, changes of the leader, and how long
each rotation takes until every node trusts the new root alone.
"""

from __future__ import annotations

import argparse
import asyncio
from collections.abc import Callable
from datetime import UTC, datetime
from time import monotonic
from uuid import uuid4

from benchmarks.harness import (
    CALL_TIMEOUT_SECONDS,
    Board,
    Report,
    create,
    fresh_lab,
    persistently,
    run,
    service_spec,
    web_urls,
)
from swarmlet.api import pb
from swarmlet.ca.root import RootCA
from swarmlet.lab import example
from swarmlet.lab.client import NodeClient, result_or_raise
from swarmlet.lab.cluster import Lab
from swarmlet.lab.loadgen import LoadGenerator

MANAGERS = 3
WORKERS = 5
TASKS = 50
ROTATION_TIMEOUT_SECONDS = 120.0

Edit = Callable[[pb.CAConfig], None]


async def get_cluster(lab: Lab) -> pb.Cluster:
    async def call(client: NodeClient) -> pb.Cluster:
        return (await result_or_raise(client.control.GetCluster(pb.GetClusterRequest(), timeout=5.0))).cluster

    return await persistently(lab, call)


async def rotate(lab: Lab, edit: Edit) -> None:
    """Asks for a rotation; returns when it has begun."""
    operation = f"bench-{uuid4().hex}"
    cluster = await get_cluster(lab)
    edit(cluster.spec.ca_config)
    request = pb.UpdateClusterRequest(
        operation_id=operation, version=cluster.version.index, spec=cluster.spec
    )

    async def call(client: NodeClient) -> None:
        await result_or_raise(client.control.UpdateCluster(request, timeout=CALL_TIMEOUT_SECONDS))

    await persistently(lab, call)


def fresh(config: pb.CAConfig) -> None:
    config.force_rotate += 1


def provided(config: pb.CAConfig) -> None:
    root = RootCA.create(datetime.now(UTC))
    config.signing_ca_cert = root.certificate_pem.decode("ascii")
    config.signing_ca_key = root.private_key_pem.decode("ascii")


async def until_rotated(board: Board, before: str) -> float:
    """Waits until every node trusts one root alone that is not `before`; returns when it was so."""

    def is_rotated() -> bool:
        infos = [node.description.tls_info for node in board.nodes.values()]
        roots = {info.trust_root for info in infos}
        return (
            len(roots) == 1
            and before not in roots.pop()
            and len({i.cert_issuer_public_key for i in infos}) == 1
        )

    return await board.until(is_rotated, timeout=ROTATION_TIMEOUT_SECONDS)


async def measure(options: argparse.Namespace, report: Report) -> None:
    async with fresh_lab(managers=MANAGERS, workers=WORKERS) as lab, Board(lab) as board:
        command = await asyncio.to_thread(example.prepare, lab.layout.runtime, lab.layout.directory)
        ports = [(example.PUBLISHED_PORT, example.TARGET_PORT)]
        service_id = await create(lab, service_spec("web", command, replicas=TASKS, ports=ports))
        await board.until(lambda: len(board.running(service_id)) == TASKS, timeout=120)
        tasks, known = {task.id for task in board.running(service_id)}, set(board.tasks)
        leader = await lab.leader()
        seconds = []
        async with LoadGenerator(web_urls(lab), rate=options.rate, keep_alive=options.keep_alive) as peace:
            await asyncio.sleep(options.peace_seconds)
        async with LoadGenerator(web_urls(lab), rate=options.rate, keep_alive=options.keep_alive) as load:
            await asyncio.sleep(1.0)
            for number in range(options.rotations):
                before = (await get_cluster(lab)).tls_info.trust_root
                began = monotonic()
                await rotate(lab, provided if number % 2 else fresh)
                seconds.append(await until_rotated(board, before) - began)
            await asyncio.sleep(1.0)
        outcome = load.outcome
        restarted = board.tasks.keys() - known
        still_running = {task.id for task in board.running(service_id)} & tasks
        report.spread(f"rotation over {MANAGERS + WORKERS} nodes", seconds)
        report.figure("failed requests in peace", peace.outcome.failed)
        report.figure("latency p99 in peace", peace.outcome.latency(0.99), unit="s")
        report.figure("requests", outcome.total, at_least=1)
        report.figure("failed requests", outcome.failed, at_most=0)
        report.figure("latency p99", outcome.latency(0.99), unit="s")
        report.figure("tasks still running", len(still_running), at_least=TASKS)
        report.figure("tasks started anew", len(restarted), at_most=0)
        report.figure("changes of the leader", int(await lab.leader() != leader), at_most=0)
        for failure in outcome.examples:
            report.rows.append(("  failed request", failure, "", ""))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.root_rotation", description=__doc__)
    parser.add_argument("--rotations", type=int, default=5)
    parser.add_argument("--rate", type=float, default=60.0, help="requests per second over all nodes")
    parser.add_argument("--keep-alive", action="store_true")
    parser.add_argument("--peace-seconds", type=float, default=5.0, help="load before the first rotation")
    return run("root_rotation", measure, parser)


if __name__ == "__main__":
    raise SystemExit(main())
