"""Leader-only requests, which are cancelled when leadership is lost.

Agents then connect to another manager.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader
from swarmlet.control.agents import AgentCaller
from swarmlet.raft.consensus import Consensus
from swarmlet.util.task_set import cancel


def not_leader(consensus: Consensus) -> NotLeader:
    """Builds a NotLeader error with the current leader's address, if there is a leader."""
    return NotLeader(consensus.leader.address if consensus.leader is not None else "")


async def while_leading[R](consensus: Consensus, responses: AsyncGenerator[R]) -> AsyncGenerator[R]:
    """Yields the responses; raises NotLeader once this manager stops leading, even if it leads again."""
    async with AsyncExitStack() as stack:
        stack.push_async_callback(responses.aclose)
        deposed = asyncio.ensure_future(_until_deposed(consensus, consensus.term))
        stack.push_async_callback(cancel, deposed)
        while True:
            next_response: asyncio.Future[R] = asyncio.ensure_future(anext(responses))
            try:
                waits: list[asyncio.Future[Any]] = [next_response, deposed]
                await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
                if deposed.done():
                    raise not_leader(consensus)
                try:
                    response = next_response.result()
                except StopAsyncIteration:
                    return
            finally:
                await cancel(next_response)
            yield response


class LeaderAgents:
    """Implements `AgentCaller` for work that cannot be cancelled: its calls end with the leadership.

    On a former leader, a call would otherwise wait for ever for the node's session.
    """

    def __init__(self, agents: AgentCaller, consensus: Consensus) -> None:
        self._agents = agents
        self._consensus = consensus

    def call(
        self,
        node_id: str,
        request: pb.AgentCall,
        inputs: AsyncIterator[pb.ExecInput] | None = None,
        **limits: float,
    ) -> AsyncGenerator[pb.AgentAnswer]:
        """Calls the agent, and raises NotLeader as soon as this manager stops leading."""
        return while_leading(self._consensus, self._agents.call(node_id, request, inputs, **limits))

    async def connected(self, node_id: str, *, is_patient: bool = False) -> bool:
        return await self._agents.connected(node_id, is_patient=is_patient)


async def _until_deposed(consensus: Consensus, term: int) -> None:
    change_count = 0
    while consensus.is_leader and consensus.term == term:
        change_count = await consensus.leadership(change_count)
