"""On hosts with engines, no request is lost while a service changes, daemons restart, or hosts stop.

SWARMLET_TEST_RESTART_SECONDS=20 makes the restarts longer.
"""

import asyncio
import os
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.lab.loadgen import Outcome
from tests import debians
from tests.clusters.mesh_clients import asking
from tests.clusters.mesh_updates import FEWER, PUBLISHED, Mesh, mesh
from tests.engine.engine import EngineMissing, root_file_system

pytestmark = [
    pytest.mark.engine,
    pytest.mark.root,
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.asyncio(loop_scope="module"),
]

RATE = 60.0
"""Requests per second of all clients together."""
RESTART_SECONDS = float(os.environ.get("SWARMLET_TEST_RESTART_SECONDS", "4"))
"""More than the three heartbeats after which a silent node is down."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def web() -> AsyncIterator[Mesh]:
    try:
        debians.root()
        root_file_system()
    except (SwarmletError, EngineMissing) as reason:
        pytest.skip(str(reason))
    async with mesh() as made:
        yield made


async def answering(address: str) -> None:
    """Returns when a host that has booted has set up its published port."""
    while True:
        async with asking(RATE, [f"http://{address}:{PUBLISHED}/"]) as outcomes:
            await asyncio.sleep(0.2)
        if not any(outcome.failed for outcome in outcomes.values()):
            return


def assert_none_lost(outcomes: dict[str, Outcome]) -> None:
    assert {what: outcome.examples for what, outcome in outcomes.items() if outcome.failed} == {}
    assert all(outcome.ok > 0 for outcome in outcomes.values())


async def test_no_request_is_lost_in_a_drain_an_update_and_a_scaling(web: Mesh) -> None:
    # Not the port that keeps its clients' addresses: one client at several nodes may clash with itself.
    async with web.asked(2 * RATE, [PUBLISHED]) as outcomes:
        await web.drain("worker1")
        await web.undrain("worker1")
        await web.update()
        await web.scale(FEWER)

    examples = {what: outcome.examples for what, outcome in outcomes.items() if outcome.failed}
    assert examples == {}, web.timeline
    assert [outcome.ok > 0 for outcome in outcomes.values()] == [True] * 4


async def test_restarts_move_no_task_and_shutdowns_lose_no_request(web: Mesh) -> None:
    lab, board = web.lab, web.board
    before = set(board.tasks)

    async with web.asked(RATE, [PUBLISHED]) as outcomes:
        for node in lab.layout.nodes:
            await lab.stop_daemon(node.name)
            await asyncio.sleep(RESTART_SECONDS)
            await lab.start(node.name)
            await lab.wait_ready(each.name for each in lab.layout.nodes)

    assert_none_lost(outcomes)
    assert set(board.tasks) <= before
    assert len(board.running(web.service_id)) == web.replicas

    # The last is the only manager, which by then has all replicas.
    manager, first, second = lab.layout.nodes
    async with asking(RATE, [f"http://{manager.address}:{PUBLISHED}/"]) as outcomes:
        for node in (first, second):
            await lab.shut_down(node.name)
            await board.until(lambda node=node: board.nodes[node.node_id].status.state == pb.NODE_STATE_DOWN)
            assert board.nodes[node.node_id].status.message == "the host was shut down"
    assert_none_lost(outcomes)
    assert [task.node_id for task in board.running(web.service_id)] == [manager.node_id] * web.replicas

    await lab.start(first.name)
    await lab.wait_ready([first.name])
    await answering(first.address)
    async with asking(RATE, [f"http://{first.address}:{PUBLISHED}/"]) as outcomes:
        await lab.shut_down(manager.name)
        await asyncio.sleep(1)
    assert_none_lost(outcomes)
