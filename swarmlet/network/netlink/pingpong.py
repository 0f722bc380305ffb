"""Reads which TCP sockets of the calling thread's namespace are in the kernel's pingpong mode. Blocking.

A socket enters that mode when it sends data soon after it has received some. It then delays its ACKs, to send
them with the next response, and leaves the mode when an ACK's timer expires because no response has come.
So the mode tells which end has sent last when both did so within one tick. Netlink does not report it.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from pathlib import Path

SETTLE_SECONDS = 0.08
"""How soon the mode shows an unanswered request: ACKs are delayed by 40 ms, and timers run late."""
_TABLES = Path("/proc/thread-self/net")
_INODE_COLUMN = 9
_ACK_COLUMN = 14
"""Its lowest bit is the mode. Sockets that are half open or closed have no such column."""
_TRIALS = 3
"""A trial also fails if the thread is preempted in it."""
_TRIAL_TIMEOUT_SECONDS = 0.2


def inodes_outside_pingpong_mode() -> set[int]:
    """Returns the inodes of TCP sockets outside pingpong mode; none if the mode is unreliable here."""
    if not any(_is_entered_by_one_response() for _ in range(_TRIALS)):
        return set()
    lines = []
    for name in ("tcp", "tcp6"):
        # A kernel without IPv6 has no second table.
        with suppress(FileNotFoundError):
            lines += (_TABLES / name).read_text().splitlines()[1:]
    rows = (row for row in map(str.split, lines) if len(row) > _ACK_COLUMN)
    return {int(row[_INODE_COLUMN]) for row in rows if not int(row[_ACK_COLUMN]) & 1}


def _is_entered_by_one_response() -> bool:
    """Whether one response puts a TCP socket into pingpong mode here.

    Tests a socket that is connected to itself, so that nothing listens in a task's namespace.
    Some kernels of the 5.x series need three responses, and `net.ipv4.tcp_pingpong_thresh` can ask for more.
    """
    with suppress(OSError), socket.socket() as trial:
        trial.settimeout(_TRIAL_TIMEOUT_SECONDS)
        trial.bind(("127.0.0.1", 0))
        trial.connect(trial.getsockname())
        for _ in range(2):
            trial.send(b"x")
            trial.recv(1)
        return not trial.getsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK)
    return False
