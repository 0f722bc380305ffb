"""A real gRPC server on loopback with mutual TLS, whose methods echo authorized requests."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any

import grpc
import grpc.aio

from swarmlet.ca.identity import Identity
from swarmlet.transport.authorization import Peer, RoleInterceptor, peer_of
from swarmlet.transport.grpc_credentials import SERVER_OPTIONS, server_credentials
from tests.unit.ca.builders import CLUSTER_ID

# One method of each kind of call, and one that has no access rule.
UNARY = "/swarmlet.v1.Control/GetCluster"
RENEW = "/swarmlet.v1.Certificates/Renew"
UNARY_STREAM = "/swarmlet.v1.Control/Watch"
STREAM_STREAM = "/swarmlet.v1.Dispatcher/Session"
PUBLISH = "/swarmlet.v1.Dispatcher/PublishLogs"
MEMBERSHIP = "/swarmlet.v1.RaftMembership/Join"
FOREVER = b"forever"
"""The request that makes `UNARY_STREAM` send responses endlessly."""
UNLISTED = "/swarmlet.v1.LocalSwarm/Info"


@dataclass
class RunningServer:
    """A server's address, and the calls that passed authorization, in order."""

    address: str
    interceptor: RoleInterceptor
    callers: list[tuple[str, Peer]] = field(default_factory=list)
    call_recorded: asyncio.Condition = field(default_factory=asyncio.Condition)

    async def called(self, times: int) -> None:
        """Waits until `times` calls have passed authorization."""
        async with self.call_recorded:
            await self.call_recorded.wait_for(lambda: len(self.callers) >= times)


@contextlib.asynccontextmanager
async def serving(
    identity_source: Callable[[], Identity],
    *,
    cluster_id: str = CLUSTER_ID,
    is_removed: Callable[[str], bool] = lambda _: False,
    is_demoted: Callable[[str], bool] = lambda _: False,
) -> AsyncIterator[RunningServer]:
    """Runs the server inside the block. `is_removed` and `is_demoted` take a node id."""
    interceptor = RoleInterceptor(
        cluster_id=cluster_id,
        is_removed=lambda peer: is_removed(peer.node_id),
        is_demoted=lambda peer: is_demoted(peer.node_id),
    )
    server = grpc.aio.server(interceptors=[interceptor], options=list(SERVER_OPTIONS))
    served = RunningServer("", interceptor)
    server.add_generic_rpc_handlers((_Methods(served),))
    port = server.add_secure_port("127.0.0.1:0", server_credentials(identity_source))
    served.address = f"127.0.0.1:{port}"
    await server.start()
    try:
        yield served
    finally:
        await server.stop(0)


async def call(channel: grpc.aio.Channel, method: str, *, timeout_seconds: float = 10) -> list[bytes]:
    """Sends b"a" to a unary or streaming method, and returns the responses."""

    async def requests() -> AsyncIterator[bytes]:
        yield b"a"

    if method == UNARY_STREAM:
        return [m async for m in channel.unary_stream(method, None, None)(b"a", timeout=timeout_seconds)]
    if method == STREAM_STREAM:
        return [
            m async for m in channel.stream_stream(method, None, None)(requests(), timeout=timeout_seconds)
        ]
    if method == PUBLISH:
        return [await channel.stream_unary(method, None, None)(requests(), timeout=timeout_seconds)]
    return [await channel.unary_unary(method, None, None)(b"a", timeout=timeout_seconds)]


async def refusal(
    channel: grpc.aio.Channel, method: str, *, timeout_seconds: float = 10
) -> tuple[grpc.StatusCode, str]:
    """Returns the status code and message of a refused call. Fails if the call succeeds."""
    try:
        response = await call(channel, method, timeout_seconds=timeout_seconds)
    except grpc.aio.AioRpcError as error:
        return error.code(), error.details() or ""
    raise AssertionError(f"{method} was answered with {response}")


class _Methods(grpc.GenericRpcHandler):  # type: ignore[type-arg]
    def __init__(self, served: RunningServer) -> None:
        self._served = served

    def service(self, details: grpc.HandlerCallDetails) -> Any:
        method = details.method

        async def record_call(context: Any) -> None:
            self._served.callers.append((method, peer_of(context)))
            async with self._served.call_recorded:
                self._served.call_recorded.notify_all()

        async def unary(request: bytes, context: Any) -> bytes:
            await record_call(context)
            return b"got " + request

        async def unary_stream(request: bytes, context: Any) -> AsyncIterator[bytes]:
            await record_call(context)
            yield b"got " + request
            while request == FOREVER:
                yield b"more"
                await asyncio.sleep(0.01)
            yield b"end"

        async def stream_unary(requests: AsyncIterator[bytes], context: Any) -> bytes:
            await record_call(context)
            return b"got " + b"".join([m async for m in requests])

        async def stream_stream(requests: AsyncIterator[bytes], context: Any) -> None:
            await record_call(context)
            async for request in requests:
                await context.write(b"got " + request)
            await context.write(b"end")

        if method == UNARY_STREAM:
            return grpc.unary_stream_rpc_method_handler(unary_stream)
        if method == PUBLISH:
            return grpc.stream_unary_rpc_method_handler(stream_unary)
        if method == STREAM_STREAM:
            return grpc.stream_stream_rpc_method_handler(stream_stream)
        if method in (UNARY, RENEW, MEMBERSHIP, UNLISTED):
            return grpc.unary_unary_rpc_method_handler(unary)
        return None
