"""RPCs from the leader to agents: the request goes through the session, the response on a new stream.

Agents open all connections. `control` uses `call` through a protocol of its own, since it may not import this
package. Messages in transit are limited in both directions, so a slow reader slows the writer down.
"""

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, NotFound, Unavailable
from swarmlet.api.ids import new_id
from swarmlet.manager.dispatcher.session_registry import Sessions
from swarmlet.manager.dispatcher.validation import check_response
from swarmlet.util.task_set import cancel

RESPONSE_SECONDS = 20.0
"""How long an agent may take for its first answer, unless the caller gives it more time."""
WAITING_MAX = 4
"""The limit of queued messages in each direction. One may have a megabyte."""
REFUSAL_LENGTH_MAX = 1_000


class AgentRpc:
    def __init__(
        self,
        sessions: Sessions,
        *,
        rng: random.Random,
        bulk_transfer: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        """`bulk_transfer` is entered for each call that carries an image or a volume."""
        self._bulk_transfer = bulk_transfer
        self._sessions = sessions
        self._rng = rng
        self._calls: dict[str, _Call] = {}

    async def connected(self, node_id: str, *, is_patient: bool = False) -> bool:
        """Whether the node has a session; may wait for one. See `Sessions.connected`."""
        return await self._sessions.connected(node_id, is_patient=is_patient)

    async def call(
        self,
        node_id: str,
        request: pb.AgentCall,
        inputs: AsyncIterator[pb.ExecInput] | None = None,
        *,
        seconds: float = RESPONSE_SECONDS,
    ) -> AsyncGenerator[pb.AgentAnswer]:
        """Yields the agent's answers until the call ends. Closing the generator makes the agent stop.

        Raises Unavailable if the node is not connected, is disconnected during the call, or sends no first
        answer within `seconds`; FailedPrecondition if the agent refuses the call.
        """
        call = _Call(node_id)
        requested = pb.AgentCall()
        requested.CopyFrom(request)
        requested.id = new_id(self._rng)
        self._calls[requested.id] = call
        helpers: list[asyncio.Task[None]] = []
        transfer = ExitStack()
        try:
            if _carries_bulk_data(request):
                transfer.enter_context(self._bulk_transfer())
            is_connected = await self._sessions.connected(node_id)
            if not is_connected or not self._sessions.send_request(
                node_id, pb.ManagerMessage(call=requested)
            ):
                raise Unavailable("it is not available")
            helpers.append(asyncio.create_task(self._finish(call)))
            if inputs is not None:
                helpers.append(asyncio.create_task(call.feed(inputs)))
            try:
                async with asyncio.timeout(seconds):
                    response = await call.answers.get()
            except TimeoutError:
                raise Unavailable(f"it did not answer within {seconds:.0f} s") from None
            while response is not None:
                if response.HasField("refusal"):
                    raise FailedPrecondition(response.refusal[:REFUSAL_LENGTH_MAX])
                yield response
                response = await call.answers.get()
            if not call.is_complete:
                raise Unavailable("it was disconnected")
        finally:
            transfer.close()
            del self._calls[requested.id]
            call.ended.set()
            if not call.is_complete:
                closing = pb.AgentCall(id=requested.id, close=True)
                self._sessions.send_request(node_id, pb.ManagerMessage(call=closing))
            await cancel(*helpers)

    async def answer(
        self, node_id: str, responses: AsyncIterator[pb.AgentAnswer]
    ) -> AsyncGenerator[pb.ExecInput]:
        """Serves the agent's side of a call: takes its answers and yields the caller's input until the end.

        Raises NotFound if no call is waiting for the answer, InvalidArgument if an answer is too large.
        """
        first = await anext(responses, None)
        call = self._calls.get(first.call_id) if first is not None else None
        if first is None or call is None or call.node_id != node_id or call.is_answered:
            raise NotFound("no call is waiting for this answer")
        call.is_answered = True
        receiving = asyncio.create_task(call.take(first, responses))
        call_end = asyncio.create_task(call.ended.wait())
        try:
            while True:
                next_input = asyncio.create_task(call.inputs.get())
                try:
                    waits: list[asyncio.Future[Any]] = [next_input, receiving, call_end]
                    await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
                finally:
                    next_input.cancel()
                if receiving.done():
                    receiving.result()
                if receiving.done() or call_end.done():
                    return
                yield next_input.result()
        finally:
            call.is_over.set()
            await cancel(receiving, call_end)

    async def _finish(self, call: _Call) -> None:
        """Ends the call's queue of responses once the agent's stream or its session has ended."""
        lost = asyncio.create_task(self._sessions.disconnected(call.node_id))
        over = asyncio.create_task(call.is_over.wait())
        try:
            await asyncio.wait([lost, over], return_when=asyncio.FIRST_COMPLETED)
            await call.answers.put(None)
        finally:
            lost.cancel()
            over.cancel()


def _carries_bulk_data(request: pb.AgentCall) -> bool:
    operations = {request.image.WhichOneof("operation"), request.volume.WhichOneof("operation")}
    return not operations.isdisjoint(("export", "receive"))


class _Call:
    def __init__(self, node_id: str) -> None:
        self.node_id = node_id
        self.answers: asyncio.Queue[pb.AgentAnswer | None] = asyncio.Queue(WAITING_MAX)
        self.inputs: asyncio.Queue[pb.ExecInput] = asyncio.Queue(WAITING_MAX)
        self.ended = asyncio.Event()
        """The caller wants no more."""
        self.is_over = asyncio.Event()
        """The agent's stream has ended."""
        self.is_answered = self.is_complete = False

    async def feed(self, inputs: AsyncIterator[pb.ExecInput]) -> None:
        """Queues the caller's input for the agent."""
        async for message in inputs:
            await self.inputs.put(message)

    async def take(self, first: pb.AgentAnswer, others: AsyncIterator[pb.AgentAnswer]) -> None:
        """Validates the agent's responses and queues them for the caller. Raises InvalidArgument."""
        check_response(first)
        await self.answers.put(first)
        async for response in others:
            check_response(response)
            await self.answers.put(response)
        self.is_complete = True
