"""Open calls of every kind end as soon as their node is removed."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import grpc
import pytest

from swarmlet.transport.grpc_credentials import channel
from swarmlet.transport.grpc_streams import CallStatus
from tests.unit.ca.builders import Cluster
from tests.unit.ca.mtls_server import FOREVER, PUBLISH, STREAM_STREAM, UNARY_STREAM, RunningServer, serving

CLUSTER = Cluster()
SERVER = CLUSTER.manager("server")
TIMEOUT_SECONDS = 20.0


async def _until_called(served: RunningServer, calls: int) -> None:
    async with asyncio.timeout(TIMEOUT_SECONDS):
        await served.called(calls)


def _open(made: grpc.aio.Channel, method: str) -> Any:
    async def requests() -> AsyncIterator[bytes]:
        yield b"a"
        await asyncio.Event().wait()

    if method == UNARY_STREAM:
        return made.unary_stream(method, None, None)(FOREVER)
    if method == STREAM_STREAM:
        return made.stream_stream(method, None, None)(requests())
    return made.stream_unary(method, None, None)(requests())


async def _end_of(call: Any) -> tuple[grpc.StatusCode, str]:
    """How a call ended; what it was answered before is read first, as gRPC wants it."""
    end = CallStatus(call)
    with suppress(grpc.aio.AioRpcError):
        if hasattr(call, "__aiter__"):
            async for _ in call:
                continue
        await call.code()
    error = await end.error()
    return (error.code(), error.details() or "") if error else (grpc.StatusCode.OK, "")


@pytest.mark.parametrize("method", [STREAM_STREAM, PUBLISH, UNARY_STREAM])
async def test_an_open_call_of_a_removed_node_is_ended_with_the_reason(method: str) -> None:
    removed: set[str] = set()
    async with serving(lambda: SERVER, is_removed=removed.__contains__) as served:
        async with channel(served.address, CLUSTER.manager("m2"), target="server") as made:
            open_call = _open(made, method)
            await _until_called(served, 1)

            removed.add("m2")
            served.interceptor.end_forbidden_calls()
            async with asyncio.timeout(TIMEOUT_SECONDS):
                code, text = await _end_of(open_call)

    assert (code, text) == (grpc.StatusCode.NOT_FOUND, "node m2 was removed from the swarm")


async def test_calls_of_other_nodes_continue_when_one_node_is_removed() -> None:
    removed: set[str] = set()
    async with serving(lambda: SERVER, is_removed=removed.__contains__) as served:
        async with (
            channel(served.address, CLUSTER.manager("m2"), target="server") as theirs,
            channel(served.address, CLUSTER.manager("m3"), target="server") as ours,
        ):
            ended, lasting = _open(theirs, PUBLISH), _open(ours, STREAM_STREAM)
            await _until_called(served, 2)

            removed.add("m2")
            served.interceptor.end_forbidden_calls()
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await _end_of(ended)
            response = await lasting.read()

            assert response == b"got a"
            assert not lasting.done()
            lasting.cancel()


async def test_a_demoted_manager_loses_only_its_manager_streams() -> None:
    demoted: set[str] = set()
    async with serving(lambda: SERVER, is_demoted=demoted.__contains__) as served:
        async with channel(served.address, CLUSTER.manager("m2"), target="server") as made:
            ended, lasting = _open(made, UNARY_STREAM), _open(made, STREAM_STREAM)
            await _until_called(served, 2)

            demoted.add("m2")
            served.interceptor.end_forbidden_calls()
            async with asyncio.timeout(TIMEOUT_SECONDS):
                code, text = await _end_of(ended)
            response = await lasting.read()

            assert (code, text) == (
                grpc.StatusCode.PERMISSION_DENIED,
                "node m2 is not a swarm manager any more",
            )
            assert response == b"got a"
            assert not lasting.done()
            lasting.cancel()
