"""The connection to one node of a lab over its local socket, as the command line uses it.

Failed calls raise the classes of `swarmlet.api.errors`.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, cast

import grpc.aio

from swarmlet.api import pb
from swarmlet.api.errors import from_code
from swarmlet.api.v1.control_pb2_grpc import ControlStub, LocalSwarmStub
from swarmlet.api.wire import STALE_METADATA
from swarmlet.transport.ttrpc.blocking import BlockingChannel, CallFailed, StatusCode

CALLS_MAX = 64
"""The limit of concurrent calls per client; further calls wait."""
RETRY_SECONDS = 0.02


class NodeClient:
    """The stubs of one daemon. Use as an async context manager, or `close` it."""

    def __init__(self, socket: Path) -> None:
        self._channel = _ThreadedChannel(socket)
        # It has those parts of gRPC's channels that stubs use.
        channel = cast(grpc.aio.Channel, self._channel)
        self.control = ControlStub(channel)
        self.local = LocalSwarmStub(channel)

    async def __aenter__(self) -> NodeClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        self._channel.close()

    async def info(self, *, timeout: float, wait: bool = False) -> pb.SwarmInfoResponse:
        """The daemon's description of itself; with `wait`, as soon as it listens."""
        request = pb.SwarmInfoRequest()
        return await result_or_raise(self.local.Info(request, timeout=timeout, wait_for_ready=wait))

    async def nodes(self, *, timeout: float) -> list[pb.Node]:
        """The nodes as this one sees them, even when it is cut off from the others."""
        stale = ((STALE_METADATA, "1"),)
        call = self.control.ListNodes(pb.ListNodesRequest(), timeout=timeout, metadata=stale)
        return list((await result_or_raise(call)).nodes)

    async def services(self, *, timeout: float) -> list[pb.Service]:
        request = pb.ListServicesRequest(status=True)
        return list((await result_or_raise(self.control.ListServices(request, timeout=timeout))).services)

    async def tasks(self, *, timeout: float, service: str = "") -> list[pb.Task]:
        request = pb.ListTasksRequest()
        if service:
            request.filters.add(key="service", values=[service])
        return list((await result_or_raise(self.control.ListTasks(request, timeout=timeout))).tasks)


async def result_or_raise[T](call: Awaitable[T]) -> T:
    """Returns a call's response; raises the matching `SwarmletError` if it fails."""
    try:
        return await call
    except CallFailed as error:
        raise from_code(error.code(), error.details()) from error


class _ThreadedChannel:
    """Makes the command line's blocking calls awaitable, each in a thread."""

    def __init__(self, socket: Path) -> None:
        self._channel = BlockingChannel(socket)
        self._threads = ThreadPoolExecutor(CALLS_MAX, "lab-client")
        self.close = self._channel.close

    def unary_unary(self, *method: Any, **codecs: Any) -> Callable[..., Awaitable[Any]]:
        blocking = self._channel.unary_unary(*method, **codecs)

        async def call(request: Any, *, wait_for_ready: bool = False, **options: Any) -> Any:
            """Makes the call. With `wait_for_ready`, retries until the daemon listens."""
            deadline = time.monotonic() + options["timeout"] if wait_for_ready else 0.0
            while True:
                try:
                    return await self._run_in_thread(partial(blocking, request, **options))
                except CallFailed as error:
                    # A daemon that was just killed listens a moment longer, then resets the connection.
                    if error.code() is not StatusCode.UNAVAILABLE or time.monotonic() > deadline:
                        raise
                await asyncio.sleep(RETRY_SECONDS)

        return call

    def unary_stream(self, *method: Any, **codecs: Any) -> Callable[..., AsyncIterator[Any]]:
        blocking = self._channel.unary_stream(*method, **codecs)

        async def call(request: Any, **options: Any) -> AsyncIterator[Any]:
            responses: Iterator[Any] = iter(await self._run_in_thread(partial(blocking, request, **options)))
            while (response := await self._run_in_thread(partial(next, responses, None))) is not None:
                yield response

        return call

    def stream_unary(self, *_: Any, **__: Any) -> None:
        """Does nothing: the lab sends no streams."""

    stream_stream = stream_unary

    def _run_in_thread[T](self, function: Callable[[], T]) -> Awaitable[T]:
        return asyncio.get_running_loop().run_in_executor(self._threads, function)
