"""The gRPC service that agents call on the mutual-TLS port: a thin adapter without rules of its own."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any
from urllib.parse import unquote

import grpc
import grpc.aio

from swarmlet.api import pb
from swarmlet.api.v1 import dispatcher_pb2_grpc
from swarmlet.control.grpc import reporting_errors
from swarmlet.manager.agent_rpc import AgentRpc
from swarmlet.manager.dispatcher.dispatcher import Dispatcher
from swarmlet.manager.dispatcher.transports.grpc_session import hold_session
from swarmlet.manager.logbroker import LogBroker
from swarmlet.manager.reports import ReportCollector
from swarmlet.transport.authorization import peer_of

_Context = grpc.aio.ServicerContext[Any, Any]


@dataclass(eq=False)
class DispatcherService(dispatcher_pb2_grpc.DispatcherServicer):
    dispatcher: Dispatcher
    broker: LogBroker
    reports: ReportCollector
    calls: AgentRpc
    leader_address: Callable[[], str]
    """Where the present leader serves this port, or empty."""
    call_hook: Callable[[bytes, bool], Awaitable[None]]

    async def Session(  # noqa: N802
        self, request_iterator: AsyncIterator[pb.AgentMessage], context: _Context
    ) -> AsyncIterator[pb.ManagerMessage]:
        node_id = peer_of(context).node_id
        session = hold_session(self.dispatcher, node_id, host_of(context.peer()), request_iterator)
        async with reporting_errors(context, self.leader_address), aclosing(session) as messages:
            async for message in messages:
                yield message

    async def PublishLogs(  # noqa: N802
        self, request_iterator: AsyncIterator[pb.LogBatch], context: _Context
    ) -> pb.LogPublished:
        async with reporting_errors(context, self.leader_address):
            await self.broker.publish(peer_of(context).node_id, request_iterator)
        return pb.LogPublished()

    async def ReportNetworks(  # noqa: N802
        self, request: pb.NetworkReport, context: _Context
    ) -> pb.NetworkReported:
        async with reporting_errors(context, self.leader_address):
            self.reports.take(peer_of(context).node_id, request)
        return pb.NetworkReported()

    async def CallHook(self, request: pb.HookCall, context: _Context) -> pb.HookCalled:  # noqa: N802
        async with reporting_errors(context, self.leader_address):
            await self.call_hook(request.digest, request.is_push)
        return pb.HookCalled()

    async def Answer(  # noqa: N802
        self, request_iterator: AsyncIterator[pb.AgentAnswer], context: _Context
    ) -> AsyncIterator[pb.ExecInput]:
        answering = self.calls.answer(peer_of(context).node_id, request_iterator)
        async with reporting_errors(context, self.leader_address), aclosing(answering) as inputs:
            async for message in inputs:
                yield message


def host_of(peer: str) -> str:
    """The host of gRPC's name for a peer: "ipv4:10.0.0.1:4711", "ipv6:%5B::1%5D:4711"."""
    kind, _, rest = unquote(peer).partition(":")
    if kind not in ("ipv4", "ipv6"):
        return ""
    return rest.rpartition(":")[0].strip("[]")
