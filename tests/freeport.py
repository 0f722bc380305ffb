"""A port for a server that is started later."""

from __future__ import annotations

import random
import socket

NON_EPHEMERAL_PORTS = range(10_000, 32_000)
"""Below the ephemeral range, where a client could take the port before the server binds it."""


def free_port(kind: socket.SocketKind = socket.SOCK_STREAM) -> int:
    """Returns a random port that is currently unused on this machine."""
    while True:
        port = random.choice(NON_EPHEMERAL_PORTS)
        with socket.socket(socket.AF_INET, kind) as probe:
            try:
                probe.bind(("", port))
            except OSError:
                continue
        return port
