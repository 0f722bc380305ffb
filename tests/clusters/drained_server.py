"""A web server that finishes its open requests after SIGTERM. Needs nothing but Python.

New connections it refuses from that moment on, as servers do. Datagrams are sent back as they are.

python3 drained_server.py PORT [ADDRESS]

This file is mounted into the task's container.
"""

import asyncio
import os
import signal
import socket
import sys
from typing import Any

LAST_REQUESTS_SECONDS = 0.3
"""After the signal: how long kept connections may ask once more and are told that it is the last time."""
BACKLOG = 1024


class Answering(asyncio.Protocol):
    is_stopping = False

    def __init__(self, connections: "set[Answering]", none_left: asyncio.Event) -> None:
        self.connections, self.none_left = connections, none_left
        self.received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self.connections.add(self)

    def data_received(self, data: bytes) -> None:
        self.received += data
        while (end := self.received.find(b"\r\n\r\n")) >= 0:
            head, self.received = self.received[:end].lower(), self.received[end + 4 :]
            keeps = b"connection: close" not in head and not self.is_stopping
            self.answer(keeps)

    def answer(self, keeps: bool) -> None:
        body = f"{os.environ.get('VERSION', '')} {socket.gethostname()}\n".encode()
        kept = b"keep-alive" if keeps else b"close"
        head = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\nConnection: %s\r\n\r\n" % (len(body), kept)
        self.transport.write(head + body)
        if not keeps:
            self.transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self.connections.discard(self)
        if self.is_stopping and not self.connections:
            self.none_left.set()


class Echo(asyncio.DatagramProtocol):
    transport: asyncio.DatagramTransport

    def connection_made(self, transport: Any) -> None:
        # Before Python 3.12 it is a DatagramTransport by its methods alone.
        self.transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self.transport.sendto(data, addr)


async def main(port: int, address: str = "0.0.0.0") -> None:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    connections: set[Answering] = set()
    none_left = asyncio.Event()
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    server = await loop.create_server(
        lambda: Answering(connections, none_left), address, port, backlog=BACKLOG
    )
    await loop.create_datagram_endpoint(Echo, (address, port))
    await stop.wait()
    Answering.is_stopping = True
    server.close()
    await asyncio.sleep(LAST_REQUESTS_SECONDS)
    for connection in list(connections):
        connection.transport.close()
    if connections:
        await none_left.wait()


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), *sys.argv[2:]))
