"""Reads the files of /proc and /sys that are polled for every task."""

from __future__ import annotations

import os

_CHUNK_BYTES = 4096
"""The kernel allocates and clears as much for each read of a sysctl."""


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
