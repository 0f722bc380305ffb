"""A node with an endpoint table, and the tasks that it uses."""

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
    return [e.node_id for s in table.services for e in s.endpoints if e.state == pb.ENDPOINT_STATE_ACTIVE]


class Node:
    """Probes as the real ones do: an answer comes at once, and silence takes a while to be certain."""

    def __init__(self, table, *, silent=()):
        self.first_table = table
        self.silent = {each if isinstance(each, NodePath) else NodePath(each) for each in silent}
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
        self.silent.add(NodePath(node_id))
        await asyncio.sleep(seconds)
        self.silent.discard(NodePath(node_id))

    async def seconds_until_used(self):
        began = asyncio.get_running_loop().time()
        while "there" not in self.used:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        return asyncio.get_running_loop().time() - began

    def run(self, story):
        async def scenario():
            self.reachability.restore(self.first_table)
            work = self.reachability.run(
                self.probe, is_cut_off=lambda: self.is_cut_off, reroute=self.apply, report=self.report
            )
            task = asyncio.create_task(work)
            try:
                return await story()
            finally:
                await cancel(task)

        return run_virtually(scenario)

    def run_for(self, seconds):
        self.run(lambda: asyncio.sleep(seconds))
        return self.reachability.table
