"""The gRPC services for agents on the mutual-TLS port: thin adapters without rules of their own."""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from typing import Any
from urllib.parse import unquote

import grpc
import grpc.aio

from swarmlet.api import pb
from swarmlet.api.v1 import dispatcher_pb2_grpc
from swarmlet.control.serving.grpc import reporting_errors
from swarmlet.manager.calls.agent_rpc import AgentRpc
from swarmlet.manager.calls.forwarded_calls import CallsToLeader, forwarded_node
from swarmlet.manager.calls.logbroker import LogBroker
from swarmlet.manager.calls.reports import ReportCollector
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.manager.dispatcher.transports.grpc_session import hold_session
from swarmlet.manager.dispatcher.transports.relay import Relay
from swarmlet.transport.authorization import Peer, peer_of

type _Context = grpc.aio.ServicerContext[Any, Any]


@dataclass(eq=False)
class DispatcherService(dispatcher_pb2_grpc.DispatcherServicer):
    dispatcher: Dispatcher
    broker: LogBroker
    reports: ReportCollector
    calls: AgentRpc
    leader_address: Callable[[], str]
    """Where the present leader serves this port, or empty."""
    call_hook: Callable[[bytes, bool], Awaitable[None]]
    relay: Relay | None = None
    to_leader: Callable[[str], CallsToLeader | None] = lambda _: None
    """Returns what forwards the calls of a node; None unless another manager leads."""

    async def Session(  # noqa: N802
        self, request_iterator: AsyncIterator[pb.AgentMessage], context: _Context
    ) -> AsyncIterator[pb.ManagerMessage]:
        node_id, host = peer_of(context).node_id, host_of(context.peer())
        session = hold_session(self.dispatcher, node_id, host, request_iterator, self.relay)
        async with reporting_errors(context, self.leader_address), aclosing(session) as messages:
            async for message in messages:
                yield message

    async def PublishLogs(  # noqa: N802
        self, request_iterator: AsyncIterator[pb.LogBatch], context: _Context
    ) -> pb.LogPublished:
        node_id = peer_of(context).node_id
        async with reporting_errors(context, self.leader_address):
            if leader := self.to_leader(node_id):
                await leader.publish_logs(request_iterator)
            else:
                await self.broker.publish(node_id, request_iterator)
        return pb.LogPublished()

    async def ReportNetworks(  # noqa: N802
        self, request: pb.NetworkReport, context: _Context
    ) -> pb.NetworkReported:
        node_id = peer_of(context).node_id
        async with reporting_errors(context, self.leader_address):
            if leader := self.to_leader(node_id):
                await leader.report_networks(request)
            else:
                self.reports.take(node_id, request)
        return pb.NetworkReported()

    async def CallHook(self, request: pb.HookCall, context: _Context) -> pb.HookCalled:  # noqa: N802
        async with reporting_errors(context, self.leader_address):
            if leader := self.to_leader(peer_of(context).node_id):
                await leader.call_hook(request)
            else:
                await self.call_hook(request.digest, request.is_push)
        return pb.HookCalled()

    async def Answer(  # noqa: N802
        self, request_iterator: AsyncIterator[pb.AgentAnswer], context: _Context
    ) -> AsyncIterator[pb.ExecInput]:
        """Receives an agent's responses to a call, and streams the caller's input back."""
        node_id = peer_of(context).node_id
        leader = self.to_leader(node_id)
        answering = (
            leader.answer(request_iterator) if leader else self.calls.answer(node_id, request_iterator)
        )
        async with reporting_errors(context, self.leader_address), aclosing(answering) as inputs:
            async for message in inputs:
                yield message


@dataclass(eq=False)
class ForwardedCallsService(dispatcher_pb2_grpc.ForwardedCallsServicer):
    """The leader's gRPC service for agents' calls that a follower forwards. Never forwards them again."""

    service: DispatcherService
    renew: Callable[[Peer, bytes], Awaitable[pb.RenewCertificateResponse]]
    is_removed: Callable[[Peer], bool]

    async def PublishLogs(  # noqa: N802
        self, request_iterator: AsyncIterator[pb.LogBatch], context: _Context
    ) -> AsyncIterator[pb.LogPublished]:
        async with self._node_of(context) as node:
            await self.service.broker.publish(node.node_id, request_iterator)
        yield pb.LogPublished()

    async def ReportNetworks(  # noqa: N802
        self, request: pb.NetworkReport, context: _Context
    ) -> pb.NetworkReported:
        async with self._node_of(context) as node:
            self.service.reports.take(node.node_id, request)
        return pb.NetworkReported()

    async def CallHook(self, request: pb.HookCall, context: _Context) -> pb.HookCalled:  # noqa: N802
        async with self._node_of(context):
            await self.service.call_hook(request.digest, request.is_push)
        return pb.HookCalled()

    async def Answer(  # noqa: N802
        self, request_iterator: AsyncIterator[pb.AgentAnswer], context: _Context
    ) -> AsyncIterator[pb.ExecInput]:
        """Receives an agent's forwarded responses to a call, and streams the caller's input back."""
        async with (
            self._node_of(context) as node,
            aclosing(self.service.calls.answer(node.node_id, request_iterator)) as inputs,
        ):
            async for message in inputs:
                yield message

    async def Renew(  # noqa: N802
        self, request: pb.RenewCertificateRequest, context: _Context
    ) -> pb.RenewCertificateResponse:
        async with self._node_of(context) as node:
            return await self.renew(node, request.csr_pem)

    @asynccontextmanager
    async def _node_of(self, context: _Context) -> AsyncGenerator[Peer]:
        """Yields the node whose call this is, and reports the block's errors."""
        async with reporting_errors(context, self.service.leader_address):
            yield forwarded_node(context, self.is_removed)


def host_of(peer: str) -> str:
    """Extracts the host from a gRPC peer name such as "ipv4:10.0.0.1:4711" or "ipv6:%5B::1%5D:4711"."""
    kind, _, rest = unquote(peer).partition(":")
    if kind not in ("ipv4", "ipv6"):
        return ""
    return rest.rpartition(":")[0].strip("[]")
