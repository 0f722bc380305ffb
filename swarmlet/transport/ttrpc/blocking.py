"""The blocking caller's side, for commands: `BlockingChannel`, and `Stub`, a service by its methods' names.

Nothing here imports gRPC, which takes longer than a whole command: a failure is a
`CallFailed` with a code that has gRPC's names and numbers.

Every call has a connection of its own, so calls may be made from several threads and
one is ended by closing its connection. Where connecting is expensive, as through ssh,
a call that has been answered leaves its connection to the next one.
"""

import enum
import os
import select
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import takewhile
from typing import Any
from weakref import WeakSet

from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from swarmlet.api import pb
from swarmlet.transport.framing import BrokenFrame
from swarmlet.transport.ttrpc import frames
from swarmlet.transport.ttrpc.frames import DEADLINE, Metadata

LOST = "the connection to the daemon was lost"
_READ_BYTES = 256 * 1024
_IDLE_CONNECTIONS_MAX = 2

type Serialize[Q] = Callable[[Q], bytes]
type Deserialize[A] = Callable[[bytes], A]


class StatusCode(enum.Enum):
    """gRPC's codes."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


_NOT_ANSWERED = (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED)
"""After these a connection is not used again: a new one may lead to a daemon that can answer."""


class CallFailed(Exception):
    """A call that the other side refused, or that never had an answer, like gRPC's errors."""

    def __init__(self, code: StatusCode, details: str, trailers: Metadata = ()) -> None:
        super().__init__(f"{code.name}: {details}")
        self._code = code
        self._details = details
        self._trailers = tuple(trailers)

    def code(self) -> StatusCode:
        return self._code

    def details(self) -> str:
        return self._details

    def trailing_metadata(self) -> tuple[Any, ...]:
        """Returns the trailers, as pairs of strings."""
        return self._trailers

    @classmethod
    def payload_of(cls, answer: frames.Frame) -> bytes:
        """The payload of a response. Raises this class if it is a refusal, or BrokenFrame."""
        try:
            response = pb.CallResponse.FromString(answer.content)
        except (DecodeError, ValueError) as error:
            raise BrokenFrame(f"invalid response: {error}") from error
        if response.status.code:
            code = next((c for c in StatusCode if c.value == response.status.code), StatusCode.UNKNOWN)
            raise cls(code, response.status.message, [(t.key, t.value) for t in response.trailers])
        return response.payload


class BlockingChannel:
    """A synchronous ttRPC channel to one socket. Calls raise CallFailed."""

    def __init__(
        self,
        socket: str | os.PathLike[str] | Callable[[], Connection],
        *,
        answer_bytes_max: int | None = None,
    ) -> None:
        """`socket` is a path, or a function that connects and raises CallFailed.

        A unary response larger than `answer_bytes_max` fails the call, as in gRPC.
        """
        self._socket = socket
        self._response_bytes_max = answer_bytes_max
        self._connections: WeakSet[Connection] = WeakSet()
        self._idle: list[Connection] = []
        self._lock = threading.Lock()

    def close(self) -> None:
        """Fails the calls that are under way in other threads."""
        with self._lock:
            for connection in self._connections:
                connection.shut()

    def _connect(self, timeout: float | None) -> Connection:
        if callable(self._socket):
            connection = self._take_idle() or self._socket()
        else:
            connection = Connection.to(self._socket, timeout)
        with self._lock:
            self._connections.add(connection)
        return connection

    def _take_idle(self) -> Connection | None:
        with self._lock:
            while self._idle:
                if (connection := self._idle.pop()).is_open():
                    return connection
                connection.close()
        return None

    def _release(self, connection: Connection) -> None:
        """Returns a connection to the idle pool, or closes it if it is cheap or the pool is full."""
        with self._lock:
            if callable(self._socket) and len(self._idle) < _IDLE_CONNECTIONS_MAX:
                self._idle.append(connection)
            else:
                connection.close()

    def unary_unary[Q, A](
        self, path: str, request_serializer: Serialize[Q], response_deserializer: Deserialize[A], **_: Any
    ) -> Callable[..., A]:
        def call(request: Q, *, timeout: float | None = None, metadata: Metadata = ()) -> A:
            connection = self._connect(timeout)
            try:
                response = connection.call(path, request_serializer(request), timeout, metadata)
            except BaseException as error:
                if isinstance(error, CallFailed) and error.code() not in _NOT_ANSWERED:
                    self._release(connection)
                else:
                    connection.close()
                raise
            self._release(connection)
            if self._response_bytes_max is not None and len(response) > self._response_bytes_max:
                raise CallFailed(StatusCode.RESOURCE_EXHAUSTED, f"an answer of {len(response)} bytes")
            return response_deserializer(response)

        return call

    def unary_stream[Q, A](
        self, path: str, request_serializer: Serialize[Q], response_deserializer: Deserialize[A], **_: Any
    ) -> Callable[..., StreamCall[A]]:
        def call(request: Q, *, timeout: float | None = None, metadata: Metadata = ()) -> StreamCall[A]:
            connection = self._connect(timeout)
            connection.begin(path, request_serializer(request), timeout, metadata)
            return StreamCall(connection, response_deserializer)

        return call

    def stream_unary[Q, A](
        self, path: str, request_serializer: Serialize[Q], response_deserializer: Deserialize[A], **_: Any
    ) -> Callable[..., A]:
        def call(requests: Iterable[Q], *, timeout: float | None = None, metadata: Metadata = ()) -> A:
            with self._connect(timeout) as connection:
                connection.begin(path, b"", timeout, metadata, is_streaming=True)
                # A refusal may come before the last request.
                pending_requests = takewhile(lambda _: connection.is_open(), requests)
                connection.upload(map(request_serializer, pending_requests))
                return response_deserializer(connection.answer())

        return call

    def stream_stream[Q, A](
        self, path: str, request_serializer: Serialize[Q], response_deserializer: Deserialize[A], **_: Any
    ) -> Callable[..., StreamCall[A]]:
        def call(requests: Iterable[Q], *, metadata: Metadata = ()) -> StreamCall[A]:
            """Starts the call.

            Sends the requests in a thread of its own, which ends with them or after the call's end.
            """
            connection = self._connect(None)
            connection.begin(path, b"", None, metadata, is_streaming=True)
            payloads = (request_serializer(request) for request in requests)
            threading.Thread(target=connection.upload_beside, args=(payloads,), daemon=True).start()
            return StreamCall(connection, response_deserializer)

        return call


class Stub:
    """The methods of a service as attributes, as a generated stub has them; made when they are asked for."""

    def __init__(self, channel: BlockingChannel, service: ServiceDescriptor) -> None:
        self._channel = channel
        self._service = service

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method: MethodDescriptor | None = self._service.methods_by_name.get(name)
        if method is None:
            raise AttributeError(f"{self._service.full_name} has no method {name}")
        sends = "stream" if method.client_streaming else "unary"
        responses = "stream" if method.server_streaming else "unary"
        make = getattr(self._channel, f"{sends}_{responses}")
        called: Callable[..., Any] = make(
            f"/{self._service.full_name}/{name}",
            GetMessageClass(method.input_type).SerializeToString,
            GetMessageClass(method.output_type).FromString,
        )
        return called


class StreamCall[A]:
    """The responses of a call. `cancel` ends it, also from another thread."""

    def __init__(self, connection: Connection, deserialize: Deserialize[A]) -> None:
        self._connection = connection
        self._deserialize = deserialize

    def __iter__(self) -> Iterator[A]:
        with self._connection as connection:
            while (frame := connection.next_frame()).kind == frames.DATA:
                if not frame.flags & frames.NO_DATA:
                    yield self._deserialize(frame.content)
            CallFailed.payload_of(frame)

    def cancel(self) -> None:
        self._connection.shut()


class Connection:
    """Carries one call at a time."""

    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected
        self._deadline: float | None = None
        self._stream_id = -1
        self._splitter = frames.Splitter()
        self._received: list[frames.Frame] = []

    @classmethod
    def to(cls, path: str | os.PathLike[str], timeout: float | None) -> Connection:
        """Connects to the Unix socket at `path`. Raises CallFailed."""
        opened = socket.socket(socket.AF_UNIX)
        try:
            opened.settimeout(timeout)
            opened.connect(str(path))
        except OSError as error:
            opened.close()
            text = f"failed to connect to {path}: {error.strerror or error}"
            raise CallFailed(StatusCode.UNAVAILABLE, text) from error
        return cls(opened)

    def __enter__(self) -> Connection:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._socket.close()

    def is_open(self) -> bool:
        """Whether neither a response nor the connection's end has arrived."""
        return not select.select([self._socket], [], [], 0)[0]

    def call(self, path: str, payload: bytes, timeout: float | None, metadata: Metadata = ()) -> bytes:
        self.begin(path, payload, timeout, metadata)
        return self.answer()

    def begin(
        self,
        path: str,
        payload: bytes,
        timeout: float | None,
        metadata: Metadata,
        *,
        is_streaming: bool = False,
    ) -> None:
        """Starts a call: sets its deadline, and sends the request frame on a new stream."""
        self._deadline = None if timeout is None else time.monotonic() + timeout
        # A client's streams have odd numbers.
        self._stream_id += 2
        frame = frames.request_frame(
            self._stream_id,
            path,
            payload,
            timeout=self._seconds_left(),
            metadata=metadata,
            is_streaming=is_streaming,
        )
        self._send(frame)

    def upload(self, payloads: Iterable[bytes]) -> None:
        """Streams the payloads, then ends the stream. Stops early if the server has closed the connection."""
        for payload in payloads:
            try:
                self._send(frames.encode(self._stream_id, frames.DATA, payload))
            except CallFailed as failure:
                if failure.code() is StatusCode.UNAVAILABLE:
                    return
                raise
        self._send(frames.encode(self._stream_id, frames.DATA, b"", frames.REMOTE_CLOSED | frames.NO_DATA))

    def upload_beside(self, payloads: Iterable[bytes]) -> None:
        """Like `upload`, while another thread waits for the answer; a failure ends its wait."""
        try:
            self.upload(payloads)
        except CallFailed:
            self.shut()

    def answer(self) -> bytes:
        """Waits for the call's response and returns its payload. Raises CallFailed."""
        return CallFailed.payload_of(self.next_frame())

    def next_frame(self) -> frames.Frame:
        while not self._received:
            try:
                self._socket.settimeout(self._seconds_left())
                data = self._socket.recv(_READ_BYTES)
                self._received.extend(self._splitter.feed(data))
            except TimeoutError:
                raise CallFailed(StatusCode.DEADLINE_EXCEEDED, DEADLINE) from None
            except (OSError, BrokenFrame) as error:
                raise CallFailed(StatusCode.UNAVAILABLE, f"{LOST}: {error}") from error
            if not data:
                raise CallFailed(StatusCode.UNAVAILABLE, LOST)
        return self._received.pop(0)

    def shut(self) -> None:
        """Shuts the socket down, which interrupts a call in another thread."""
        try:
            self._socket.shutdown(socket.SHUT_RDWR)
        except OSError:
            # It is closed already.
            return

    def _send(self, data: bytes) -> None:
        try:
            self._socket.settimeout(self._seconds_left())
            self._socket.sendall(data)
        except TimeoutError:
            raise CallFailed(StatusCode.DEADLINE_EXCEEDED, DEADLINE) from None
        except OSError as error:
            raise CallFailed(StatusCode.UNAVAILABLE, f"{LOST}: {error.strerror}") from error

    def _seconds_left(self) -> float | None:
        """Returns the seconds until the deadline.

        Raises CallFailed if none are left: 0 would mean not to wait.
        """
        if self._deadline is None:
            return None
        remaining_seconds = self._deadline - time.monotonic()
        if remaining_seconds <= 0:
            raise CallFailed(StatusCode.DEADLINE_EXCEEDED, DEADLINE)
        return remaining_seconds
