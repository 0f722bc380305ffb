"""Checks before every gRPC method who is calling, and whether that role may call the method.

`RoleInterceptor` protects the server on the mutual-TLS port, and refuses every service that is not
named here. Whether the caller may act on the *object* of a request (a worker reporting another's
task, say) is checked by the method itself.
"""

import asyncio
import functools
import inspect
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import grpc
import grpc.aio
import structlog
from cryptography import x509

from swarmlet.api import pb
from swarmlet.api.errors import (
    InvalidArgument,
    NotFound,
    PermissionDenied,
    SwarmletError,
    Unauthenticated,
)
from swarmlet.ca.identity import subject_of
from swarmlet.ca.root import role_name, role_version_of

log = structlog.get_logger(__name__)

FOR_MANAGERS = frozenset(
    {"/swarmlet.v1.RaftMembership", "/swarmlet.v1.Control", "/swarmlet.v1.ForwardedCalls"}
)
"""The services that only managers may call."""
FOR_ALL_NODES = frozenset({"/swarmlet.v1.Dispatcher", "/swarmlet.v1.Certificates"})

NOTIFIES_REMOVED_NODES = "/swarmlet.v1.Dispatcher/Session"
"""Removed nodes may call this method. It refuses them itself, from complete state: the node acts on that."""

NOTIFIES_DEMOTED_MANAGERS = "/swarmlet.v1.RaftMembership"
"""Demoted managers may call this service, which likewise refuses them itself."""

# These classes are generic only in the stubs.
type _Context = grpc.aio.ServicerContext[Any, Any]
type _Handler = grpc.RpcMethodHandler[Any, Any]
type _Entered = Callable[[_Context], AbstractAsyncContextManager[_Call]]


@dataclass(frozen=True)
class Peer:
    """The node at the other end of a call, as its certificate states."""

    node_id: str
    role: pb.NodeRole.ValueType
    cluster_id: str
    role_version: int = 0
    """See `ca.root.role_version_of`."""


def peer_of(context: _Context) -> Peer:
    """Returns the calling node. Raises Unauthenticated if the caller has no node certificate."""
    certificates = list(context.auth_context().get("x509_pem_cert", ()))
    if len(certificates) != 1:
        raise Unauthenticated("this call needs the certificate of a node of the swarm")
    return peer_from_certificate(bytes(certificates[0]))


@dataclass(eq=False, kw_only=True)
class RoleInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]
    """Refuses calls of the wrong role, from another cluster, a removed node or a demoted manager.

    `is_removed` is asked at every call, on the event loop, and `is_demoted` where only
    managers may call: a certificate outlives the role that it states. A refusal is
    PERMISSION_DENIED, or UNAUTHENTICATED without a node's certificate. A stream is
    checked when it is opened, and ended by `end_forbidden_calls`.
    """

    cluster_id: str
    is_removed: Callable[[Peer], bool]
    is_demoted: Callable[[Peer], bool]
    _active_calls: dict[Peer, set[_Call]] = field(init=False, default_factory=dict)

    def end_forbidden_calls(self) -> None:
        """Ends at once all calls that nodes may no longer make: call it when nodes are removed or demoted.

        These are all calls of removed nodes, with NOT_FOUND, and streams that demoted managers receive
        as managers. Their other calls end by themselves; one may be the demotion.
        """
        for peer, calls in list(self._active_calls.items()):
            if self.is_removed(peer):
                for call in list(calls):
                    call.end(NotFound(_removed_message(peer)))
            elif self.is_demoted(peer):
                for call in [call for call in calls if call.is_managers_stream]:
                    call.end(PermissionDenied(_demoted_message(peer)))

    @asynccontextmanager
    async def _authorized_call(
        self, method: str, for_managers: bool, is_stream: bool, context: _Context
    ) -> AsyncGenerator[_Call]:
        """Authorizes a call for the block, and aborts it when its node loses the right to it."""
        peer = await self._check(method, for_managers, context)
        call = _Call(is_managers_stream=is_stream and for_managers)
        calls = self._active_calls.setdefault(peer, set())
        calls.add(call)
        try:
            yield call
        except asyncio.CancelledError:
            if call.ended_by is None:
                raise
            log.warning("call ended", method=method, reason=call.ended_by.message)
            await context.abort(call.ended_by.code, call.ended_by.message)
        finally:
            calls.discard(call)
            if not calls:
                self._active_calls.pop(peer, None)

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[_Handler]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> _Handler:
        method = handler_call_details.method
        service, _, _ = method.rpartition("/")
        if service not in FOR_MANAGERS | FOR_ALL_NODES:
            return _refusing(method)
        # None for a method that the server does not have, whatever the stubs say.
        handler: _Handler | None = await continuation(handler_call_details)
        if handler is None:
            return _refusing(method)
        is_stream = handler.response_streaming
        return _guarded(
            handler, functools.partial(self._authorized_call, method, service in FOR_MANAGERS, is_stream)
        )

    async def _check(self, method: str, for_managers: bool, context: _Context) -> Peer:
        """Returns the authorized caller, or logs the refusal and aborts the call."""
        try:
            peer = peer_of(context)
            self._authorize(peer, method, for_managers)
            return peer
        except SwarmletError as error:
            log.warning("call refused", method=method, peer=context.peer(), reason=error.message)
            await context.abort(error.code, error.message)
            raise

    def _authorize(self, peer: Peer, method: str, for_managers: bool) -> None:
        if peer.cluster_id != self.cluster_id:
            raise PermissionDenied(f"node {peer.node_id} belongs to another swarm")
        if method != NOTIFIES_REMOVED_NODES and self.is_removed(peer):
            raise PermissionDenied(_removed_message(peer))
        if for_managers and peer.role != pb.NODE_ROLE_MANAGER:
            raise PermissionDenied(f"node {peer.node_id} ({role_name(peer.role)}) may not call {method}")
        notifies_demoted = method.startswith(f"{NOTIFIES_DEMOTED_MANAGERS}/")
        if for_managers and not notifies_demoted and self.is_demoted(peer):
            raise PermissionDenied(_demoted_message(peer))


def _removed_message(peer: Peer) -> str:
    return f"node {peer.node_id} was removed from the swarm"


def _demoted_message(peer: Peer) -> str:
    return f"node {peer.node_id} is not a swarm manager any more"


class _Call:
    """A call in progress. It runs in the asyncio task that created this object."""

    def __init__(self, *, is_managers_stream: bool) -> None:
        self.is_managers_stream = is_managers_stream
        self.ended_by: SwarmletError | None = None
        self._is_sending = False
        self._task = asyncio.current_task()

    def end(self, reason: SwarmletError) -> None:
        """Cancels the call for this reason: at once, or after the response that is being sent."""
        if self._task is not None and self.ended_by is None:
            self.ended_by = reason
            if not self._is_sending:
                self._task.cancel()

    async def send(self, context: _Context, response: Any) -> None:
        """Writes a response. Raises CancelledError if the caller has left or the call was ended."""
        # gRPC takes no status while it sends: a call cancelled in here would end for us alone.
        self._is_sending = True
        try:
            await context.write(response)
        except grpc.aio.InternalError:
            # How gRPC says that the caller left in the meantime.
            raise asyncio.CancelledError from None
        self._is_sending = False
        if self.ended_by is not None:
            raise asyncio.CancelledError


# Every call of a connection shows the same certificate.
@functools.lru_cache(maxsize=1024)
def peer_from_certificate(pem: bytes) -> Peer:
    """The node that a certificate names. Raises Unauthenticated when it is not a node's certificate."""
    try:
        leaf = x509.load_pem_x509_certificate(pem)
        return Peer(*subject_of(leaf), role_version=role_version_of(leaf))
    except (ValueError, InvalidArgument) as error:
        raise Unauthenticated("the certificate is not one of a node of the swarm") from error


def _refusing(method: str) -> _Handler:
    """Returns a handler that refuses the method with PERMISSION_DENIED."""

    async def refuse(_requests: AsyncIterator[bytes], context: _Context) -> None:
        log.warning("call refused", method=method, peer=context.peer(), reason="method not served to nodes")
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, f"{method} is not served to nodes")

    # Streaming both ways: answers before a request is read, whichever kind the caller meant.
    return grpc.stream_stream_rpc_method_handler(refuse)


def _guarded(handler: _Handler, entered: _Entered) -> _Handler:
    """Wraps a handler so that each call runs in the authorizing context manager `entered`."""
    request_kind, response_kind = (
        "stream" if is_stream else "unary"
        for is_stream in (handler.request_streaming, handler.response_streaming)
    )
    behaviour = getattr(handler, f"{request_kind}_{response_kind}")
    guard = _guarded_stream if handler.response_streaming else _guarded_unary
    make: Callable[..., _Handler] = getattr(grpc, f"{request_kind}_{response_kind}_rpc_method_handler")
    return make(guard(behaviour, entered), handler.request_deserializer, handler.response_serializer)


def _guarded_unary(behaviour: Any, entered: _Entered) -> Any:
    """Wraps a handler with a single response in `entered`."""

    async def call(request: Any, context: _Context) -> Any:
        async with entered(context):
            return await behaviour(request, context)

    return call


def _guarded_stream(behaviour: Any, entered: _Entered) -> Any:
    """Wraps a streaming handler in `entered`. gRPC lets one yield the responses, or context.write() them."""
    is_generator = inspect.isasyncgenfunction(behaviour)

    async def write(request: Any, context: _Context) -> None:
        async with entered(context) as call:
            if not is_generator:
                await behaviour(request, context)
                return
            async with aclosing(behaviour(request, context)) as responses:
                async for response in responses:
                    await call.send(context, response)

    return write
