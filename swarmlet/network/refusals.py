"""Shows which connection attempts of a network namespace are refused.

Nothing in the kernel keeps them: the socket is gone at once, and so is its conntrack entry. A raw socket
gets a copy of each reset, with the address that the client had asked for. The kernel copies every incoming
TCP packet for it before the filter runs, so open it only while connections fail.
"""

import ctypes
import socket
import struct
from contextlib import suppress

_SO_ATTACH_FILTER = 26
_HEADERS_BYTES_MAX = 80
_RST = 0x04
_FILTER = (
    (0xB1, 0, 0, 0),  # ldxb 4 * ([0] & 0xf): the length of the IP header
    (0x50, 0, 0, 13),  # ldb [x + 13]: the TCP flags
    (0x45, 0, 3, _RST),  # jset, or else drop
    (0x40, 0, 0, 4),  # ld [x + 4]: the sequence number, which is 0 in the response to a SYN (RFC 9293)
    (0x15, 0, 1, 0),  # jeq, or else drop
    (0x06, 0, 0, _HEADERS_BYTES_MAX),  # accept
    (0x06, 0, 0, 0),  # drop
)
_READS_MAX = 256


class Refusals:
    """Watches IPv4 in the namespace of the thread that creates it. Raises OSError without CAP_NET_RAW."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP)
        self._socket.setblocking(False)
        program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in _FILTER))
        description = struct.pack("HP", len(_FILTER), ctypes.addressof(program))
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, description)
        except OSError:
            self._socket.close()
            raise
        # These came before the filter.
        self.read()

    def read(self) -> set[tuple[str, int]]:
        """Returns the addresses and ports that have refused a connection since the last call."""
        destinations = set()
        with suppress(BlockingIOError):
            for _ in range(_READS_MAX):
                packet, (host, _) = self._socket.recvfrom(_HEADERS_BYTES_MAX)
                header_bytes = 4 * (packet[0] & 0xF)
                destinations.add((host, int.from_bytes(packet[header_bytes : header_bytes + 2])))
        return destinations

    def close(self) -> None:
        self._socket.close()
