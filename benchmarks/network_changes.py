"""What a task's start and an endpoint's change cost a node's data plane, with IPVS under QEMU.

The node has 5 or 40 containers, each of its own service. They are namespaces, so no engine is counted. Either
every five share a network, or all do. QEMU's clock advances by a nanosecond for each instruction, so
processor time counts those of the daemon, of the programs that it starts, and of their system calls.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import resource
import statistics
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

from benchmarks.harness import Report, run
from benchmarks.stock_kernel import run_inside
from swarmlet.api import pb
from tests.clusters.prerequisites import PeerMissing
from tests.ipvs.qemu import why_not
from tests.network.dataplane_host import dataplane_host, network, service, task

CASES = {"5 containers": (5, 5), "40 on eight networks": (40, 5), "40 on one network": (40, 40)}
"""The number of containers, and how many share a network."""
ROUNDS = 3


class Costs:
    def __init__(self) -> None:
        self.samples: dict[str, list[float]] = defaultdict(list)
        self._programs = 0
        sys.addaudithook(self._count_program)

    @contextmanager
    def of(self, what: str) -> Iterator[None]:
        seconds, programs = _processor_seconds(), self._programs
        yield
        self.samples[f"{what}: million instructions"].append(1000 * (_processor_seconds() - seconds))
        self.samples[f"{what}: programs"].append(self._programs - programs)

    def _count_program(self, event: str, _: object) -> None:
        self._programs += event == "subprocess.Popen"


def _processor_seconds() -> float:
    return sum(sum(resource.getrusage(who)[:2]) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))


async def measure_case(costs: Costs, case: str) -> None:
    count, sharing = CASES[case]
    networks = [network(number) for number in range(count // sharing + 1)]
    async with dataplane_host("ipvs") as node:
        services = {}

        async def apply(host: int, on: list[int], *tasks: pb.TaskEndpoint) -> None:
            services[host] = service(host, on, tasks)
            await node.plane.apply(node.table(services.values(), networks))

        places = {host: [1 + (host - 10) // sharing] for host in range(10, 10 + count)}
        for host, on in places.items():
            services[host] = service(host, on, [task(100 + host, node.node_id, on)])
        await apply(9, [1])
        for host, on in places.items():
            await node.start_container(100 + host, on)
        await node.until_plugged()
        await node.plane._reconciler.repair_changed()
        for host in range(200, 200 + ROUNDS):
            with costs.of(f"{case}: a new endpoint"):
                await apply(9, [1], task(host, "there", [1]))
            with costs.of(f"{case}: the next check for repairs"):
                await node.plane._reconciler.repair_changed()
            with costs.of(f"{case}: a removed endpoint"):
                await apply(9, [1])
        for host in range(210, 210 + ROUNDS):
            await apply(host - 150, [1])
            with costs.of(f"{case}: a task's start"):
                await apply(host - 150, [1], task(host, node.node_id, [1], pb.ENDPOINT_STATE_STARTING))
                await node.start_container(host, [1])
                await node.until_plugged()
                await apply(host - 150, [1], task(host, node.node_id, [1]))


async def measure(_: argparse.Namespace, report: Report) -> None:
    if reason := why_not():
        raise PeerMissing(reason)
    output = run_inside("benchmarks.network_changes", ["--inside"], timeout=3600)
    for what, samples in json.loads(output.splitlines()[-1]).items():
        report.figure(what, round(statistics.median(samples)))


if __name__ == "__main__":
    if sys.argv[1:] != ["--inside"]:
        parser = argparse.ArgumentParser(prog="python -m benchmarks.network_changes", description=__doc__)
        raise SystemExit(run("network_changes", measure, parser))
    found = Costs()
    for name in CASES:
        asyncio.run(measure_case(found, name))
    print(json.dumps(found.samples))
