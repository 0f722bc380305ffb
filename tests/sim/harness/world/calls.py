"""The gRPC calls of a simulated cluster: forwarded commands, and those that agents make beside sessions."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import Any, Protocol

from swarmlet.agent.manager_client import REPORT_SECONDS, ManagerClient
from swarmlet.api import pb
from swarmlet.api.errors import Unavailable
from swarmlet.api.wire import AUTHOR_METADATA
from swarmlet.control.control import Control
from swarmlet.control.interface import OPERATIONS, Handling
from swarmlet.manager.calls.agent_rpc import AgentRpc
from swarmlet.manager.calls.reports import ReportCollector
from swarmlet.transport.grpc_streams import sending
from tests.sim.harness.world.network import (
    Connection,
    Ended,
    Network,
    Stream,
    call,
    copied,
    open_stream,
    wait_for_connect,
)
from tests.sim.harness.world.processes import Process

_OPERATIONS = {operation.rpc: operation for operation in OPERATIONS}


class Callee(Protocol):
    """The parts of a manager that answer calls."""

    _control: Control
    _calls: AgentRpc
    _reports: ReportCollector

    def _calls_to_leader(self, node_id: str) -> Any: ...


class Channel:
    """From a process to the managers. `manager_on` returns the one that runs on a host."""

    def __init__(self, network: Network, process: Process, manager_on: Callable[[str], Callee]) -> None:
        self._network = network
        self._process = process
        self._manager_on = manager_on

    async def can_connect(self, address: str) -> bool:
        try:
            await wait_for_connect(self._network, self._process, address)
        except Unavailable:
            return False
        return True

    async def unary(
        self, address: str, method: Callable[[Callee], Any], request: Any, timeout: float | None
    ) -> Any:
        def handler() -> Any:
            return method(self._manager_on(address))

        return await call(self._network, self._process, address, handler, request, timeout=timeout)

    def stream(
        self, address: str, method: Callable[[Callee, AsyncIterator[Any]], AsyncGenerator[Any]]
    ) -> StreamCall:
        async def serve(requests: AsyncIterator[Any], send: Callable[[Any], None]) -> None:
            async with aclosing(method(self._manager_on(address), requests)) as responses:
                async for response in responses:
                    send(response)

        return StreamCall(open_stream(self._network, self._process, address, serve))


class StreamCall:
    """What the product uses of gRPC's call objects. Iterating raises the callee's SwarmletError."""

    def __init__(self, opening: Awaitable[tuple[Stream, Connection]]) -> None:
        self._opened = asyncio.ensure_future(opening)

    async def __aiter__(self) -> AsyncIterator[Any]:
        try:
            responses, _ = await self._opened
            async for response in responses:
                yield response
        finally:
            self.cancel()

    async def write(self, message: Any) -> None:
        _, connection = await asyncio.shield(self._opened)
        connection.send(0, copied(message))

    async def done_writing(self) -> None:
        await self.write(Ended(None))

    def cancel(self) -> None:
        opened = self._opened
        if not opened.cancel() and not opened.cancelled() and opened.exception() is None:
            responses, connection = opened.result()
            responses.end(Unavailable("the call was cancelled"))
            connection.close(0)

    def add_done_callback(self, _callback: object) -> None:
        """Not needed: there is no status beside the error that iterating raises."""


class ControlStub:
    """Control on another manager: methods by their gRPC names, as `ForwardingControl` calls them."""

    def __init__(self, channel: Channel, address: str) -> None:
        self._channel = channel
        self._address = address

    def __getattr__(self, rpc: str) -> Callable[..., Any]:
        operation, channel, address = _OPERATIONS[rpc], self._channel, self._address

        def method(manager: Callee) -> Any:
            return operation.of(manager._control)

        def unary(request: Any, timeout: float | None = None, metadata: Any = ()) -> Any:
            if (encoded := dict(metadata).get(AUTHOR_METADATA)) is None:
                return channel.unary(address, method, request, timeout)
            # Only a call with an author is audited, and fenced by its command record.
            author = pb.Author.FromString(encoded)
            return channel.unary(
                address, lambda callee: operation.of(callee._control.by(author)), request, timeout
            )

        def stream(request: Any, **_: Any) -> StreamCall:
            return channel.stream(address, lambda manager, _: method(manager)(copied(request)))

        def converse(**_: Any) -> StreamCall:
            return channel.stream(address, lambda manager, requests: method(manager)(requests))

        if operation.handling is Handling.DUPLEX:
            return converse
        return stream if operation.is_stream else unary


class AgentLink(ManagerClient):
    """An agent's real link, whose calls beside the session go over the simulated network."""

    def __init__(self, node_id: str, calls: Channel, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._node_id = node_id
        self._calls = calls

    async def call_hook(self, call: pb.HookCall) -> None:
        raise NotImplementedError

    async def report_networks(self, report: pb.NetworkReport) -> None:
        def method(manager: Callee) -> Any:
            async def take(report: pb.NetworkReport) -> None:
                if leader := manager._calls_to_leader(self._node_id):
                    await leader.report_networks(report)
                else:
                    manager._reports.take(self._node_id, report)

            return take

        await self._calls.unary(await self._address_for_calls(), method, report, REPORT_SECONDS)

    async def answer(
        self, responses: AsyncIterator[pb.AgentAnswer], take: Callable[[pb.ExecInput], Awaitable[None]]
    ) -> None:
        def method(manager: Callee, answers: AsyncIterator[Any]) -> AsyncGenerator[Any]:
            if leader := manager._calls_to_leader(self._node_id):
                return leader.answer(answers)
            return manager._calls.answer(self._node_id, answers)

        inputs = self._calls.stream(await self._address_for_calls(), method)
        # As the real calls do, it keeps the session where it is.
        channels, key = self._channels, _NoChannel()
        channels[key] = 1
        try:
            async with sending(inputs, responses):
                async for message in inputs:
                    await take(message)
        finally:
            channels[key] = 0

    async def _accepts_connections(self, address: str) -> bool:
        return await self._calls.can_connect(address)


class _NoChannel:
    async def close(self, _grace: object) -> None: ...


class CallsToLeader:
    """As `manager.calls.forwarded_calls.CallsToLeader`."""

    def __init__(self, channel: Channel, address: str, node_id: str) -> None:
        self._channel = channel
        self._address = address
        self._node_id = node_id

    async def report_networks(self, report: pb.NetworkReport) -> None:
        async def take(manager: Callee, report: pb.NetworkReport) -> None:
            manager._reports.take(self._node_id, report)

        await self._channel.unary(
            self._address, lambda manager: partial(take, manager), report, REPORT_SECONDS
        )

    async def answer(self, answers: AsyncIterator[pb.AgentAnswer]) -> AsyncGenerator[pb.ExecInput]:
        inputs = self._channel.stream(
            self._address, lambda manager, forwarded: manager._calls.answer(self._node_id, forwarded)
        )
        async with sending(inputs, answers):
            async for message in inputs:
                yield message
