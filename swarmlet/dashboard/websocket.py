"""The WebSocket of an open tab: the feed, and other streams that its page requests.

A page sends {"do": "logs" | "search" | "events" | "use", "id": N, ...} and gets messages with that id
until it sends {"do": "stop", "id": N} or receives the last one, which has "end". Each stream waits for the
tab by itself and holds no more than a few thousand lines. A last message with "retry" says that the
stream can be requested again once there is a leader.
"""

import asyncio
import json
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import aclosing, suppress
from typing import Any, Final

import structlog
from aiohttp import WSCloseCode, WSMsgType, web

from swarmlet.api import pb
from swarmlet.api.defaults import USAGE_STEP_SECONDS
from swarmlet.api.errors import InvalidArgument, SwarmletError, Unauthenticated, Unavailable
from swarmlet.api.labels import STACK_LABEL
from swarmlet.control.interface import CallOptions, ControlInterface
from swarmlet.control.resources.access import PermittedControl
from swarmlet.control.serving.frontend import followed_logs
from swarmlet.control.streams.event_mapping import without_labels
from swarmlet.dashboard.auth import REFUSED, LookupFailed
from swarmlet.dashboard.cookies import cookie_of
from swarmlet.dashboard.log_search import LogSearch, shown_text
from swarmlet.dashboard.request_context import PARTS, access_of, number_in, pass_of, text_in
from swarmlet.monitoring.rows import Row, seconds
from swarmlet.monitoring.view_model import dumps
from swarmlet.util.task_set import cancel

STREAMS_MAX: Final = 10_000
LOGS_AT_ONCE: Final = 16
"""A tab's concurrent log streams. More must wait: the overview requests logs of every failing service."""
MESSAGE_BYTES_MAX: Final = 16 * 1024
LINES_WAITING_MAX: Final = 5_000
"""Waiting lines of a log; a tab that reads too slowly is told how many older ones were dropped."""
LETTERS_WAITING_MAX: Final = 4 * 1024 * 1024
LINES_AT_ONCE: Final = 1_000
LINE_LENGTH_MAX: Final = 16 * 1024
_BATCH_SECONDS: Final = 0.1
_USE_SECONDS: Final = 2.0
_PING_SECONDS: Final = 20.0
HEARTBEAT_SECONDS: Final = 2.0
_CHECK_SECONDS: Final = 10.0
LOGGED_OUT: Final = 4401
"""The code with which a connection is closed after a logout, or the removal of its token."""

log = structlog.get_logger(__name__)

type Messages = AsyncGenerator[Row]


async def serve(request: web.Request) -> web.WebSocketResponse:
    """Serves an authenticated tab's WebSocket until it closes."""
    access = await access_of(request)
    socket = web.WebSocketResponse(heartbeat=_PING_SECONDS, max_msg_size=MESSAGE_BYTES_MAX, compress=False)
    await socket.prepare(request)
    tab = _Tab(request, socket, access)
    request.app[PARTS].tabs[socket] = cookie_of(request)
    try:
        await tab.run()
    finally:
        del request.app[PARTS].tabs[socket]
    return socket


async def log_out(socket: web.WebSocketResponse) -> None:
    """Closes the connection of a tab or a shell whose user has logged out."""
    with suppress(ConnectionError):
        await socket.send_str(dumps({"error": REFUSED}))
    await socket.close(code=LOGGED_OUT)


class _Tab:
    def __init__(self, request: web.Request, socket: web.WebSocketResponse, access: pb.AccessToken) -> None:
        self._request = request
        self._socket = socket
        self._access = access
        self._streams: dict[int, asyncio.Task[None]] = {}
        self._logs_at_once = asyncio.Semaphore(LOGS_AT_ONCE)

    async def run(self) -> None:
        """Sends the feed and handles the page's stream requests until the socket closes."""
        feeding = asyncio.create_task(self._send_feed())
        beating = asyncio.create_task(self._send_heartbeats())
        checking = asyncio.create_task(self._watch_login())
        try:
            async for message in self._socket:
                try:
                    self._handle_message(message.data if message.type is WSMsgType.TEXT else "")
                except ValueError, KeyError, SwarmletError:
                    # The dashboard's pages send no invalid messages.
                    await self._socket.close(code=WSCloseCode.POLICY_VIOLATION)
        finally:
            await cancel(feeding, beating, checking, *self._streams.values())

    def _control(self, options: CallOptions = CallOptions()) -> ControlInterface:
        """Returns control, limited to the user's permissions."""
        return PermittedControl(self._request.app[PARTS].node.control(options), self._access)

    async def _send_feed(self) -> None:
        frames = self._request.app[PARTS].feed.frames(self._request.query.get("mark", ""))
        try:
            async with aclosing(frames):
                async for frame in frames:
                    if isinstance(frame, str):
                        await self._socket.send_str(frame)
                    else:
                        await self._socket.send_bytes(frame)
        except ConnectionError:
            pass

    async def _send_heartbeats(self) -> None:
        """Regularly sends the feed's mark, which proves a page's state current. Scripts cannot see pings."""
        with suppress(ConnectionError):
            while True:
                await self._socket.send_str(dumps({"heartbeat": self._request.app[PARTS].feed.mark}))
                await asyncio.sleep(HEARTBEAT_SECONDS)

    async def _watch_login(self) -> None:
        """Renews the tab's handoff token, and closes the socket once the user is logged out."""
        while True:
            try:
                await access_of(self._request)
                if text := await pass_of(self._request):
                    await self._socket.send_str(dumps({"pass": text}))
            except LookupFailed:
                await self._socket.close(code=WSCloseCode.TRY_AGAIN_LATER)
                return
            except Unauthenticated:
                await self._socket.close(code=LOGGED_OUT)
                return
            except ConnectionError:
                return
            await asyncio.sleep(_CHECK_SECONDS)

    def _handle_message(self, text: str) -> None:
        """Starts or stops the stream that a message names.

        Raises ValueError, KeyError or InvalidArgument if invalid.
        """
        requested = json.loads(text)
        if not isinstance(requested, dict):
            raise InvalidArgument("expected a JSON object")
        number = number_in(requested, "id")
        running = self._streams.pop(number, None)
        if running is not None:
            running.cancel()
        if requested["do"] == "stop":
            return
        if len(self._streams) >= STREAMS_MAX:
            raise InvalidArgument("too many streams")
        begin: Mapping[str, Callable[[Row], Messages]] = {
            "logs": self._stream_logs,
            "search": self._stream_search,
            "events": self._stream_events,
            "use": self._stream_usage,
            "plots": self._stream_plots,
        }
        task = asyncio.create_task(self._send(number, begin[requested["do"]](requested)))
        self._streams[number] = task
        task.add_done_callback(lambda done: self._unregister_stream(number, done))

    def _unregister_stream(self, number: int, task: asyncio.Task[None]) -> None:
        if self._streams.get(number) is task:
            del self._streams[number]

    async def _send(self, number: int, messages: Messages) -> None:
        """Sends a stream's messages under its id, then a final one with "end" and any error."""
        last: Row = {"end": True}
        try:
            async with aclosing(messages):
                async for message in messages:
                    await self._socket.send_str(dumps({"id": number, **message}))
        except SwarmletError as error:
            last["error"] = error.message
            if isinstance(error, Unavailable):
                last["retry"] = True
        except ConnectionError:
            return
        except Exception:
            log.exception("a page's stream failed")
            last["error"] = "internal error; see the daemon's log"
        with suppress(ConnectionError):
            await self._socket.send_str(dumps({"id": number, **last}))

    async def _stream_logs(self, requested: Row) -> Messages:
        request = logs_request(requested)
        async with (
            self._logs_at_once,
            aclosing(_newest_lines(followed_logs(self._control, request))) as batches,
        ):
            async for batch in batches:
                yield batch

    async def _stream_search(self, requested: Row) -> Messages:
        """Yields a log's lines that contain "text", with "searched" between the existing and the new ones."""
        search = LogSearch(self._control, logs_request(requested), text_in(requested, "text"))
        async with self._logs_at_once:
            async with aclosing(_newest_lines(search.past())) as batches:
                async for batch in batches:
                    yield batch
            yield {"searched": True}
            async with aclosing(_newest_lines(search.future())) as batches:
                async for batch in batches:
                    yield batch

    async def _stream_events(self, requested: Row) -> Messages:
        request = pb.EventsRequest(recorded_max=number_in(requested, "most") if "most" in requested else 0)
        request.since.FromSeconds(number_in(requested, "since", most=2**40))
        options = CallOptions(may_be_stale=True)
        async with aclosing(self._control(options).events(request)) as responses:
            async for response in responses:
                yield {
                    "events": [_event_row(event) for event in response.events],
                    "warnings": [*response.warnings],
                }

    async def _stream_usage(self, requested: Row) -> Messages:
        uses, object_id = self._request.app[PARTS].uses, text_in(requested, "of")
        with uses.wanted():
            # Nodes answer once a second.
            pause = _BATCH_SECONDS
            while True:
                await asyncio.sleep(pause)
                usage = {**uses.sums(), "tasks": uses.tasks_of(object_id) if object_id else {}}
                pause = _USE_SECONDS if usage["nodes"] else 10 * _BATCH_SECONDS
                yield {"use": usage, "at": round(time.time(), 1)}

    async def _stream_plots(self, requested: Row) -> Messages:
        kind = "node" if requested.get("kind") == "node" else "service"
        while True:
            yield {"plots": await self._request.app[PARTS].plots.of(kind, text_in(requested, "of"))}
            await asyncio.sleep(USAGE_STEP_SECONDS)


def logs_request(requested: Mapping[str, Any]) -> pb.ServiceLogsRequest:
    """Builds the log request for what a page asks for. Raises InvalidArgument."""
    fields = dict(requested)
    stack = text_in(fields, "stack")
    options = pb.LogOptions(stderr=True, tail=number_in(fields, "tail", least=-1))
    options.stdout = not fields.get("errorsOnly")
    options.follow = bool(fields.get("follow"))
    if fields.get("since"):
        options.since.FromSeconds(number_in(fields, "since", most=2**40))
    if stack:
        return pb.ServiceLogsRequest(service_label=f"{STACK_LABEL}={stack}", options=options)
    return pb.ServiceLogsRequest(reference=text_in(fields, "of"), options=options)


async def _newest_lines(responses: AsyncIterator[pb.ServiceLogsResponse]) -> Messages:
    """Yields lines in batches. If the client falls behind, keeps the newest and says how many are missing.

    The lines that existed before are held back until all have come, and sorted by time.
    """
    waiting: deque[list[Any]] = deque()
    warnings: list[str] = []
    left_out = characters = 0
    is_history = False
    updates = asyncio.Event()

    async def read() -> None:
        nonlocal waiting, left_out, characters, is_history
        try:
            async for response in responses:
                for row in map(line_row, response.lines):
                    waiting.append(row)
                    characters += len(row[3])
                while len(waiting) > LINES_WAITING_MAX or characters > LETTERS_WAITING_MAX:
                    characters -= len(waiting.popleft()[3])
                    left_out += 1
                warnings.extend(response.warnings)
                if is_history and not response.is_history:
                    waiting = deque(sorted(waiting, key=lambda row: row[0]))
                is_history = response.is_history
                if not is_history:
                    updates.set()
        finally:
            updates.set()

    reading = asyncio.create_task(read())
    try:
        while not reading.done() or waiting or warnings or left_out:
            await updates.wait()
            await asyncio.sleep(0 if reading.done() else _BATCH_SECONDS)
            updates.clear()
            lines = [waiting.popleft() for _ in range(min(LINES_AT_ONCE, len(waiting)))]
            characters -= sum(len(line[3]) for line in lines)
            reported, missing = warnings[:], left_out
            warnings.clear()
            left_out = 0
            if waiting or reading.done():
                updates.set()
            if lines or reported or missing:
                yield {"lines": lines, "warnings": reported, "missing": missing}
        await reading
    finally:
        await cancel(reading)


def line_row(line: pb.LogLine) -> list[Any]:
    """Converts a log line to `[time, task id, is stderr, text]`, truncating long text."""
    text = shown_text(line.data[:LINE_LENGTH_MAX])
    if len(line.data) > LINE_LENGTH_MAX:
        text += f" … {len(line.data) - LINE_LENGTH_MAX} more bytes"
    return [seconds(line.timestamp), line.task_id, int(line.stream == pb.LOG_STREAM_STDERR), text]


def _event_row(event: pb.Event) -> Row:
    return {
        "type": event.type,
        "action": event.action,
        "id": event.actor_id,
        "at": seconds(event.time),
        "index": event.index,
        "author": event.attributes["author"] if event.HasField("author") else "",
        "facts": without_labels(event),
    }
