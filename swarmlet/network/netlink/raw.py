"""Reads from the kernel that are too frequent for pyroute2, which takes ten times as long. Never writes."""

import ctypes
import os
import socket
import struct
from contextlib import suppress

from pyroute2.netlink import NLM_F_DUMP, NLM_F_REQUEST

from swarmlet.network.netlink.rtnetlink import NetlinkRequest

HEADER = struct.Struct("=IHHII")
"""`struct nlmsghdr`."""
_DATAGRAM_BYTES_MAX = 1 << 15

_libc = ctypes.CDLL(None, use_errno=True)


def query(kernel: socket.socket, request: NetlinkRequest) -> bytes:
    """Returns the kernel's undecoded reply with its headers, which may be an error. Raises OSError."""
    size = HEADER.size + len(request.payload)
    kernel.send(HEADER.pack(size, request.kind, NLM_F_REQUEST | request.flags, 0, 0) + request.payload)
    parts = [kernel.recv(_DATAGRAM_BYTES_MAX, socket.MSG_DONTWAIT)]
    with suppress(BlockingIOError):
        while request.flags & NLM_F_DUMP:
            parts.append(kernel.recv(_DATAGRAM_BYTES_MAX, socket.MSG_DONTWAIT))
    return b"".join(parts)


def getsockopt(descriptor: int, option: int, requested: bytes) -> bytes:
    """Reads an IP option that takes input, which Python's getsockopt cannot pass. Raises OSError."""
    buffer = ctypes.create_string_buffer(requested, len(requested))
    length = ctypes.c_uint(len(requested))
    if _libc.getsockopt(descriptor, socket.IPPROTO_IP, option, buffer, ctypes.byref(length)) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return buffer.raw
