"""The interface through which the leader calls agents, and requests to many nodes at once."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Sequence
from contextlib import aclosing
from typing import Protocol

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.store.tables import Tables
from swarmlet.util.task_set import cancel

PENDING_RESPONSES_MAX = 64
RESPONSE_TIMEOUT_SECONDS = 600.0
"""The timeout for a node that has much to count or to remove."""
RETRY_SECONDS = 1.0
"""The pause after an error: a node that refuses does so at once, and perhaps for long."""


class TransientError(FailedPrecondition):
    """A node, task or volume cannot be reached at the moment; the same operation may succeed later."""


class InputPipe(asyncio.Queue[pb.ExecInput]):
    """The input stream of a call to an agent. Buffers one message, so a slow node slows the sender."""

    def __init__(self) -> None:
        super().__init__(1)

    def __aiter__(self) -> AsyncIterator[pb.ExecInput]:
        return self

    async def __anext__(self) -> pb.ExecInput:
        return await self.get()


class AgentCaller(Protocol):
    """Calls agents; only the leader can."""

    def call(
        self,
        node_id: str,
        request: pb.AgentCall,
        inputs: AsyncIterator[pb.ExecInput] | None = None,
        *,
        seconds: float = ...,
    ) -> AsyncGenerator[pb.AgentAnswer]:
        """Sends a request to a node's agent, and yields its responses until the iterator is closed.

        `seconds` is the timeout for the first response. Raises SwarmletError if the node does not respond.
        """

    async def connected(self, node_id: str, *, is_patient: bool = False) -> bool:
        """Waits until the node can be called; False if it is down or, with `is_patient`, once removed."""


async def request_all(
    agents: AgentCaller,
    node_ids: Sequence[str],
    request: pb.AgentCall,
    *,
    follow: Callable[[], Iterable[str]] | None = None,
) -> AsyncGenerator[tuple[str, pb.AgentAnswer | SwarmletError]]:
    """Sends the request to the nodes concurrently, and yields (node id, response or error) as they arrive.

    Without `follow`, an error ends a node's responses. With it, a call that ends is repeated, and `follow` is
    polled for further nodes to call. An exception that is no SwarmletError ends all calls, and is raised.
    """
    queue: asyncio.Queue[tuple[str, pb.AgentAnswer | SwarmletError] | Exception | None] = asyncio.Queue(
        PENDING_RESPONSES_MAX
    )

    async def send_request(node_id: str) -> None:
        while True:
            try:
                async with aclosing(
                    agents.call(node_id, request, seconds=RESPONSE_TIMEOUT_SECONDS)
                ) as responses:
                    async for response in responses:
                        await queue.put((node_id, response))
            except SwarmletError as error:
                await queue.put((node_id, error))
            if follow is None:
                return
            await asyncio.sleep(RETRY_SECONDS)
            if not await agents.connected(node_id, is_patient=True):
                return

    async def request_from_all() -> None:
        calls = {node_id: asyncio.create_task(send_request(node_id)) for node_id in node_ids}
        try:
            while running := [call for call in calls.values() if not call.done()]:
                timeout = None if follow is None else RETRY_SECONDS
                done_calls, _ = await asyncio.wait(
                    running, timeout=timeout, return_when=asyncio.FIRST_EXCEPTION
                )
                for call in done_calls:
                    call.result()
                for node_id in () if follow is None else follow():
                    if node_id not in calls:
                        calls[node_id] = asyncio.create_task(send_request(node_id))
        except Exception as error:
            await queue.put(error)
        finally:
            await cancel(*calls.values())
        await queue.put(None)

    requesting = asyncio.create_task(request_from_all())
    try:
        while (response := await queue.get()) is not None:
            if isinstance(response, Exception):
                raise response
            yield response
    finally:
        await cancel(requesting)


async def request_each[N: (pb.NodeDiskUsage, pb.NodePruned)](
    view: Tables, agents: AgentCaller, request: pb.AgentCall, response_of: Callable[[pb.AgentAnswer], N]
) -> AsyncGenerator[N]:
    """Sends the request to all nodes, and yields each one's response with its id, or with its error."""
    async with aclosing(request_all(agents, [node.id for node in view.nodes], request)) as responses:
        async for node_id, response in responses:
            if isinstance(response, SwarmletError):
                result = response_of(pb.AgentAnswer())
                result.error = str(response)
            else:
                result = response_of(response)
            result.node_id = node_id
            yield result
