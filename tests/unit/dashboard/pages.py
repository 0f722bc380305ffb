"""Serves the dashboard with the real Control and an in-memory store, and calls it as a browser does."""

import asyncio
import json
import time
import zlib
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

from aiohttp import ClientWebSocketResponse, web
from aiohttp.test_utils import TestClient, TestServer

from swarmlet.api import pb
from swarmlet.dashboard.application import make_application
from swarmlet.dashboard.assets import Assets
from swarmlet.dashboard.auth import Authenticator
from swarmlet.dashboard.request_context import PARTS
from swarmlet.store.tables import StoredObject
from tests.unit.control.fakes import ControlFixture, make_fixture
from tests.unit.engineapi.api import FakeNode

ASSETS = Assets()


class Manager(FakeNode):
    """A fake manager that reports the leader of the fixture's consensus. Its id is its hostname."""

    def info(self) -> pb.SwarmInfoResponse:
        found, leader = super().info(), self.fixture.consensus.leader
        found.node_id = self.hostname
        found.leader_id = "" if leader is None or not self.is_manager else leader.node_id
        return found


@dataclass
class Pages:
    """A running dashboard, and an HTTP client that keeps its cookies."""

    node: FakeNode
    authenticator: Authenticator
    application: web.Application
    client: TestClient[Any, Any]

    @property
    def fixture(self) -> ControlFixture:
        return self.node.fixture

    @property
    def tabs(self) -> set[web.WebSocketResponse]:
        """The server's WebSockets of the open tabs."""
        return set(self.application[PARTS].tabs)

    @property
    def origin(self) -> str:
        return str(self.client.make_url("/")).rstrip("/")

    async def log_in(self, **access: Any) -> None:
        status, _ = await self.post(
            "/api/login", {"secret": self.authenticator.link(pb.AccessToken(**access))}
        )
        assert status == 200

    async def get(self, path: str, **headers: str) -> tuple[int, Any]:
        async with self.client.get(path, headers=headers) as response:
            return response.status, _read(await response.text())

    async def post(self, path: str, body: object, **headers: str) -> tuple[int, Any]:
        """Posts JSON with the dashboard's own Origin, unless `headers` has another."""
        headers = {"Origin": self.origin, **headers}
        async with self.client.post(path, json=body, headers=headers) as response:
            return response.status, _read(await response.text())

    async def act(self, what: str, **body: Any) -> tuple[int, Any]:
        return await self.post("/api/act", {"do": what, **body})

    @asynccontextmanager
    async def tab(self, mark: str = "") -> AsyncIterator[Tab]:
        async with self.client.ws_connect("/api/tab", params={"mark": mark}, origin=self.origin) as socket:
            yield Tab(socket)


def _read(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return text


class Tab:
    """The browser's end of a tab's WebSocket."""

    def __init__(self, socket: ClientWebSocketResponse) -> None:
        self.socket = socket

    async def next(self) -> dict[str, Any]:
        """Returns the next message, skipping handoff tokens and heartbeats."""
        async with asyncio.timeout(10):
            while (found := await self._next()).keys() & {"pass", "heartbeat"}:
                pass
        return found

    async def _next(self) -> dict[str, Any]:
        message = await self.socket.receive()
        data = message.data if isinstance(message.data, str) else zlib.decompress(message.data)
        found: dict[str, Any] = json.loads(data)
        return found

    async def until(self, has: str) -> dict[str, Any]:
        """The next message with that key."""
        while has not in (found := await self.next()):
            pass
        return found


@dataclass
class Torrent:
    """A log source that floods its reader with batches of a thousand lines."""

    batches: int
    letters: int
    """The length of each line, except a batch's last, which has the batch number."""
    pause_seconds: float

    LINES = 1_000

    async def service_logs(self, *_: object) -> AsyncGenerator[pb.ServiceLogsResponse]:
        due = time.monotonic()
        for batch in range(1, self.batches + 1):
            lines = [pb.LogLine(task_id="t", data=b"x" * self.letters) for _ in range(self.LINES)]
            for number, line in enumerate(lines):
                line.timestamp.FromMilliseconds(batch * self.LINES + number)
            lines[-1].data = f"the end of batch {batch}".encode()
            yield pb.ServiceLogsResponse(lines=lines)
            due += self.pause_seconds
            await asyncio.sleep(max(0, due - time.monotonic()))


@asynccontextmanager
async def the_pages(
    *objects: StoredObject,
    names: tuple[str, ...] = (),
    fixture: ControlFixture | None = None,
    hostname: str = "one",
    host: str = "127.0.0.1",
    port: int | None = None,
) -> AsyncIterator[Pages]:
    """Starts a dashboard with nobody logged in. Pass the same `fixture` for managers of one swarm."""
    node = Manager(fixture or make_fixture(*objects), hostname)
    authenticator = Authenticator(node, lambda: b"a key of all managers")
    application = make_application(node, authenticator, ASSETS, names)
    async with TestClient(TestServer(application, host=host, port=port)) as client:
        yield Pages(node, authenticator, application, client)
