"""The local socket: this node's own role in a swarm, and control of the cluster.

Only users who may open the socket's file reach it (root and the group that owns it).
"""

import functools
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Protocol, cast

import grpc
import structlog

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.v1 import control_pb2_grpc
from swarmlet.control.interface import CallOptions, ControlInterface
from swarmlet.control.serving.grpc import ControlSource, add_control_to_server, options_of, reporting_errors
from swarmlet.node.clients.lazydashboard import LazyDashboard
from swarmlet.node.clients.problems import list_problems
from swarmlet.node.process.exit_reason import reason_of
from swarmlet.node.sockets.config_networks import ConfigNetworks
from swarmlet.node.sockets.local import open_socket
from swarmlet.store.authors import USER
from swarmlet.transport.peer_user import user_name
from swarmlet.transport.ttrpc.server import CallContext, Server

type _Context = grpc.aio.ServicerContext[Any, Any]


log = structlog.get_logger(__name__)


class LocalNode(Protocol):
    """The node's operations that the local socket serves. They raise SwarmletErrors for the user."""

    @property
    def state_dir(self) -> Path: ...
    @property
    def engine_url(self) -> str: ...
    @property
    def hostname(self) -> str: ...
    def info(self) -> pb.SwarmInfoResponse: ...
    def control(self, options: CallOptions = CallOptions()) -> ControlInterface: ...
    async def init(self, request: pb.SwarmInitRequest, author: pb.Author | None) -> pb.SwarmInitResponse: ...
    async def join(self, request: pb.SwarmJoinRequest) -> pb.SwarmJoinResponse: ...
    async def leave(self, request: pb.SwarmLeaveRequest) -> pb.SwarmLeaveResponse: ...
    async def unlock(self, request: pb.SwarmUnlockRequest) -> pb.SwarmUnlockResponse: ...
    def backup(self, author: pb.Author) -> AsyncGenerator[pb.BackupResponse]: ...
    async def restore(self, requests: AsyncIterator[pb.RestoreRequest]) -> pb.RestoreResponse: ...


def _servicer(node: LocalNode, dashboard: LazyDashboard) -> control_pb2_grpc.LocalSwarmServicer:
    """Builds the LocalSwarm service, whose calls go to `node` and its dashboard."""

    async def info(_request: pb.SwarmInfoRequest, _context: _Context) -> pb.SwarmInfoResponse:
        return node.info()

    async def init(request: pb.SwarmInitRequest, context: Any) -> pb.SwarmInitResponse:
        init_as_user = functools.partial(node.init, author=await _socket_user(context))
        return await _respond(node, init_as_user, request, context)

    async def backup(_request: pb.BackupRequest, context: Any) -> AsyncIterator[pb.BackupResponse]:
        author = await _socket_user(context)
        async with reporting_errors(context), aclosing(node.backup(author)) as responses:
            async for response in responses:
                yield response

    async def open_dashboard(request: pb.OpenDashboardRequest, context: Any) -> pb.OpenDashboardResponse:
        request.name = (await _socket_user(context)).name
        return await _respond(node, dashboard.open, request, context)

    async def problems(request: pb.ListProblemsRequest, context: _Context) -> pb.ListProblemsResponse:
        async with reporting_errors(context):
            return await list_problems(node, request, options_of(context))

    config_networks = ConfigNetworks(lambda: node.engine_url)
    handlers: dict[str, Callable[[Any], Awaitable[object]]] = {
        "Join": node.join,
        "Leave": node.leave,
        "Unlock": node.unlock,
        "Restore": node.restore,
        "CreateConfigNetwork": config_networks.create,
        "ListConfigNetworks": config_networks.list,
        "RemoveConfigNetwork": config_networks.remove,
    }
    unary = {rpc: functools.partial(_respond, node, handler) for rpc, handler in handlers.items()}
    servicer = SimpleNamespace(
        Info=info, Init=init, Backup=backup, OpenDashboard=open_dashboard, ListProblems=problems, **unary
    )
    return cast(control_pb2_grpc.LocalSwarmServicer, servicer)


async def _socket_user(context: CallContext) -> pb.Author:
    return pb.Author(kind=USER, name=await user_name(context.peer_uid))


async def _respond[Q, R](
    node: LocalNode, handler: Callable[[Q], Awaitable[R]], request: Q, context: _Context
) -> R:
    """Calls the handler, and reports a SwarmletError or OSError as the status of the RPC."""
    async with reporting_errors(context):
        try:
            return await handler(request)
        except OSError as error:
            log.exception("a call on the local socket failed")
            raise SwarmletError(reason_of(node.state_dir, error)) from error


async def serve_socket(
    path: Path,
    node: LocalNode,
    control: ControlSource,
    dashboard: LazyDashboard,
    *,
    group: str = "",
    commands: control_pb2_grpc.CommandsServicer | None = None,
    passed: socket.socket | None = None,
) -> Server:
    """Starts the local API's server at `path`, or on the socket that systemd has `passed`.

    Members of `group` may connect too. Raises FailedPrecondition if it cannot listen at `path`, or another
    daemon does.
    """
    listener = passed or open_socket(path, group=group, flag="--socket")
    server = Server()
    # The servicers use only those parts of gRPC's server and contexts that ours have too.
    as_grpc = cast(grpc.aio.Server, server)
    control_pb2_grpc.add_LocalSwarmServicer_to_server(_servicer(node, dashboard), as_grpc)
    add_control_to_server(control, as_grpc, _socket_user)
    if commands is not None:
        control_pb2_grpc.add_CommandsServicer_to_server(commands, as_grpc)
    await server.serve(listener)
    return server
