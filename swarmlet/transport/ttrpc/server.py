"""The serving side: generated `add_…Servicer_to_server` functions take a `Server` as they take gRPC's.

A method gets a `CallContext`, which knows what our servicers use of gRPC's. A call ends
with its deadline or its connection: the method is cancelled.
"""

import asyncio
import socket
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import Any, NoReturn

import grpc
import structlog
from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.api.wire import MESSAGE_BYTES_MAX
from swarmlet.transport.connection import Connection
from swarmlet.transport.framing import BrokenFrame
from swarmlet.transport.local_socket import bind_private
from swarmlet.transport.peer_user import peer_uid
from swarmlet.transport.ttrpc import frames
from swarmlet.transport.ttrpc.frames import Frame, Metadata

CALLS_MAX = 1024
"""The concurrent calls on one connection at which reading from it pauses."""
UPLOAD_BYTES_MAX = 4 * 1024 * 1024
"""The buffered bytes of request streams at which reading from their connection pauses."""
PROBE_SECONDS = 2.0
"""The interval between checks that a caller is still connected, while reading is paused."""

log = structlog.get_logger(__name__)

_END = None


class Aborted(Exception):
    """How a method ends a call with an error."""

    def __init__(self, code: grpc.StatusCode, details: str) -> None:
        super().__init__(details)
        self.code = code
        self.details = details


class CallContext:
    """What a method knows of its call; the part of gRPC's ServicerContext that is used here."""

    def __init__(self, metadata: Metadata, deadline: float | None, peer_uid: int | None = None) -> None:
        self._metadata = metadata
        self._deadline = deadline
        self.peer_uid = peer_uid
        self.trailers: Sequence[tuple[str, str]] = ()

    def invocation_metadata(self) -> Metadata:
        return self._metadata

    def time_remaining(self) -> float | None:
        """Seconds until the caller gives up; None: never."""
        if self._deadline is None:
            return None
        return max(0.0, self._deadline - asyncio.get_running_loop().time())

    def set_trailing_metadata(self, trailers: Metadata) -> None:
        self.trailers = trailers

    async def abort(self, code: grpc.StatusCode, details: str = "") -> NoReturn:
        raise Aborted(code, details)


class Server:
    def __init__(self) -> None:
        self._methods: dict[tuple[str, str], Any] = {}
        self._connections: set[_Connection] = set()
        self._listening: asyncio.Server | None = None

    def add_generic_rpc_handlers(self, handlers: object) -> None:
        """Does nothing: generated code passes the same methods to `add_registered_method_handlers`."""

    def add_registered_method_handlers(self, service: str, methods: Mapping[str, Any]) -> None:
        for name, method in methods.items():
            self._methods[service, name] = method

    async def listen(self, path: Path) -> None:
        """Serves at `path`, which only its owner may open. Raises OSError."""
        await self.serve(bind_private(path))

    async def serve(self, listener: socket.socket) -> None:
        """Serves at a socket that is bound, and is closed with the server."""
        loop = asyncio.get_running_loop()
        # From Python 3.13 on, `create_unix_server` removes the file at the end, which may be systemd's.
        self._listening = await loop.create_server(self.accept, sock=listener)

    async def stop(self, grace: float = 0.0) -> None:
        """Stops accepting calls, gives running ones `grace` seconds, and cancels what is left."""
        if self._listening is not None:
            self._listening.close()
        calls = [call for connection in self._connections for call in connection.calls.values()]
        if calls and grace:
            await asyncio.wait(calls, timeout=grace)
        for connection in list(self._connections):
            connection.close()
        await asyncio.gather(*calls, return_exceptions=True)

    def accept(self) -> asyncio.Protocol:
        """Returns the protocol for a connection that is being made right now."""
        return _Connection(self._methods, self._connections)


class _Connection(Connection):
    def __init__(self, methods: Mapping[tuple[str, str], Any], connections: set[_Connection]) -> None:
        self._loop = asyncio.get_running_loop()
        self._methods = methods
        self._connections = connections
        self._splitter = frames.Splitter()
        self._uploads: dict[int, _Upload] = {}
        self._may_write = asyncio.Event()
        self._may_write.set()
        self._probing: asyncio.TimerHandle | None = None
        self._peer_uid: int | None = None
        self.calls: dict[int, asyncio.Task[None]] = {}

    def close(self) -> None:
        self._transport.close()
        for call in self.calls.values():
            call.cancel()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._peer_uid = peer_uid(transport)
        self._connections.add(self)

    def connection_lost(self, error: Exception | None) -> None:
        self._connections.discard(self)
        self._may_write.set()
        for call in self.calls.values():
            call.cancel()

    def pause_writing(self) -> None:
        self._may_write.clear()

    def resume_writing(self) -> None:
        self._may_write.set()

    def data_received(self, data: bytes) -> None:
        try:
            for frame in self._splitter.feed(data):
                self._dispatch_frame(frame)
        except BrokenFrame as error:
            log.warning("a caller on the local socket does not speak ttRPC", reason=str(error))
            self.close()

    def _dispatch_frame(self, frame: Frame) -> None:
        upload = self._uploads.get(frame.stream_id)
        if frame.kind == frames.REQUEST and frame.stream_id not in self.calls:
            self._start_call(frame)
        elif frame.kind == frames.DATA and upload is not None:
            upload.take(frame)
        elif frame.kind != frames.DATA:
            raise BrokenFrame(f"a frame of kind {frame.kind} on stream {frame.stream_id}")
        self._set_reading()

    def _start_call(self, frame: Frame) -> None:
        try:
            request = pb.CallRequest.FromString(frame.content)
        except (DecodeError, ValueError) as error:
            raise BrokenFrame(f"a request that cannot be read: {error}") from error
        upload = None
        if not frame.flags & frames.REMOTE_CLOSED:
            method = self._methods.get((request.service, request.method))
            is_bidirectional = method is not None and method.response_streaming
            upload = _Upload(self._set_reading, is_bidirectional=is_bidirectional)
            self._uploads[frame.stream_id] = upload
        call = self._loop.create_task(self._serve(frame.stream_id, request, upload))
        self.calls[frame.stream_id] = call

    def _set_reading(self) -> None:
        """Pauses reading while there are too many calls or buffered bytes, and resumes it otherwise."""
        if not self.is_open:
            return
        ahead_bytes = sum(upload.waiting_bytes for upload in self._uploads.values())
        if len(self.calls) >= CALLS_MAX or ahead_bytes >= UPLOAD_BYTES_MAX:
            self._transport.pause_reading()
            if self._probing is None:
                self._probing = self._loop.call_later(PROBE_SECONDS, self._probe)
        else:
            self._transport.resume_reading()

    def _probe(self) -> None:
        """Sends an empty frame on each bidirectional stream, to detect a lost caller while not reading."""
        self._probing = None
        for stream_id, upload in self._uploads.items():
            if upload.is_bidirectional:
                self.write(frames.encode(stream_id, frames.DATA, b"", frames.NO_DATA))
        self._set_reading()

    async def _serve(self, stream_id: int, request: pb.CallRequest, upload: _Upload | None) -> None:
        """Runs one call within its deadline, and sends the final response or error."""
        deadline = self._loop.time() + request.timeout_nano / 1e9 if request.timeout_nano else None
        context = CallContext([(pair.key, pair.value) for pair in request.metadata], deadline, self._peer_uid)
        limit = asyncio.timeout_at(deadline)
        response = pb.CallResponse()
        try:
            async with limit:
                response.payload = await self._run(stream_id, request, upload, context)
        except Aborted as aborted:
            _set_error(response, aborted.code, aborted.details, context.trailers)
        except Exception as error:
            if limit.expired():
                _set_error(response, grpc.StatusCode.DEADLINE_EXCEEDED, frames.DEADLINE)
            else:
                log.error("a method of the local socket failed", method=request.method, exc_info=error)
                _set_error(response, grpc.StatusCode.UNKNOWN, "internal error; see the daemon's log")
        finally:
            self.calls.pop(stream_id, None)
            self._uploads.pop(stream_id, None)
        self.write(frames.encode(stream_id, frames.RESPONSE, response.SerializeToString()))
        if len(self.calls) == CALLS_MAX - 1:
            self._set_reading()

    async def _run(
        self, stream_id: int, request: pb.CallRequest, upload: _Upload | None, context: CallContext
    ) -> bytes:
        """Invokes the method. Returns its serialized response, or empty bytes after streaming responses."""
        method = self._methods.get((request.service, request.method))
        if method is None:
            raise Aborted(
                grpc.StatusCode.UNIMPLEMENTED, f"there is no method {request.service}/{request.method}"
            )
        argument: object
        if method.request_streaming:
            argument = _deserialize_requests(upload, method.request_deserializer)
        else:
            try:
                argument = method.request_deserializer(request.payload)
            except (DecodeError, ValueError) as error:
                raise Aborted(
                    grpc.StatusCode.INVALID_ARGUMENT, f"the request cannot be read: {error}"
                ) from error
        if not method.response_streaming:
            take = method.stream_unary if method.request_streaming else method.unary_unary
            payload: bytes = method.response_serializer(await take(argument, context))
            if len(payload) > MESSAGE_BYTES_MAX:
                raise Aborted(
                    grpc.StatusCode.RESOURCE_EXHAUSTED,
                    f"the response has {len(payload) >> 20} MiB, and the limit is {MESSAGE_BYTES_MAX >> 20} "
                    "MiB: ask for less, as with --filter",
                )
            return payload
        answer = method.stream_stream if method.request_streaming else method.unary_stream
        async with aclosing(answer(argument, context)) as responses:
            async for response in responses:
                # A slow reader holds up only its own call, and a fast one none.
                await asyncio.sleep(0)
                await self._may_write.wait()
                if not self.is_open:
                    raise Aborted(grpc.StatusCode.CANCELLED, "the caller is gone")
                self.write(frames.encode(stream_id, frames.DATA, method.response_serializer(response)))
        return b""


class _Upload:
    """Buffers a caller's request stream until the method reads it."""

    def __init__(self, changed: Any, *, is_bidirectional: bool) -> None:
        self.is_bidirectional = is_bidirectional
        self._frames: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._changed = changed
        self.waiting_bytes = 0

    def take(self, frame: Frame) -> None:
        """Queues a data frame's content, and the end of the stream if the frame closes it."""
        if not frame.flags & frames.NO_DATA:
            self.waiting_bytes += len(frame.content)
            self._frames.put_nowait(frame.content)
        if frame.flags & frames.REMOTE_CLOSED:
            self._frames.put_nowait(_END)

    async def next(self) -> bytes | None:
        content = await self._frames.get()
        if content is not None:
            self.waiting_bytes -= len(content)
            self._changed()
        return content


async def _deserialize_requests(upload: _Upload | None, deserialize: Any) -> AsyncGenerator[Any]:
    while upload is not None and (content := await upload.next()) is not None:
        try:
            yield deserialize(content)
        except (DecodeError, ValueError) as error:
            raise Aborted(grpc.StatusCode.INVALID_ARGUMENT, f"the request cannot be read: {error}") from error


def _set_error(
    response: pb.CallResponse, code: grpc.StatusCode, details: str, trailers: Metadata = ()
) -> None:
    response.status.code = code.value[0]
    response.status.message = details
    for key, value in trailers:
        response.trailers.add(key=key, value=value)
