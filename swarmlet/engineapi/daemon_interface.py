"""The interface of the daemon that serves the requests."""

from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from aiohttp import web

from swarmlet.api import pb
from swarmlet.control.interface import CallOptions, ControlInterface
from swarmlet.control.serving import frontend
from swarmlet.engineapi.clients import client


class Node(frontend.Node, Protocol):
    @property
    def engine_url(self) -> str:
        """The address of the engine that runs, or would run, the node's tasks; empty if it has none."""

    def known_networks(self) -> Mapping[str, pb.Network]:
        """The swarm's networks that the managers have sent to this node, by id."""

    def protect_images(self, *, with_tagged: bool) -> AbstractAsyncContextManager[None]:
        """Keeps the images that services need from a prune, until the end of the block."""

    async def init(self, request: pb.SwarmInitRequest, author: pb.Author | None) -> pb.SwarmInitResponse: ...
    async def join(self, request: pb.SwarmJoinRequest) -> pb.SwarmJoinResponse: ...
    async def leave(self, request: pb.SwarmLeaveRequest) -> pb.SwarmLeaveResponse: ...
    async def unlock(self, request: pb.SwarmUnlockRequest) -> pb.SwarmUnlockResponse: ...


NODE = web.AppKey("node", Node)


def node_of(request: web.Request) -> Node:
    """Returns the daemon that serves the request."""
    return request.app[NODE]


def control_of(request: web.Request, timeout_seconds: float = float("inf")) -> ControlInterface:
    """Returns the node's control API, with the request's client as the author of changes."""
    return node_of(request).control(CallOptions(timeout_seconds=timeout_seconds, author=client.get()))
