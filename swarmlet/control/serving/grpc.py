"""Control over gRPC: the server's side, and the caller's side of one call.

Errors travel as a gRPC code and the text that the user sees. The rest of control knows nothing of
gRPC.
"""

import asyncio
import functools
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing, asynccontextmanager
from types import SimpleNamespace
from typing import Any, cast

import grpc
import grpc.aio
import structlog

from swarmlet.api import pb
from swarmlet.api.errors import NotLeader, SwarmletError, Unavailable, UnknownOutcome, from_code
from swarmlet.api.v1 import control_pb2_grpc
from swarmlet.api.wire import (
    AUTHOR_METADATA,
    KIND_TRAILER,
    LEADER_TRAILER,
    MAJORITY_LOST_TRAILER,
    STALE_METADATA,
)
from swarmlet.control.interface import OPERATIONS, CallOptions, ControlInterface, Operation, Stream, Unary
from swarmlet.control.serving.quorum_errors import QuorumLost, QuorumLostMeanwhile
from swarmlet.transport.grpc_streams import CallStatus, raise_if_cancelled, sending

log = structlog.get_logger(__name__)

RESPONSE_TRAILER = "swarmlet-answer"
"""Marks errors that the other side itself returned, not gRPC after a lost connection."""
INTERNAL_ERROR = "internal error; see the daemon's log"
RESPONSE_MARGIN_SECONDS = 0.5
"""Reserved from the caller's timeout, so that the reason for a failure still reaches it."""


type ControlSource = Callable[[CallOptions], ControlInterface]
"""Returns the present control for a call with these options."""
type Identify = Callable[[Any], Awaitable[pb.Author | None]]
"""Returns the author of a call, by its context."""

type _Context = grpc.aio.ServicerContext[Any, Any]
# The generated stubs are typed as if they blocked, also on an asyncio channel.
type UnaryMethod[R] = Callable[..., Awaitable[R]] | grpc.UnaryUnaryMultiCallable[Any, R]
type StreamMethod[R] = Callable[..., AsyncIterator[R]] | grpc.UnaryStreamMultiCallable[Any, R]


class ConnectionLost(Unavailable):
    """The connection broke during the call: the request may have been carried out."""


async def call[R](method: UnaryMethod[R], request: object, *, timeout: float | None = None) -> R:
    """Makes one unary call of a stub's method; `timeout` in seconds. Raises SwarmletErrors."""
    try:
        return await cast(Callable[..., Awaitable[R]], method)(request, timeout=timeout)
    except grpc.aio.AioRpcError as error:
        raise error_of(error) from error
    except asyncio.CancelledError:
        # gRPC also raises it for the calls of a channel that is closed, as when this manager stops.
        raise_if_cancelled()
        raise ConnectionLost("the connection was closed") from None


async def stream[R](method: StreamMethod[R], request: object) -> AsyncGenerator[R]:
    """The responses of a streaming call of a stub's method. Raises SwarmletErrors.

    The call ends with the generator: close it (contextlib.aclosing) when done.
    """
    responses = cast(Callable[..., AsyncIterator[R]], method)(request)
    try:
        async for response in responses:
            yield response
    except grpc.aio.AioRpcError as error:
        raise error_of(error) from error
    except asyncio.CancelledError:
        # gRPC also raises it for the calls of a channel that is closed, as after a certificate's renewal.
        raise_if_cancelled()
        raise ConnectionLost("the connection was closed") from None
    finally:
        if isinstance(responses, grpc.aio.Call):
            responses.cancel()


async def duplex(method: Callable[[], Any], requests: AsyncIterator[object]) -> AsyncGenerator[Any]:
    """Yields the responses of a method that takes further requests while it answers. See `stream`."""
    call = method()
    end = CallStatus(call)
    try:
        async with sending(call, requests):
            async for response in call:
                yield response
    except grpc.aio.AioRpcError:
        if error := await end.error():
            raise error_of(error) from error
    except asyncio.CancelledError:
        raise_if_cancelled()
        raise ConnectionLost("the requests ended in an error") from None


def error_of(error: grpc.aio.AioRpcError) -> SwarmletError:
    """Converts a gRPC error to the SwarmletError that the server raised, or that a failed transport means."""
    # A mapping, whatever the stubs say.
    trailers = dict(cast(Mapping[str, str | bytes], error.trailing_metadata() or {}))
    text = error.details() or ""
    if LEADER_TRAILER in trailers:
        return NotLeader(str(trailers[LEADER_TRAILER]))
    if RESPONSE_TRAILER in trailers:
        return from_code(error.code(), text, str(trailers.get(KIND_TRAILER, "")))
    if error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED):
        # gRPC's only sign that nothing was sent is this text.
        return Unavailable(text) if "failed to connect" in text else ConnectionLost(text)
    if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return UnknownOutcome("no answer in time; the request may or may not have been carried out")
    return from_code(error.code(), text)


async def forwarded_author(context: _Context) -> pb.Author | None:
    """Returns the author of a forwarded call, if it names one.

    The author is not verified, so use this only in servers that admit only managers.
    """
    encoded = dict(context.invocation_metadata() or ()).get(AUTHOR_METADATA)
    return pb.Author.FromString(encoded) if isinstance(encoded, bytes) else None


async def _no_author(_: object) -> None:
    return None


def add_control_to_server(
    control: ControlSource, server: grpc.aio.Server, identify: Identify = _no_author
) -> None:
    """Registers `control` as the service that answers on `server`."""
    servicer = SimpleNamespace()
    for operation in OPERATIONS:
        handler = _serve_stream if operation.is_stream else _serve_unary
        setattr(servicer, operation.rpc, functools.partial(handler, control, identify, operation))
    control_pb2_grpc.add_ControlServicer_to_server(cast(control_pb2_grpc.ControlServicer, servicer), server)


async def _options(context: _Context, identify: Identify, operation: Operation[Any, Any]) -> CallOptions:
    """Returns the caller's options, with its author if the operation changes something."""
    return options_of(context, await identify(context) if operation.is_change else None)


def options_of(context: _Context, author: pb.Author | None = None) -> CallOptions:
    """Returns the options that the caller has set."""
    may_be_stale = STALE_METADATA in dict(context.invocation_metadata() or ())
    remaining = context.time_remaining()
    if remaining is None:
        return CallOptions(may_be_stale, author=author)
    return CallOptions(may_be_stale, remaining - min(RESPONSE_MARGIN_SECONDS, remaining / 2), author)


async def _serve_unary[Q, R](
    control: ControlSource,
    identify: Identify,
    operation: Unary[Q, R],
    request: Q,
    context: _Context,
) -> R:
    async with reporting_errors(context):
        options = await _options(context, identify, operation)
        return await operation.of(control(options))(request)


async def _serve_stream[Q, R](
    control: ControlSource,
    identify: Identify,
    operation: Stream[Q, R],
    request: Q,
    context: _Context,
) -> AsyncGenerator[R]:
    async with reporting_errors(context):
        options = await _options(context, identify, operation)
        # The generator holds a subscription: it must end with the call, not at the next garbage collection.
        async with aclosing(operation.of(control(options))(request)) as responses:
            async for response in responses:
                yield response


@asynccontextmanager
async def reporting_errors(
    context: _Context, leader_address: Callable[[], str] = lambda: ""
) -> AsyncGenerator[None]:
    """Ends a call of any service with the block's error, as `error_of` reads it.

    `leader_address` is for errors that do not say which manager leads instead.
    """
    try:
        yield
    except Exception as error:
        if isinstance(error, NotLeader):
            trailers = [(LEADER_TRAILER, error.leader_address or leader_address())]
        else:
            trailers = [(RESPONSE_TRAILER, "1")]
        if isinstance(error, (QuorumLost, QuorumLostMeanwhile)):
            trailers.append((MAJORITY_LOST_TRAILER, "1"))
        if isinstance(error, SwarmletError) and error.kind:
            trailers.append((KIND_TRAILER, error.kind))
        context.set_trailing_metadata(tuple(trailers))
        if isinstance(error, SwarmletError):
            await context.abort(error.code, error.message)
        log.error("a call failed", exc_info=error)
        await context.abort(grpc.StatusCode.INTERNAL, INTERNAL_ERROR)
