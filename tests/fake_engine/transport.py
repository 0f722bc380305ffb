"""Connects the runtime's `Engine` to a fake one without sockets and threads, so that time can be virtual."""

import asyncio
import json
from contextlib import asynccontextmanager, contextmanager
from functools import cache
from types import SimpleNamespace
from unittest import mock
from urllib.parse import parse_qsl, unquote, urlsplit

import requests

from swarmlet.runtime.docker.api import connection
from swarmlet.runtime.docker.api import engine as engine_module
from swarmlet.runtime.docker.api.client import Client
from tests.fake_engine.engine import FakeEngine, Refusal, Request

URL = "unix:///nowhere/fake.sock"
LATENCY_SECONDS = 0.001


class Transport:
    """Carries requests to `engine`. Tests replace `serve`, which may raise Refusal or OSError."""

    def __init__(self):
        self.engine = FakeEngine()
        self.serve = self.engine.serve
        self.is_dead = False
        """Whether the daemon has crashed, so that its clean-up code must not reach the engine."""
        self._pools = {}

    async def call(self, engine, threads, timeout_seconds, function):
        """Runs a function of the blocking client, again from its start whenever a response has arrived."""
        client = _client(await engine.version(), timeout_seconds)
        responses = []
        async with self._pools.setdefault(threads, asyncio.Semaphore(threads._max_workers)):
            with client.operation():
                while True:
                    client.responses = list(responses)
                    try:
                        return function(client)
                    except _Pending as pending:
                        request = pending.args[0]
                    status, body = await self._exchange(request, timeout_seconds)
                    if isinstance(body, asyncio.Queue):
                        return await self._follow(body, client, function, timeout_seconds)
                    responses.append((status, body))

    async def _follow(self, stream, client, function, timeout_seconds):
        """Runs a function that only reads a stream, once for each message, so that it sees each on time."""
        try:
            while message := await asyncio.wait_for(stream.get(), timeout_seconds):
                client.responses = [(200, json.dumps(message))]
                function(client)
        finally:
            self.engine.disconnect(stream)

    @asynccontextmanager
    async def request(self, method, target, *, data=None, seconds_max=None):
        """Implements `Connection.request`."""
        status, body = await self._exchange(_parse(method, target), seconds_max)

        async def read(**_):
            return body

        async def chunks():
            while event := await body.get():
                yield json.dumps(event).encode() + b"\n"

        content = SimpleNamespace(iter_any=chunks)
        try:
            yield SimpleNamespace(
                status=status, ok=status < 400, headers={}, read=read, text=read, content=content
            )
        finally:
            self.engine.disconnect(body)

    async def close(self):
        pass

    async def _exchange(self, request, timeout_seconds):
        """Returns the status, and the body as text or a queue of events."""
        await asyncio.sleep(LATENCY_SECONDS)
        if self.is_dead:
            raise asyncio.CancelledError
        if asyncio.get_running_loop().time() < self.engine.away_until:
            raise ConnectionRefusedError
        try:
            async with asyncio.timeout(timeout_seconds):
                status, body = 200, await self.serve(request)
        except Refusal as refusal:
            status, body = refusal.args[0], {"message": refusal.args[1]}
        response = status, body if isinstance(body, asyncio.Queue) else json.dumps(body)
        await asyncio.sleep(LATENCY_SECONDS)
        return response


@contextmanager
def fake_transport():
    """Yields a transport that every `Engine` uses during the block. Call it on the running loop."""
    transport = Transport()
    with (
        mock.patch.object(engine_module.Engine, "_run_once", lambda *arguments: transport.call(*arguments)),
        mock.patch.object(engine_module, "Connection", lambda _: transport),
        mock.patch.object(connection, "Connection", lambda _: transport),
    ):
        yield transport


class _Pending(BaseException):
    """The client needs the response to the request in this exception."""


class _ReplayingClient(Client):
    def __init__(self, version, timeout_seconds):
        super().__init__(URL, version, timeout_seconds)
        self.responses = []

    def request(self, method, url, params=None, data=None, **_):
        if not self.responses:
            raise _Pending(_parse(method, url, params, data))
        response = requests.Response()
        response.status_code, text = self.responses.pop(0)
        response._content = text.encode()
        response.raw = SimpleNamespace(_fp=SimpleNamespace(chunked=False))
        return response


_client = cache(_ReplayingClient)
"""Shared, because making one takes longer than a request."""


def _parse(method, url, parameters=None, data=None):
    parts = urlsplit(url)
    query = dict(parse_qsl(parts.query)) | (parameters or {})
    query["filters"] = json.loads(query.get("filters") or "{}")
    return Request(method, unquote(parts.path).removeprefix("/v1.51"), query, json.loads(data or "null"))
