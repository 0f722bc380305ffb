"""Helpers for the kernel's files and sockets that are polled, or kept open, for every task."""

import fcntl
import os

FD_SETSIZE = 1024
"""select() takes only lower descriptors."""
_CHUNK_BYTES = 4096


def renumber_high(descriptor: int) -> int:
    """Moves a descriptor beyond those that libnftables needs for select(), if the process's limit allows."""
    try:
        high = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, FD_SETSIZE)
    except OSError:
        return descriptor
    os.close(descriptor)
    return high


def read_kernel_file(path: str | os.PathLike[str]) -> bytes:
    """Returns the file's content, with half the system calls of `Path.read_bytes`. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        chunks = []
        while chunk := os.read(descriptor, _CHUNK_BYTES):
            chunks.append(chunk)
        return b"".join(chunks)
    finally:
        os.close(descriptor)


def read_once(path: str | os.PathLike[str], size: int) -> bytes:
    """Returns what a single read of `size` bytes gives. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.read(descriptor, size)
    finally:
        os.close(descriptor)
