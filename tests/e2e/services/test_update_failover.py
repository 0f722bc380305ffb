"""A rolling update under load, during which the leader loses power."""

import asyncio

import pytest

from swarmlet.lab import example
from swarmlet.lab.loadgen import LoadGenerator
from tests.clusters.board import Board
from tests.clusters.control import create, service_spec
from tests.clusters.mesh_updates import until_served
from tests.clusters.rolling import PARALLELISM, REPLICAS, Rolling
from tests.clusters.temporary_lab import fresh_lab

pytestmark = pytest.mark.timeout(300)


async def test_no_request_to_the_other_nodes_fails_if_the_leader_is_lost_in_an_update():
    async with fresh_lab() as lab, Board(lab) as board:
        command = await asyncio.to_thread(example.prepare, lab.layout.runtime, lab.layout.directory)
        ports = [(example.PUBLISHED_PORT, example.TARGET_PORT)]
        spec = service_spec("web", command, replicas=REPLICAS, ports=ports, parallelism=PARALLELISM)
        service_id = await create(lab, spec)
        await board.until(lambda: len(board.running(service_id)) == REPLICAS)
        urls = {node.name: f"http://{node.address}:{example.PUBLISHED_PORT}/" for node in lab.layout.nodes}
        await asyncio.gather(*map(until_served, urls.values()))
        update = Rolling(lab, board, service_id)

        async with LoadGenerator([*urls.values()], rate=60, timeout=30, keep_alive=True) as load:
            await update.begin()
            await update.half()
            leader = await lab.leader()
            load.leave(urls[leader])
            await lab.kill(leader)
            await update.end()

    assert load.outcome.ok and not load.outcome.failed, load.outcome.examples
