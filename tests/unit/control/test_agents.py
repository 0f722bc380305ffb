"""Requests to many nodes at once."""

import asyncio

import pytest

from swarmlet.api import pb
from swarmlet.control.agents import request_all
from tests.sim.harness.world.clock import run_virtually


class BrokenAndSilentAgents:
    async def call(self, node_id, request, *, seconds):
        if node_id == "broken":
            raise RuntimeError("a bug")
        await asyncio.Event().wait()
        yield pb.AgentAnswer()


@pytest.mark.parametrize("follow", [None, list], ids=["once", "following"])
def test_an_unexpected_exception_reaches_the_caller_without_waiting_for_other_nodes(follow):
    async def request():
        responses = request_all(BrokenAndSilentAgents(), ["silent", "broken"], pb.AgentCall(), follow=follow)
        async with asyncio.timeout(60):
            await anext(responses)

    with pytest.raises(RuntimeError, match="a bug"):
        run_virtually(request)
