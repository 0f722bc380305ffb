"""Clients that call a published port at a constant rate, and record when requests fail."""

import asyncio
import itertools
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress

from dnslib import DNSRecord

type Address = tuple[str, int]
type Request = Callable[[Address, int], Awaitable[bytes]]
"""Sends the request with this number on a new connection, and returns the response: `ok...` if it is good."""

TIMEOUT_SECONDS = 15.0


class Client:
    """Open loop: each request is sent when it is due, whether or not earlier ones were answered."""

    def __init__(self, request: Request, address: Address, per_second: float) -> None:
        self._request, self._address, self._interval_seconds = request, address, 1 / per_second
        self._numbers = itertools.count(1)
        self._sent: list[tuple[float, asyncio.Task[str]]] = []
        self._pacer: asyncio.Task[None] | None = None
        self._last_failure = self._last_success = 0.0
        self._answered = asyncio.Event()

    def start(self) -> None:
        """Does nothing if the client runs."""
        self._pacer = self._pacer or asyncio.create_task(self._pace())

    def stop(self) -> None:
        if self._pacer is not None:
            self._pacer.cancel()
            self._pacer = None

    async def until_served(self, seconds: float, timeout: float) -> bool:
        """Waits until requests have succeeded for `seconds` in a row. Returns False after the timeout."""
        began = time.monotonic()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while self._last_success < max(began, self._last_failure) + seconds:
                    self._answered.clear()
                    await self._answered.wait()
                return True
        return False

    async def since(self, began: float) -> list[tuple[float, str]]:
        """Returns when each request so far was sent, and its error, which is empty after a success."""
        return [(sent, await outcome) for sent, outcome in self._sent.copy() if sent >= began]

    async def _pace(self) -> None:
        while True:
            now = time.monotonic()
            self._sent.append((now, asyncio.create_task(self._send(now))))
            await asyncio.sleep(self._interval_seconds)

    async def _send(self, sent: float) -> str:
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                response = await self._request(self._address, next(self._numbers))
            error = "" if response.startswith(b"ok") else f"response {response[:80]!r}"
        except OSError as failure:
            error = type(failure).__name__
        if error:
            self._last_failure = max(self._last_failure, sent)
        else:
            self._last_success = max(self._last_success, sent)
        self._answered.set()
        return error


async def http(address: Address, number: int, path: str = "/") -> bytes:
    response = await _exchange(address, f"GET {path} HTTP/1.0\r\nHost: programs.invalid\r\n\r\n")
    return response.partition(b"\r\n\r\n")[2]


async def http_sometimes_slow(address: Address, number: int) -> bytes:
    """Every 40th request takes the server 6 s."""
    return await http(address, number, "/" if number % 40 else "/slow")


async def redis(address: Address, number: int) -> bytes:
    return (await _exchange(address, "ECHO ok\r\nQUIT\r\n")).removeprefix(b"$2\r\n")


async def job(address: Address, number: int) -> bytes:
    """Queues a job in Redis, and waits for a worker's result."""
    commands = f"RPUSH jobs result{number}\r\nBLPOP result{number} {TIMEOUT_SECONDS}\r\nQUIT\r\n"
    return (await _exchange(address, commands)).rpartition(b"$2\r\n")[2]


async def dns(address: Address, number: int) -> bytes:
    """Queries a TXT record over UDP, without a retry."""
    loop = asyncio.get_running_loop()
    with socket.socket(type=socket.SOCK_DGRAM) as connection:
        connection.setblocking(False)
        connection.connect(address)
        connection.send(DNSRecord.question("programs.invalid", "TXT").pack())
        answers = DNSRecord.parse(await loop.sock_recv(connection, 512)).rr
    return b"".join(text for answer in answers for text in answer.rdata.data)


async def _exchange(address: Address, request: str) -> bytes:
    reader, writer = await asyncio.open_connection(*address)
    with closing(writer):
        writer.write(request.encode())
        return await reader.read()
