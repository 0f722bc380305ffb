"""Delays, drops and throttles Ethernet frames: `python slow_link.py DEVICE DELAY LOSS RATE QUEUE`.

It stands in for netem, which small kernels lack. It makes a TAP device, and writes every frame that is
sent to the device back to it, later or never. The kernel hands frames to a TAP device in the size that
they have on a wire, and no longer charges them to their socket, so a sender can fill the queue as it
fills a router's. `faults.slow_links` leads the traffic here.

It prints a line when the device exists, and ends with its standard input. The device goes with it.
"""

import contextlib
import fcntl
import heapq
import itertools
import os
import random
import select
import struct
import sys
from dataclasses import dataclass, field
from time import monotonic

_TUNSETIFF = 0x400454CA
_TAP_WITHOUT_HEADER = 0x0002 | 0x1000
_FRAME_BYTES_MAX = 65536
_SOURCE_ADDRESS = slice(6, 12)


@dataclass
class Wire:
    """Computes when frames arrive. Each sender has its own queue, like a server's uplink."""

    delay_seconds: float
    loss: float
    """The share of frames that are dropped, from 0 to 1."""
    bits_per_second: float
    """0 is no limit."""
    queue_seconds: float
    _busy_until: dict[bytes, float] = field(default_factory=dict)

    def arrival(self, frame: bytes, now: float) -> float | None:
        """When a frame that is sent now arrives; None if it is dropped."""
        if random.random() < self.loss:
            return None
        if not self.bits_per_second:
            return now + self.delay_seconds
        sender = frame[_SOURCE_ADDRESS]
        start = max(now, self._busy_until.get(sender, now))
        if start - now > self.queue_seconds:
            return None
        self._busy_until[sender] = start + len(frame) * 8 / self.bits_per_second
        return self._busy_until[sender] + self.delay_seconds


def relay(device: int, wire: Wire) -> None:
    """Returns when the standard input has ended and the last frame has arrived."""
    in_flight: list[tuple[float, int, bytes]] = []
    numbers = itertools.count()
    inputs = [device, sys.stdin.fileno()]
    while inputs or in_flight:
        timeout = max(0.0, in_flight[0][0] - monotonic()) if in_flight else None
        readable = select.select(inputs, [], [], timeout)[0]
        if device in readable:
            frame = os.read(device, _FRAME_BYTES_MAX)
            arrival = wire.arrival(frame, monotonic())
            if arrival is not None:
                heapq.heappush(in_flight, (arrival, next(numbers), frame))
        elif readable:
            inputs = []
        while in_flight and in_flight[0][0] <= monotonic():
            os.write(device, heapq.heappop(in_flight)[2])


def main(name: str, *settings: str) -> None:
    # On a busy machine, waiting for the processor would add to the delay.
    with contextlib.suppress(PermissionError):
        os.nice(-15)
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TAP_WITHOUT_HEADER))
    os.write(sys.stdout.fileno(), b"up\n")
    delay, loss, rate, queue = map(float, settings)
    relay(device, Wire(delay, loss, rate, queue))


if __name__ == "__main__":
    main(*sys.argv[1:])
