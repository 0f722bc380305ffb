"""Forwards a node's calls beside its session to the leader, for a node that cannot reach the leader itself.

They go to a service that only managers may call, and name the node as its certificate did here. The leader
then checks them as if the node had called.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import aclosing, contextmanager
from functools import partial
from typing import Any

import grpc.aio

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument, PermissionDenied, Unavailable
from swarmlet.api.v1 import dispatcher_pb2_grpc
from swarmlet.control.serving.grpc import call, duplex
from swarmlet.transport.authorization import Peer, peer_of

NODE_METADATA = "swarmlet-node"
CALL_SECONDS = 8.0
"""A little less than the node waits, so that it learns why a call has failed."""


class CallsToLeader:
    """Forwards one node's calls from a follower to the leader. The methods raise the leader's errors."""

    def __init__(self, channel: grpc.aio.Channel, node_id: str) -> None:
        self._stub = dispatcher_pb2_grpc.ForwardedCallsStub(channel)
        self._node_id = node_id

    async def publish_logs(self, batches: AsyncIterator[pb.LogBatch]) -> None:
        async with aclosing(self._stream("PublishLogs", batches)) as responses:
            async for _ in responses:
                pass

    def answer(self, answers: AsyncIterator[pb.AgentAnswer]) -> AsyncGenerator[pb.ExecInput]:
        """Forwards an agent's responses to the leader, and yields the caller's input."""
        return self._stream("Answer", answers)

    async def report_networks(self, report: pb.NetworkReport) -> None:
        await self._call("ReportNetworks", report)

    async def call_hook(self, hook: pb.HookCall) -> None:
        await self._call("CallHook", hook)

    async def renew(self, request: pb.RenewCertificateRequest) -> pb.RenewCertificateResponse:
        response: pb.RenewCertificateResponse = await self._call("Renew", request)
        return response

    async def _call(self, rpc: str, request: object) -> Any:
        with _refusal_is_temporary():
            return await call(self._method(rpc), request, timeout=CALL_SECONDS)

    async def _stream(self, rpc: str, requests: AsyncIterator[object]) -> AsyncGenerator[Any]:
        with _refusal_is_temporary():
            async with aclosing(duplex(self._method(rpc), requests)) as responses:
                async for response in responses:
                    yield response

    def _method(self, rpc: str) -> Callable[..., Any]:
        """Returns the stub's method for the rpc, with the node's id as metadata."""
        return partial(getattr(self._stub, rpc), metadata=[(NODE_METADATA, self._node_id)])


def forwarded_node(context: grpc.aio.ServicerContext[Any, Any], is_removed: Callable[[Peer], bool]) -> Peer:
    """Returns the node whose call a manager forwards. Raises InvalidArgument or PermissionDenied.

    The node id is not verified, so use this only in a gRPC service that admits only managers.
    """
    node_id = dict(context.invocation_metadata() or ()).get(NODE_METADATA)
    if not isinstance(node_id, str):
        raise InvalidArgument("a forwarded call must name its node")
    node = Peer(node_id, pb.NODE_ROLE_WORKER, peer_of(context).cluster_id)
    if is_removed(node):
        raise PermissionDenied(f"node {node_id} was removed from the swarm")
    return node


@contextmanager
def _refusal_is_temporary() -> Iterator[None]:
    """Turns a refusal into Unavailable: it may be meant for this manager."""
    try:
        yield
    except PermissionDenied as error:
        raise Unavailable(f"the leader does not take this call through another manager: {error}") from error
