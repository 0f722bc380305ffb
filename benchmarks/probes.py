"""What it costs a node to probe its paths to the others, in a small swarm and in a large one. Needs root.

The daemon's own code runs here. The other nodes are loopback addresses of a network namespace, so a real
kernel answers, and that work counts too. Silent nodes are addresses whose packets leave by a dead link.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import time
from collections.abc import Collection, Sequence
from ipaddress import IPv4Address
from pathlib import Path

import structlog
import uvloop

from benchmarks.harness import Report, run
from swarmlet.api import pb
from swarmlet.lab import hosts
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.path_probes import PathProbes, Source
from swarmlet.network.reachability import NodePath, Reachability
from swarmlet.network.table import EndpointTable
from swarmlet.util.task_set import cancel
from tests.clusters.prerequisites import require
from tests.network.namespace_hosts import delete_namespaces, ip_batch

OWN = IPv4Address("10.1.0.1")
ANSWERING, SILENT = IPv4Address("10.1.0.2"), IPv4Address("10.2.0.2")
WARM_UP_SECONDS = 3.0


def _table(nodes: int, first: IPv4Address) -> EndpointTable:
    """Each node has a task of a published service."""
    others = [pb.NodeAddress(node_id=f"n{n}", ingress_address=f"{first + n}/16") for n in range(nodes - 1)]
    tasks = [pb.TaskEndpoint(node_id=node.node_id) for node in others]
    ingress = pb.Network(id="ingress", spec=pb.NetworkSpec(ingress=True))
    return EndpointTable(
        [pb.ServiceEndpoints(endpoints=tasks)], {ingress.id: ingress}, {node.node_id: node for node in others}
    )


async def _percent_of_a_core(namespace: Namespace, table: EndpointTable, seconds: float) -> tuple[float, int]:
    """Also returns how many nodes are avoided at the end."""
    reachability, probes = Reachability("own"), PathProbes()
    reachability.update(table)

    async def probe(
        _: object, paths: Sequence[NodePath], _ejected: Collection[NodePath]
    ) -> dict[NodePath, bool]:
        return await probes.probe(table, {"ingress": Source(namespace.run, OWN)}, paths)

    probing = asyncio.create_task(
        reachability.run(probe, is_cut_off=bool, reroute=lambda _: asyncio.sleep(0), report=lambda: None)
    )
    await asyncio.sleep(WARM_UP_SECONDS)
    before = time.process_time()
    await asyncio.sleep(seconds)
    used = time.process_time() - before
    await cancel(probing)
    return 100 * used / seconds, len(reachability.unreachable)


async def measure(options: argparse.Namespace, report: Report) -> None:
    require(hosts.require)
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    name = f"swarmlet-probes-{os.getpid()}"
    ip_batch(None, [f"netns add {name}"])
    try:
        dead_link = ["link add dead arp off type veth peer name end", "link set dead up", "link set end up"]
        addresses = ["link set lo up", f"address add {OWN}/16 dev lo", "route add 10.2.0.0/16 dev dead"]
        ip_batch(name, [*dead_link, *addresses])
        namespace = Namespace(Path("/run/netns", name))
        for what, nodes, first, at_most in (
            ("3 nodes", 3, ANSWERING, 1.0),
            ("1,000 nodes", 1000, ANSWERING, 1.0),
            ("1,000 nodes, all silent", 1000, SILENT, None),
        ):
            percent, avoided = await _percent_of_a_core(namespace, _table(nodes, first), options.seconds)
            report.figure(f"share of a core, {what}", percent, unit="%", at_most=at_most)
            report.figure(f"nodes avoided, {what}", avoided)
        namespace.close()
    finally:
        delete_namespaces([name])


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.probes", description=__doc__)
    parser.add_argument("--seconds", type=float, default=20.0, help="how long each size is measured")
    return run("probes", measure, parser, runner=uvloop.run)


if __name__ == "__main__":
    raise SystemExit(main())
