"""Serves the Engine API with the real Control and an in-memory store."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from aiohttp import ClientResponse
from aiohttp.test_utils import TestClient, TestServer

from swarmlet.api import pb
from swarmlet.control.interface import CallOptions, ControlInterface
from swarmlet.control.serving.not_manager import WORKER, NotManagerControl
from swarmlet.engineapi.application import make_application
from swarmlet.store.tables import StoredObject
from tests.unit.control.fakes import ControlFixture, make_fixture


@dataclass
class FakeNode:
    fixture: ControlFixture
    hostname: str = "one"
    runtime: str = "process"
    is_manager: bool = True
    engine_url: str = ""
    state: pb.LocalNodeState.ValueType = pb.LOCAL_NODE_STATE_ACTIVE
    asked: list[Any] = field(default_factory=list)
    """The init, join, leave and unlock requests that the node has received."""
    refusals: list[Exception] = field(default_factory=list)

    def known_networks(self) -> dict[str, pb.Network]:
        return {}

    async def init(self, request: pb.SwarmInitRequest, author: pb.Author | None) -> pb.SwarmInitResponse:
        self._record(request)
        return pb.SwarmInitResponse(node_id="one")

    async def join(self, request: pb.SwarmJoinRequest) -> pb.SwarmJoinResponse:
        self._record(request)
        return pb.SwarmJoinResponse(node_id="one")

    async def leave(self, request: pb.SwarmLeaveRequest) -> pb.SwarmLeaveResponse:
        self._record(request)
        return pb.SwarmLeaveResponse()

    async def unlock(self, request: pb.SwarmUnlockRequest) -> None:
        self._record(request)

    def _record(self, request: Any) -> None:
        self.asked.append(request)
        if self.refusals:
            raise self.refusals.pop(0)

    def info(self) -> pb.SwarmInfoResponse:
        return pb.SwarmInfoResponse(
            node_id="one",
            node_addr="10.0.0.1",
            local_node_state=self.state,
            control_available=self.is_manager,
            managers=[pb.ManagerAddress(node_id="one", address="10.0.0.1:2377")],
            version="1.2.3",
            runtime=self.runtime,
        )

    def control(self, options: CallOptions = CallOptions()) -> ControlInterface:
        return self.fixture.control if self.is_manager else NotManagerControl(WORKER)


@dataclass
class Api:
    node: FakeNode
    client: TestClient[Any, Any] = field(repr=False)

    @property
    def fixture(self) -> ControlFixture:
        return self.node.fixture

    async def send_request(
        self, method: str, path: str, body: object = None, **options: Any
    ) -> tuple[int, Any]:
        """Returns the response's status and its parsed JSON, which is None for an empty body."""
        if body is not None:
            options["data"] = json.dumps(body)
            options.setdefault("headers", {})["Content-Type"] = "application/json"
        async with self.client.request(method, path, **options) as response:
            return response.status, await _read(response)

    async def get(self, path: str, **parameters: str) -> Any:
        status, found = await self.send_request("GET", path, params=parameters)
        assert status == 200, found
        return found

    async def post(self, path: str, body: object, **parameters: str) -> Any:
        status, found = await self.send_request("POST", path, body, params=parameters)
        assert status in (200, 201), found
        return found


async def _read(response: ClientResponse) -> Any:
    text = await response.read()
    if not text:
        return None
    # Go's client accepts no other content type.
    assert response.headers["Content-Type"] == "application/json", text
    return json.loads(text)


@asynccontextmanager
async def an_api(*objects: StoredObject, **node: Any) -> AsyncIterator[Api]:
    fake = FakeNode(make_fixture(*objects), **node)
    async with TestClient(TestServer(make_application(fake))) as client:
        yield Api(fake, client)
