"""A port for a server that is started later."""

import random
import socket

NON_EPHEMERAL_PORTS = range(10_000, 32_000)
"""Below the ephemeral range, where a client could take the port before the server binds it."""
_BLOCKS = 220

_reserved: list[int] = []


def free_port(kind: socket.SocketKind = socket.SOCK_STREAM) -> int:
    """Returns an unused port that no other call returns, in any process, while this process runs."""
    while True:
        if not _reserved:
            _reserved.extend(_reserve_block())
        port = _reserved.pop()
        with socket.socket(socket.AF_INET, kind) as probe:
            try:
                probe.bind(("", port))
            except OSError:
                continue
        return port


def _reserve_block() -> range:
    for block in random.sample(range(_BLOCKS), _BLOCKS):
        with socket.socket(socket.AF_UNIX) as lock:
            try:
                lock.bind(f"\0swarmlet-test-ports-{block}")
            except OSError:
                continue
            # The kernel releases an abstract socket when the process ends.
            lock.detach()
        # Far apart, because some servers also take the following ports.
        return NON_EPHEMERAL_PORTS[block::_BLOCKS]
    raise RuntimeError("other tests have reserved all ports")
