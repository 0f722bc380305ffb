"""Two measurements without the clients: a dead worker's lock, and the cost of resetting many connections."""

import asyncio
import resource
import select
import socket
import subprocess
import time
from contextlib import ExitStack, closing, suppress
from datetime import datetime
from functools import partial

from benchmarks.connections import server
from benchmarks.connections.rows import power_loss
from benchmarks.connections.site import Site
from benchmarks.harness import Report
from benchmarks.weather.clusters import Node, call
from swarmlet.network.netlink.namespaces import Namespace
from tests.clusters.overlay_lab import container_namespace

WATCH_SECONDS = 60.0
CONNECTIONS = 10_000
_WORKER = """echo began; psql=$(echo /usr/lib/postgresql/*/bin/psql); trap exit TERM
(echo "begin; update rows set n = n + 1; select 'has the row';"; busybox sleep 3600) |
$psql -Atq -h pinned -U postgres -c 'insert into rows select 1 where not exists (table rows)' -f - & wait"""


async def lock_of_a_dead_worker(site: Site, report: Report) -> None:
    """A worker with an open transaction loses power. How long after its start has its successor the row?"""
    victim = site.cluster.nodes[1]
    others = [node for node in site.cluster.nodes if node != victim]
    for availability in ("pause", "active"):
        for node in others:
            await site.cluster.command("node", "update", f"--availability={availability}", node.name)
        if availability == "pause":
            await site.create(
                "worker", ["--mount=type=bind,source=/usr,target=/usr,readonly"], ["sh", "-c", _WORKER]
            )
    seconds = WATCH_SECONDS
    async with power_loss(site, victim):
        with suppress(TimeoutError):
            async with asyncio.timeout(WATCH_SECONDS):
                while len(times := await _logged_at(site, others)) < 2:  # noqa: ASYNC110
                    await asyncio.sleep(0.5)
            seconds = (times[1] - times[0]).total_seconds()
    await site.cluster.command("service", "rm", "worker")
    report.figure(
        f"lock: the successor's wait, watched for {WATCH_SECONDS:.0f} s", seconds, unit="s", at_most=10
    )


async def many_connections(site: Site, report: Report) -> None:
    """A container has 10,000 connections, a third of them to a node that loses power.

    The daemon's event loop answers the container's DNS queries. Their latency shows how long it is blocked.
    """
    entry, victim = site.cluster.nodes[0], site.cluster.nodes[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    inspected = await call(entry.api_socket, "/services/app")
    inner = inspected["Spec"]["TaskTemplate"]["Networks"][0]["Target"]
    (virtual,) = (each["Addr"] for each in inspected["Endpoint"]["VirtualIPs"] if each["NetworkID"] == inner)
    connect = partial(socket.create_connection, (virtual.partition("/")[0], server.HTTP_PORT))
    path = await asyncio.to_thread(container_namespace, site.cluster.lab, entry.name, "front")
    with ExitStack() as stack:
        namespace = stack.enter_context(closing(Namespace(path)))
        held = await namespace.run(lambda: [stack.enter_context(connect()) for _ in range(CONNECTIONS)])
        before = await namespace.run(partial(_longest_query_seconds, 10))
        async with power_loss(site, victim):
            during = await namespace.run(partial(_longest_query_seconds, 10))
            poll = select.poll()
            for each in held:
                poll.register(each, select.POLLIN)
            ended = len(poll.poll(0))
    report.figure(
        "many: connections reset within 10 s", ended, at_least=CONNECTIONS // 3, at_most=CONNECTIONS // 3 + 1
    )
    report.figure("many: longest DNS query before the loss", before, unit="s")
    report.figure("many: longest DNS query after it", during, unit="s", at_most=0.05)


async def _logged_at(site: Site, nodes: list[Node]) -> list[datetime]:
    """The times of the lines that the worker on one of these nodes has printed."""
    for node in nodes:
        for container in await site.containers(node, "worker"):
            command = ["docker", f"--host=unix://{node.engine_socket}", "logs", "--timestamps", container]
            lines = (await asyncio.to_thread(subprocess.check_output, command, text=True)).splitlines()
            return [datetime.fromisoformat(line.split()[0]) for line in lines]
    return []


def _longest_query_seconds(seconds: float) -> float:
    query = b"\0\1\1\0\0\1" + bytes(6) + b"\3app\0\0\1\0\1"
    longest, deadline = 0.0, time.monotonic() + seconds
    with socket.socket(type=socket.SOCK_DGRAM) as resolver:
        resolver.settimeout(5)
        while (began := time.monotonic()) < deadline:
            resolver.sendto(query, ("127.0.0.11", 53))
            resolver.recv(512)
            longest = max(longest, time.monotonic() - began)
            time.sleep(0.005)
    return longest
