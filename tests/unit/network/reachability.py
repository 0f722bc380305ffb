"""Runs `Reachability` in virtual time with fake probes."""

import asyncio

from swarmlet.api import pb
from swarmlet.network.connections.rules import NodePath
from swarmlet.network.reachability import Reachability
from swarmlet.util.task_set import cancel
from tests.sim.harness.world.clock import run_virtually
from tests.unit.network.endpoints import make_endpoint, make_service, make_table

HERE, THERE = "10.0.1.5", "10.0.1.6"


def a_table(*, ingress=False):
    service = make_service(make_endpoint("t1", "here", HERE), make_endpoint("t2", "there", THERE))
    service.ports.add(published_port=80, target_port=8000)
    service.routes.add(host="shop.test", target_port=8000)
    for endpoint in service.endpoints:
        endpoint.addresses.add(target_port=8000, address=endpoint.node_id, port=23000)
    return make_table(service, ingress=ingress)


def used(table):
    """Returns the node id of each active endpoint."""
    return [e.node_id for s in table.services for e in s.endpoints if e.state == pb.ENDPOINT_STATE_ACTIVE]


class Node:
    """A node with fake probes, timed like real ones: a reply is immediate, and a timeout takes 1.5 s."""

    def __init__(self, table, *, silent=()):
        self.first_table = table
        self.silent = {path if isinstance(path, NodePath) else NodePath(path) for path in silent}
        self.can_probe, self.is_cut_off = True, False
        self.rounds, self.applied, self.reports = [], [], []
        self.reachability = Reachability("here")

    @property
    def used(self):
        return used(self.reachability.table)

    async def probe(self, _table, paths, _ejected):
        self.rounds.append(paths)
        silent = set(paths)
        for _ in range(15):
            if not (silent := silent & self.silent):
                break
            await asyncio.sleep(0.1)
        return {path: path not in silent for path in paths if self.can_probe}

    async def apply(self, table):
        self.applied.append(table)

    def report(self):
        self.reports.append([(path.node_id, path.encrypted) for path in self.reachability.broken_paths])

    async def silence(self, seconds, node_id="there"):
        """Makes the probes to a node fail for `seconds`."""
        self.silent.add(NodePath(node_id))
        await asyncio.sleep(seconds)
        self.silent.discard(NodePath(node_id))

    async def seconds_until_used(self):
        began = asyncio.get_running_loop().time()
        while "there" not in self.used:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        return asyncio.get_running_loop().time() - began

    def run(self, scenario):
        """Runs `scenario` in virtual time while the node probes, and returns its result."""

        async def main():
            self.reachability.restore(self.first_table)
            probing = self.reachability.run(
                self.probe, is_cut_off=lambda: self.is_cut_off, reroute=self.apply, report=self.report
            )
            task = asyncio.create_task(probing)
            try:
                return await scenario()
            finally:
                await cancel(task)

        return run_virtually(main)

    def run_for(self, seconds):
        self.run(lambda: asyncio.sleep(seconds))
        return self.reachability.table
