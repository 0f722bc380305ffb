"""A load generator: sends HTTP requests at a constant rate, and counts failures by reason.

Open loop: request n is due at n / rate seconds, whether or not earlier ones were answered, so a
server that stalls shows as latency and not as fewer requests. Used by the demo, the tests and the
measurements; knows nothing of the cluster.
"""

import asyncio
import contextlib
import os
import ssl
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from urllib.parse import urlsplit

from swarmlet.util.task_set import TaskSet, cancel

IN_FLIGHT_MAX = 2000
RESPONSE_BYTES_MAX = 1 << 20
_PORTS = {"http": 80, "https": 443}
_SAMPLES_KEPT = 10
_STEPS = 10
"""The timeout is counted in this many steps."""


@dataclass
class Outcome:
    """The results of the requests so far."""

    ok: int = 0
    failures: Counter[str] = field(default_factory=Counter)
    """How many requests failed for each reason."""
    repeated: int = 0
    """How many were sent a second time, because their kept connection ended without an answer."""
    latencies_seconds: list[float] = field(default_factory=list)
    """For successful requests, counted from the time when each was due."""
    bodies: Counter[str] = field(default_factory=Counter)
    """First line of each answer: tells versions and replicas apart."""
    examples: list[str] = field(default_factory=list)
    """The first failures, with their time since the start and target."""

    @property
    def failed(self) -> int:
        return sum(self.failures.values())

    @property
    def total(self) -> int:
        return self.ok + self.failed

    def latency(self, quantile: float) -> float:
        """The latency in seconds at `quantile` (0 to 1) of the successful requests; 0 without any."""
        ordered = sorted(self.latencies_seconds)
        return ordered[min(len(ordered) - 1, int(quantile * len(ordered)))] if ordered else 0.0

    def reasons(self) -> str:
        """Formats the failures by reason, the most frequent first: "3 x timed out", or "none"."""
        return ", ".join(f"{count} x {reason}" for reason, count in self.failures.most_common()) or "none"


class RequestFailed(Exception):
    """The reason why a request got no complete answer with status 200."""


class LoadGenerator:
    """Requests at `rate` per second to `targets` in turn, from `start` until `stop`.

    Each request uses a connection of its own, or with `keep_alive` one of those kept
    per target; a kept connection that the server closed before it saw the request is
    replaced once, as browsers do. A request that is not answered within
    `timeout` seconds, or a tenth more, has failed. Time in which this process had no CPU does not
    count: it could neither send nor read.
    """

    def __init__(
        self, targets: Sequence[str], *, rate: float, keep_alive: bool = False, timeout: float = 5.0
    ) -> None:
        """Prepares the load. `https://NAME@ADDRESS/` requests NAME at ADDRESS, with any certificate."""
        if not targets or rate <= 0:
            raise ValueError("a load needs targets and a positive rate")
        self.outcome = Outcome()
        self._targets = [_Target(url, keep_alive, self.outcome) for url in targets]
        self._enabled_targets = list(self._targets)
        self._rate = rate
        self._timeout = timeout
        self._in_flight = TaskSet()
        self._pacer: asyncio.Task[None] | None = None
        self._timekeeper: asyncio.Task[None] | None = None
        self._step = 0
        self._limits: dict[asyncio.Timeout, int] = {}
        """The timeouts of requests in flight, with the step in which each request began."""
        self._began = 0.0

    async def __aenter__(self) -> LoadGenerator:
        self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def once(self) -> Outcome:
        """Sends one request to each target concurrently, and returns the outcome."""
        self._start_clock()
        for target in self._targets:
            self._in_flight.spawn(self._request(target, self._began))
        return await self.stop()

    def start(self) -> None:
        self._start_clock()
        self._pacer = asyncio.create_task(self._pace())

    def _start_clock(self) -> None:
        self._began = asyncio.get_running_loop().time()
        self._timekeeper = asyncio.create_task(self._expire_requests())

    def leave(self, url: str) -> None:
        """Stops requests to a target; those in flight do not count as failed.

        For a target that is about to be killed: requests lost there are not the cluster's fault.
        """
        self._set_target_enabled(url, False)

    def enter(self, url: str) -> None:
        """Sends requests again to a target after `leave`."""
        self._set_target_enabled(url, True)

    def _set_target_enabled(self, url: str, is_enabled: bool) -> None:
        for target in self._targets:
            if target.url == url:
                target.is_enabled = is_enabled
        self._enabled_targets = [target for target in self._targets if target.is_enabled]

    async def stop(self) -> Outcome:
        """Stops sending, waits for outstanding answers, and returns the outcome."""
        await cancel(self._pacer)
        while self._in_flight.tasks:
            await asyncio.wait(self._in_flight.tasks)
        await cancel(self._timekeeper)
        for target in self._targets:
            target.close()
        return self.outcome

    async def _pace(self) -> None:
        """Starts requests at the constant rate, round-robin over the enabled targets, until cancelled."""
        loop = asyncio.get_running_loop()
        number = 0
        while True:
            due = self._began + number / self._rate
            # Sleeps even when late, so that answers are read during a burst.
            await asyncio.sleep(max(0.0, due - loop.time()))
            number += 1
            if not self._enabled_targets:
                continue
            target = self._enabled_targets[number % len(self._enabled_targets)]
            if len(self._in_flight.tasks) >= IN_FLIGHT_MAX:
                self._record_failure(target, "too many requests in flight")
                continue
            self._in_flight.spawn(self._request(target, due))

    async def _expire_requests(self) -> None:
        """Times out overdue requests. A stall of this process counts as one step, however long it is."""
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(self._timeout / _STEPS)
            self._step += 1
            for limit, began in self._limits.items():
                if self._step - began <= _STEPS:
                    break
                limit.reschedule(loop.time())

    async def _request(self, target: _Target, due: float) -> None:
        """Sends one request, and records its failure, or its latency since `due`."""
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(None) as limit:
                self._limits[limit] = self._step
                try:
                    body = await target.get()
                finally:
                    del self._limits[limit]
        except TimeoutError:
            self._record_failure(target, "timed out")
        except RequestFailed as failure:
            self._record_failure(target, str(failure))
        else:
            self.outcome.ok += 1
            self.outcome.latencies_seconds.append(loop.time() - due)
            self.outcome.bodies[body.partition(b"\n")[0].decode(errors="replace")] += 1

    def _record_failure(self, target: _Target, reason: str) -> None:
        if not target.is_enabled:
            return
        self.outcome.failures[reason] += 1
        if len(self.outcome.examples) < _SAMPLES_KEPT:
            since = asyncio.get_running_loop().time() - self._began
            self.outcome.examples.append(f"{since:.2f} s {target.name}: {reason}")


async def fetch(url: str, *, timeout: float = 5.0) -> Outcome:
    """Sends one request, and returns its outcome."""
    return await LoadGenerator([url], rate=1.0, timeout=timeout).once()


class _Target:
    """One URL and, with keep-alive, its idle connections."""

    def __init__(self, url: str, keep_alive: bool, outcome: Outcome) -> None:
        parts = urlsplit(url)
        if parts.scheme not in _PORTS or not parts.hostname:
            raise ValueError(f"not an http URL: {url}")
        self.url = url
        self.name = parts.netloc
        self.is_enabled = True
        self._address = (parts.hostname, parts.port or _PORTS[parts.scheme])
        self._tls = _unverified_tls() if parts.scheme == "https" else None
        self._server_name = parts.username if self._tls else None
        self._keep_alive = keep_alive
        self._outcome = outcome
        self._idle: list[_Connection] = []
        connection = "keep-alive" if keep_alive else "close"
        path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        head = (
            f"GET {path} HTTP/1.1",
            f"Host: {parts.username or self.name}",
            f"Connection: {connection}",
            "",
            "",
        )
        self._request = "\r\n".join(head).encode()

    async def get(self) -> bytes:
        """Sends a GET request, and returns the response's body. Raises RequestFailed."""
        while self._idle and self._idle[-1].is_lost:
            self._idle.pop()
        if self._idle:
            # The server may close it while the request is on its way. A GET may be repeated then.
            with contextlib.suppress(_NothingRead):
                return await self._exchange(self._idle.pop())
            self._outcome.repeated += 1
        loop = asyncio.get_running_loop()
        try:
            _, connection = await loop.create_connection(
                _Connection, *self._address, ssl=self._tls, server_hostname=self._server_name
            )
        except OSError as error:
            # The event loop's own text names its internal calls.
            reason = os.strerror(error.errno) if error.errno else str(error)
            raise RequestFailed(f"connect: {reason}") from error
        try:
            return await self._exchange(connection)
        except _NothingRead as failure:
            raise RequestFailed(str(failure)) from failure

    def close(self) -> None:
        while self._idle:
            self._idle.pop().close()

    async def _exchange(self, connection: _Connection) -> bytes:
        """Sends the request on the connection, pools or closes it, and returns the body of a 200."""
        is_pooled = False
        try:
            response = await connection.exchange(self._request)
            is_pooled = self._keep_alive and response.is_reusable
        finally:
            if is_pooled:
                self._idle.append(connection)
            else:
                connection.close()
        if response.status != b"200":
            raise RequestFailed(f"status {response.status.decode(errors='replace')}")
        return response.body


def _unverified_tls() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


class _NothingRead(Exception):
    """The connection ended before the first byte of an answer."""


@dataclass(frozen=True)
class _Response:
    status: bytes
    body: bytes
    is_reusable: bool


class _Connection(asyncio.Protocol):
    """One request at a time. Not with asyncio's streams, which cost the machine under test twice as much."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._received = b""
        self.is_lost = False
        self._response: asyncio.Future[_Response] | None = None

    async def exchange(self, request: bytes) -> _Response:
        """Sends the request, and returns the response.

        Raises _NothingRead or RequestFailed when the connection ends before the answer does.
        """
        assert self._transport is not None
        if self.is_lost:
            raise _NothingRead("closed without an answer")
        self._received = b""
        self._response = asyncio.get_running_loop().create_future()
        self._transport.write(request)
        return await self._response

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) > RESPONSE_BYTES_MAX:
            self._resolve_response(error=RequestFailed(f"an answer of more than {RESPONSE_BYTES_MAX} bytes"))
        elif (response := _parse(self._received, is_all=False)) is not None:
            self._resolve_response(response)

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True
        if not self._received:
            reason = f"read: {getattr(exc, 'strerror', None) or exc}" if exc else "closed without an answer"
            self._resolve_response(error=_NothingRead(reason))
        elif exc is not None:
            self._resolve_response(error=RequestFailed(f"read: {getattr(exc, 'strerror', None) or exc}"))
        elif (response := _parse(self._received, is_all=True)) is not None:
            self._resolve_response(response)
        else:
            where = "body" if b"\r\n\r\n" in self._received else "headers"
            self._resolve_response(error=RequestFailed(f"closed inside the {where}"))

    def _resolve_response(self, response: _Response | None = None, error: Exception | None = None) -> None:
        if self._response is None or self._response.done():
            return
        if error is not None:
            self._response.set_exception(error)
        elif response is not None:
            self._response.set_result(response)


def _parse(received: bytes, *, is_all: bool) -> _Response | None:
    """Parses an HTTP response; None if it is incomplete.

    `is_all` says that the connection has closed, which ends a response without a length.
    """
    head, end, body = received.partition(b"\r\n\r\n")
    if not end:
        return None
    status, *headers = head.split(b"\r\n")
    length, reusable = -1, status.startswith(b"HTTP/1.1")
    for line in headers:
        name, _, value = line.partition(b":")
        match name.lower():
            case b"content-length":
                length = int(value)
            case b"connection":
                reusable = value.strip().lower() == b"keep-alive"
    code = b"".join(status.split(b" ", 2)[1:2])
    if length >= 0:
        return _Response(code, body[:length], reusable) if len(body) >= length else None
    return _Response(code, body, False) if is_all else None
