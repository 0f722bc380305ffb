"""Both ends of the connections that are measured, each a process of its own.

python -m benchmarks.datapath_peer serve NAMESPACE PORT
python -m benchmarks.datapath_peer ask SECONDS WAYS
python -m benchmarks.datapath_peer resolve SECONDS WAYS

WAYS is JSON: for each way's name, the network namespace to ask from ("" for this one), and
whom. `send_request` prints, as JSON, for each way how long a request of 200 bytes on a kept connection
takes at the median, in seconds, and the bytes per second of one stream. `resolve` does so for
questions to name servers: how long one alone takes, and how many are answered per second with
32 on their way. All take turns of a few milliseconds. Blocking: what is measured is the way,
not the ends.
"""

import json
import os
import random
import socket
import statistics
import struct
import sys
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import NamedTuple

from swarmlet.network.netlink.namespaces import enter

REQUEST_BYTES = 200
CHUNK_BYTES = 1 << 18
BURST_BYTES = 1 << 25
"""The server acknowledges a stream each time it has received this many bytes."""
RESPONSE_TIMEOUT_SECONDS = 10.0
IN_A_TURN = 25
"""Requests."""
WINDOW = 32
SERVING = "serving"
PING, BULK = b"p", b"b"
QUESTION = "server"
OWN_NAMESPACE = Path("/proc/thread-self/ns/net")


class Way(NamedTuple):
    namespace: str
    address: str
    port: int


type Figures = dict[str, dict[str, float]]


def serve(port: int) -> None:
    listener = socket.create_server(("0.0.0.0", port), backlog=64)
    print(SERVING, flush=True)
    while True:
        connection, _ = listener.accept()
        threading.Thread(target=_serve_one, args=(connection,), daemon=True).start()


def _serve_one(connection: socket.socket) -> None:
    with connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if connection.recv(1) == PING:
            while got := connection.recv(REQUEST_BYTES):
                connection.sendall(got)
            return
        buffer = memoryview(bytearray(CHUNK_BYTES))
        left = BURST_BYTES
        while got_bytes := connection.recv_into(buffer[:left]):
            left -= got_bytes
            if not left:
                connection.sendall(BULK)
                left = BURST_BYTES


def send_request(ways: Mapping[str, Way], seconds: float) -> Figures:
    requests = _in_turns(ways, seconds, lambda way: _connected(way, PING), _requests)
    bursts = _in_turns(ways, seconds, lambda way: _connected(way, BULK), _burst)
    return {
        name: {
            "latency": statistics.median(requests[name]),
            "stream": BURST_BYTES / statistics.median(bursts[name]),
        }
        for name in ways
    }


def resolve(ways: Mapping[str, Way], seconds: float) -> Figures:
    alone = _in_turns(ways, seconds, _questioner, lambda asking: _questions(asking, 1))
    many = _in_turns(ways, seconds, _questioner, lambda asking: _questions(asking, WINDOW))
    return {
        name: {"latency": statistics.median(alone[name]), "rate": 1 / statistics.median(many[name])}
        for name in ways
    }


def _in_turns(
    ways: Mapping[str, Way],
    seconds: float,
    opened: Callable[[Way], socket.socket],
    turn: Callable[[socket.socket], float],
) -> dict[str, list[float]]:
    """Measures the paths in turns, for `seconds` each on average, and returns their samples."""
    sockets = {name: in_namespace(way.namespace, partial(opened, way)) for name, way in ways.items()}
    found: dict[str, list[float]] = {name: [] for name in ways}
    order = list(ways)
    end = time.perf_counter() + seconds * len(ways)
    while time.perf_counter() < end:
        random.shuffle(order)
        for name in order:
            found[name].append(turn(sockets[name]))
    for each in sockets.values():
        each.close()
    return found


def in_namespace[T](namespace: str, work: Callable[[], T]) -> T:
    """Runs `work` in the network namespace, "" for this one. A socket stays where it was made."""
    if not namespace:
        return work()
    home = os.open(OWN_NAMESPACE, os.O_RDONLY)
    try:
        enter(Path(namespace))
        return work()
    finally:
        enter(Path(f"/proc/self/fd/{home}"))
        os.close(home)


def _connected(way: Way, kind: bytes) -> socket.socket:
    connection = socket.create_connection((way.address, way.port), timeout=RESPONSE_TIMEOUT_SECONDS)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.sendall(kind)
    return connection


def _requests(connection: socket.socket) -> float:
    """Measures the seconds per request, over a few consecutive ones."""
    request = bytes(REQUEST_BYTES)
    began = time.perf_counter()
    for _ in range(IN_A_TURN):
        connection.sendall(request)
        left = REQUEST_BYTES
        while left:
            left -= len(connection.recv(left))
    return (time.perf_counter() - began) / IN_A_TURN


def _burst(connection: socket.socket) -> float:
    """Measures the seconds until the server acknowledges a part of the stream."""
    chunk = bytes(CHUNK_BYTES)
    began = time.perf_counter()
    for _ in range(BURST_BYTES // CHUNK_BYTES):
        connection.sendall(chunk)
    connection.recv(1)
    return time.perf_counter() - began


def _questioner(way: Way) -> socket.socket:
    asking = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    asking.settimeout(RESPONSE_TIMEOUT_SECONDS)
    asking.connect((way.address, way.port))
    return asking


def _questions(asking: socket.socket, window: int) -> float:
    """Measures the seconds per DNS response, with the given number of queries in flight."""
    name = b"".join(bytes([len(label)]) + label.encode() for label in QUESTION.split(".")) + b"\0"
    count = IN_A_TURN * window
    began = time.perf_counter()
    for number in range(count + window):
        if number >= window:
            _, flags, _, responses = struct.unpack("!HHHH", asking.recv(512)[:8])
            if flags & 0x0F or not responses:
                raise SystemExit(f"{asking.getpeername()} does not know {QUESTION}")
        if number < count:
            # RFC 1035: a question for an address, recursion wanted.
            asking.send(struct.pack("!HHHHHH", number, 0x0100, 1, 0, 0, 0) + name + b"\0\1\0\1")
    return (time.perf_counter() - began) / count


def main() -> None:
    what, *words = sys.argv[1:]
    if what == "serve":
        namespace, port = words
        enter(Path(namespace))
        serve(int(port))
        return
    seconds, ways = float(words[0]), {name: Way(*way) for name, way in json.loads(words[1]).items()}
    print(json.dumps((send_request if what == "ask" else resolve)(ways, seconds)))


if __name__ == "__main__":
    main()
