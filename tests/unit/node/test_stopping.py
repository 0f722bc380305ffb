"""A daemon that stops announces its restart, or gives up in time."""

import asyncio
from datetime import timedelta
from types import SimpleNamespace

import pytest

from swarmlet.agent.agent import BACKOFF_SECONDS_MAX
from swarmlet.node import stopping
from tests.sim.harness.world.clock import run_virtually


@pytest.mark.parametrize(("leader_after", "is_announced"), [(2 * BACKOFF_SECONDS_MAX, True), (60, False)])
def test_an_agent_that_was_long_without_a_leader_tries_again_before_it_stops(leader_after, is_announced):
    """Daemons restart one after the other: the only manager is back, and the agent in its backoff."""

    async def stop():
        loop = asyncio.get_running_loop()
        began = loop.time()
        agent = SimpleNamespace(why_not_ready="", is_announced=False, cut_off_seconds=30)
        agent.announce = lambda _: loop.call_later(leader_after, setattr, agent, "is_announced", True)
        swarm = SimpleNamespace(error="", agent=agent, manager=None)

        await stopping.depart(swarm, is_shutdown=False, restart_grace=timedelta(minutes=1))

        assert agent.is_announced == is_announced
        assert loop.time() - began == pytest.approx(min(leader_after, stopping.ANNOUNCE_SECONDS), abs=0.1)

    run_virtually(stop)
