"""One Docker Engine, for the event loop: calls of the `docker` package in threads, events, logs, attachments.

Called by the docker runtime only. Knows containers and errors of the engine; knows nothing of tasks.
"""

import asyncio
import json
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Concatenate, Final
from urllib.parse import urlencode
from weakref import WeakValueDictionary

import aiohttp
import structlog
from docker import APIClient

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.wire import TRANSFER_CHUNK_BYTES
from swarmlet.registry import credentials
from swarmlet.runtime.base import LogRecord
from swarmlet.runtime.docker.api.client import Client, pull_image, raise_for_message
from swarmlet.runtime.docker.api.connection import (
    CONNECT_TIMEOUT_SECONDS,
    Connection,
    EngineClosed,
    EngineRefused,
    EngineUnavailable,
    Version,
    agreed_version,
    documents,
    message_of,
    unavailable,
    written,
)
from swarmlet.runtime.docker.api.logs import framed_records, terminal_records, whole_lines
from swarmlet.runtime.engine_address import engine_url
from swarmlet.util.backoff import Backoff
from swarmlet.util.task_set import cancel

CALLS_MAX: Final = 8
"""How many calls run at once, each in a thread; the others wait."""
LONG_CALLS_MAX: Final = 16
PULLS_MAX: Final = 32
STATS_MAX: Final = 16
CALL_TIMEOUT_SECONDS: Final = 120.0
LONG_CALL_TIMEOUT_SECONDS: Final = 3600.0
"""The timeout for slow requests, and between two progress messages of a pull."""
LOCKED_SECONDS: Final = 5.0
"""An inspection that takes longer leaves the pool. The engine locks a container while its start hangs."""
_RECONNECT_SECONDS = 0.2
_RECONNECT_SECONDS_MAX = 5.0
_RETURN_TIMEOUT_SECONDS = 5.0
_REASON_BYTES_MAX = 4096
_IMAGES_MAX = 64

type Json = Mapping[str, Any]
type Method[**P] = Callable[Concatenate[APIClient, P], Any]
"""A method of the `docker` client, such as `APIClient.start`, or a function that takes the client."""
_log = structlog.get_logger(__name__)


@dataclass
class _Lookup:
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    calls: int = 0
    answered: int = 0
    """How many of the calls were made before the request for `result`."""
    result: Json = field(default_factory=dict)


class Engine:
    """One engine. `connected` (True, or False when it has gone) and `event` are called on the event loop.

    Calls raise EngineUnavailable when the engine does not answer, and EngineRefused. A call that is
    cancelled closes its connection and frees its thread.
    """

    def __init__(
        self,
        url: str | None,
        *,
        labels: Mapping[str, str],
        event: Callable[[Json], None] = lambda _: None,
        connected: Callable[[bool], None] = lambda _: None,
    ) -> None:
        """Sets up the client. `labels` select the containers that are listed, and whose events are wanted."""
        self.url = engine_url(url)
        self._labels = [f"{name}={value}" for name, value in labels.items()]
        self._event = event
        self._connected = connected
        self._streams = Connection(self.url)
        self._version: Version | None = None
        self._calls = ThreadPoolExecutor(CALLS_MAX, "engine")
        self._long_calls = ThreadPoolExecutor(LONG_CALLS_MAX, "engine-long")
        self._pulls = ThreadPoolExecutor(PULLS_MAX, "engine-pull")
        self._stats = ThreadPoolExecutor(STATS_MAX, "engine-stats")
        self._clients: set[Client] = set()
        """The clients of running and queued calls."""
        self._image_lookups: WeakValueDictionary[str, _Lookup] = WeakValueDictionary()
        self._images: dict[str, Json] = {}
        """The last inspected images, by id."""
        self._is_closed = False
        self._reading_events: asyncio.Task[None] | None = None
        self._has_events = asyncio.Event()
        self._is_lost = False
        """Whether the stream of events has ended, and no new one has begun."""

    async def call[**P](self, method: Method[P], /, *args: P.args, **options: P.kwargs) -> Any:
        """Runs a method of the `docker` client in a thread, and returns its result.

        For example: `await engine.call(APIClient.create_volume, name)`.
        """
        return await self._run(self._calls, CALL_TIMEOUT_SECONDS, lambda api: method(api, *args, **options))

    async def call_long[**P](self, method: Method[P], /, *args: P.args, **options: P.kwargs) -> Any:
        """Runs a client method that may take minutes, in a separate pool so that it delays no short call."""
        return await self._run(
            self._long_calls, LONG_CALL_TIMEOUT_SECONDS, lambda api: method(api, *args, **options)
        )

    async def call_unpooled[**P](self, method: Method[P], /, *args: P.args, **options: P.kwargs) -> Any:
        """Runs a client method that may hang on a task's volume or log server, in a thread of its own.

        Hung calls would fill any pool. A task makes one at a time, so the node's tasks bound the threads.
        """
        return await self._run_unpooled(LONG_CALL_TIMEOUT_SECONDS, lambda api: method(api, *args, **options))

    async def call_on_container[**P](self, method: Method[P], /, *args: P.args, **options: P.kwargs) -> Any:
        """Runs a short client method that acts on one container, in a thread of its own.

        It hangs while the container is locked, and a SIGKILL until the container has ended.
        """
        return await self._run_unpooled(CALL_TIMEOUT_SECONDS, lambda api: method(api, *args, **options))

    async def call_unless_done[**P](self, method: Method[P], /, *args: P.args, **options: P.kwargs) -> None:
        """Runs a slow client method, ignoring 404 (the object is gone) and 409 (already in progress)."""
        try:
            await self.call_unpooled(method, *args, **options)
        except EngineRefused as error:
            if error.status not in (404, 409):
                raise

    async def version(self) -> Version:
        """The version of the API that both sides support."""
        if self._version is None:
            self._version = await agreed_version(self.url)
        return self._version

    async def ping(self) -> None:
        """Returns when the engine responds. It takes no thread, so other calls cannot delay it."""
        async with self._stream("/_ping", {}):
            return

    async def raise_if_starting(self) -> None:
        """Raises EngineUnavailable if the engine has gone away, and does not answer at once.

        Its socket accepts connections while it starts, and with systemd even before. Meanwhile it stops the
        containers that it finds, so it must not pass for an engine that is merely slow.
        """
        if not self._is_lost:
            return
        try:
            async with asyncio.timeout(_RETURN_TIMEOUT_SECONDS):
                await self.ping()
        except TimeoutError:
            raise EngineUnavailable(
                f"the Docker Engine at {self.url} has stopped, and does not answer yet"
            ) from None

    async def watch(self) -> None:
        """Starts the stream of events, which reconnects by itself. Returns once it is connected."""
        if self._reading_events is None:
            self._reading_events = asyncio.create_task(self._read_events())
        while not self._has_events.is_set():
            await self.call(APIClient.version)  # raises if the engine cannot be reached
            with suppress(TimeoutError):
                async with asyncio.timeout(1.0):
                    await self._has_events.wait()

    async def events(self, filters: Mapping[str, list[str]]) -> AsyncGenerator[Json | None]:
        """Yields None once connected, then the events that pass the filters, until the engine stops."""
        async with self._stream("/events", {"filters": json.dumps(filters)}) as response:
            yield None
            async for event in documents(response):
                yield event

    async def recent_signals(self, container: str) -> set[int]:
        """The signals sent to the container, by the engine's last 256 events since its own start."""
        filters = json.dumps({"container": [container], "event": ["kill"]})
        query = {"since": "1", "until": f"{time.time():.9f}", "filters": filters}
        try:
            async with asyncio.timeout(_RETURN_TIMEOUT_SECONDS), self._stream("/events", query) as response:
                return {int(event["Actor"]["Attributes"]["signal"]) async for event in documents(response)}
        except TimeoutError as error:
            raise unavailable(self.url, error, _RETURN_TIMEOUT_SECONDS) from None

    async def list_entry(self, container: str) -> Json:
        """The container's entry in the engine's list, which also has damaged ones; empty if it is gone."""
        entries = await self.call(APIClient.containers, all=True, filters={"id": container})
        return dict(entries[0]) if entries else {}

    async def containers(self) -> list[Json]:
        """Every container with our labels, running or not, in the engine's short form."""
        return list(await self.call(APIClient.containers, all=True, filters={"label": self._labels}))

    async def inspect(self, container: str) -> Json | None:
        """Inspects a container by name or id; None if there is none."""
        with suppress(TimeoutError):
            async with asyncio.timeout(LOCKED_SECONDS):
                return await self.find(APIClient.inspect_container, container)
        return await _none_if_missing(self.call_on_container(APIClient.inspect_container, container))

    async def stats(self, container: str) -> Json:
        """The container's statistics. Older engines take a second, so no other call waits for these."""
        stats: Json = await self._run(
            self._stats, CALL_TIMEOUT_SECONDS, lambda api: api.stats(container, stream=False, one_shot=True)
        )
        return stats

    async def image_id(self, name: str) -> str:
        """The image's id; empty if the engine has no such image."""
        return str((await self._inspect_image(name)).get("Id", ""))

    async def image_content(self, name: str) -> Json:
        """The image's `Config` and `RootFS`; empty without such an image. Cached for ids, which fix both."""
        return self._images.get(name) or await self._inspect_image(name)

    async def _inspect_image(self, name: str) -> Json:
        """Inspects an image, which is slow with containerd's store. Empty if there is none.

        Tasks that start together share one request, but nobody gets a response that is older than the call.
        """
        lookup = self._image_lookups.setdefault(name, _Lookup())
        lookup.calls += 1
        number = lookup.calls
        async with lookup.lock:
            if lookup.answered < number:
                waiting = lookup.calls
                lookup.result = await self.find(APIClient.inspect_image, name) or {}
                lookup.answered = waiting
                if len(self._images) >= _IMAGES_MAX:
                    self._images.clear()
                if "Id" in lookup.result:
                    self._images[lookup.result["Id"]] = lookup.result
            return lookup.result

    async def find(self, inspect: Callable[[APIClient, str], Any], name: str) -> Json | None:
        """The result of a method such as `APIClient.inspect_image`; None if there is no such object."""
        return await _none_if_missing(self.call(inspect, name))

    async def pull(self, image: str, auth: bytes, progressed: Callable[[], None] = lambda: None) -> None:
        """Pulls the image.

        Also raises EngineRefused with the registry's error. `progressed` is called in another thread.
        """
        config = credentials.decode_stored(auth)
        if auth and not config:
            _log.warning("registry credentials of a service are malformed and not used")
        await self._run(
            self._pulls, LONG_CALL_TIMEOUT_SECONDS, lambda api: pull_image(api, image, config, progressed)
        )

    async def save(self, image: str) -> AsyncGenerator[bytes]:
        """Yields the image's archive, as `docker save` writes it."""
        async with self._stream("/images/get", {"names": image}) as response:
            try:
                while True:
                    # In full chunks, because each message has a fixed cost in three daemons.
                    yield await response.content.readexactly(TRANSFER_CHUNK_BYTES)
            except asyncio.IncompleteReadError as end:
                yield end.partial

    async def load(self, archive: AsyncIterator[bytes]) -> list[str]:
        """Loads an archive of images, and returns the lines of the engine's output."""
        lines = []
        async with self._stream("/images/load", {"quiet": 1}, archive) as response:
            async for message in documents(response):
                raise_for_message(message)
                lines.append(message.get("stream", "").strip())
        return lines

    async def logs(self, container: str, options: pb.LogOptions, *, tty: bool) -> AsyncGenerator[LogRecord]:
        """Yields the container's log lines, with the engine's timestamps.

        The log also ends, without an error, when the connection breaks.
        """

        async def read(requested: pb.LogOptions) -> AsyncGenerator[LogRecord]:
            async with self._stream(f"/containers/{container}/logs", _log_parameters(requested)) as response:
                records = terminal_records if tty else framed_records
                try:
                    async for record in records(response.content, with_details=requested.details):
                        yield record
                except (aiohttp.ClientError, OSError) as error:
                    _log.debug("a log ended early", container=container, error=str(error))

        async with aclosing(read(await whole_lines(options, read))) as records:
            async for record in records:
                yield record

    async def hijack(self, path: str, body: Json) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Sends a POST that upgrades the connection, and returns the raw streams of the attach or exec."""
        target = f"/v{written(await self.version())}{path}"
        headers = {"Connection": "Upgrade", "Upgrade": "tcp", "Content-Type": "application/json"}
        reader, writer = await self._streams.upgrade(
            "POST", target, headers.items(), json.dumps(body).encode()
        )
        with ExitStack() as on_error:
            on_error.callback(writer.close)
            try:
                response = (await reader.readuntil(b"\r\n\r\n")).split(b"\r\n")
            except (OSError, EOFError, asyncio.LimitOverrunError) as error:
                raise unavailable(self.url, error, CALL_TIMEOUT_SECONDS) from error
            status = int(response[0].split()[1])
            if status not in (101, 200):
                raise EngineRefused(status, await _read_error_message(reader, response))
            on_error.pop_all()
        return reader, writer

    async def close(self) -> None:
        self._is_closed = True
        for client in self._clients:
            client.abort()
        for threads in (self._calls, self._long_calls, self._pulls, self._stats):
            threads.shutdown(wait=False)
        await cancel(self._reading_events)
        await self._streams.close()

    async def _run_unpooled(self, timeout_seconds: float, function: Callable[[APIClient], Any]) -> Any:
        thread = ThreadPoolExecutor(1, "engine-unpooled")
        try:
            return await self._run(thread, timeout_seconds, function)
        finally:
            thread.shutdown(wait=False)

    async def _run(
        self, threads: ThreadPoolExecutor, timeout_seconds: float, function: Callable[[APIClient], Any]
    ) -> Any:
        """Calls the function with a client in a thread. Retries once if the API version is refused."""
        try:
            return await self._run_once(threads, timeout_seconds, function)
        except EngineRefused as error:
            if error.status != 400 or "client version" not in str(error):
                raise
        # The engine was replaced by one with other API versions.
        self._version = None
        return await self._run_once(threads, timeout_seconds, function)

    async def _run_once(
        self, threads: ThreadPoolExecutor, timeout_seconds: float, function: Callable[[APIClient], Any]
    ) -> Any:
        """Calls the function with a new client in a thread, and aborts the request if cancelled."""
        client = Client(self.url, await self.version(), timeout_seconds)
        if self._is_closed:
            raise EngineClosed(f"the connection to the Docker Engine at {self.url} is closed")

        def run() -> Any:
            with client.operation() as api:
                return function(api)

        self._clients.add(client)
        try:
            return await asyncio.get_running_loop().run_in_executor(threads, run)
        finally:
            self._clients.discard(client)
            client.abort()

    @asynccontextmanager
    async def _stream(
        self, path: str, parameters: Mapping[str, str | int], body: AsyncIterator[bytes] | None = None
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Sends a request on the event loop, without a thread, and yields its streaming response."""
        target = f"/v{written(await self.version())}{path}?{urlencode(parameters)}"
        try:
            async with self._streams.request("POST" if body else "GET", target, data=body) as response:
                if not response.ok:
                    raise EngineRefused(
                        response.status, message_of(await response.read()) or str(response.reason)
                    )
                yield response
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise unavailable(self.url, error, CONNECT_TIMEOUT_SECONDS) from error

    async def _read_events(self) -> None:
        """Passes container events and connection changes to the callbacks, reconnecting with backoff."""
        loop = asyncio.get_running_loop()
        backoff = Backoff(_RECONNECT_SECONDS, _RECONNECT_SECONDS_MAX)
        kinds = ["create", "start", "kill", "oom", "die", "destroy", "health_status"]
        filters = json.dumps({"type": ["container"], "event": kinds, "label": self._labels})
        while True:
            try:
                async with self._stream("/events", {"filters": filters}) as response:
                    backoff.reset()
                    self._has_events.set()
                    self._is_lost = False
                    # Called by the loop, so that an exception in them does not end the stream.
                    loop.call_soon(self._connected, True)
                    try:
                        async for event in documents(response):
                            loop.call_soon(self._event, event)
                    finally:
                        self._is_lost = True
                        loop.call_soon(self._connected, False)
            except SwarmletError as error:
                _log.warning("no events from the engine", url=self.url, error=str(error))
            # The engine may come back with another version.
            self._version = None
            await asyncio.sleep(backoff.next_seconds())


async def _none_if_missing(inspection: Awaitable[Json]) -> Json | None:
    try:
        return await inspection
    except EngineRefused as error:
        if error.status != 404:
            raise
        return None


def _log_parameters(options: pb.LogOptions) -> dict[str, str | int]:
    both = options.stdout == options.stderr
    parameters: dict[str, str | int] = {
        "stdout": int(options.stdout or both),
        "stderr": int(options.stderr or both),
        "follow": int(options.follow),
        "timestamps": 1,
        "tail": "all" if options.tail < 0 else options.tail,
        "details": int(options.details),
    }
    if options.HasField("since"):
        parameters["since"] = f"{options.since.seconds}.{options.since.nanos:09}"
    return parameters


async def _read_error_message(reader: asyncio.StreamReader, head: list[bytes]) -> str:
    """The engine's error message, read from the body that follows `head`."""
    lengths = [line.partition(b":")[2] for line in head if line.lower().startswith(b"content-length:")]
    length = min(int(lengths[0]), _REASON_BYTES_MAX) if lengths else _REASON_BYTES_MAX
    reported = b""
    with suppress(OSError, EOFError, TimeoutError):
        async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
            reported = await (reader.readexactly(length) if lengths else reader.read(length))
    return message_of(reported) or head[0].decode(errors="replace")
