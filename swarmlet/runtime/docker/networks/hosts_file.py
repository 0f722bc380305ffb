"""Keeps a task's hostname from resolving to its address on the ingress network.

The engine adds a line to a container's /etc/hosts for each of its networks, in any order. Docker's swarm
leaves out the ingress network: services reach each other on their own networks only, and many programs tell
others the address that they find under their hostname.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from swarmlet.util.task_set import cancel

POLL_SECONDS = 0.05
"""The engine executes the program some tenths of a second after it has written the file."""


@asynccontextmanager
async def hidden(address: str, path: Path) -> AsyncIterator[None]:
    """While the engine starts the container, comments out the address as soon as it is in the file."""
    polling = asyncio.create_task(_hide(address, path))
    try:
        yield
    finally:
        await cancel(polling)
        await asyncio.to_thread(_comment_out, address, path)


async def _hide(address: str, path: Path) -> None:
    """Polls the hosts file until it has the address, and comments that line out."""
    while True:
        if await asyncio.to_thread(_comment_out, address, path):
            return
        await asyncio.sleep(POLL_SECONDS)


def _comment_out(address: str, path: Path) -> bool:
    """Comments out the address in the hosts file. Returns whether the file had it."""
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    except OSError:
        # Not written yet, or kept elsewhere by an engine other than Docker's.
        return False
    with os.fdopen(descriptor, "r+b", buffering=0) as hosts:
        before = hosts.read().find(f"\n{address}\t".encode())
        if before < 0:
            return False
        # Only one byte, as the engine may add lines, and the container may read them, at the same time.
        os.pwrite(descriptor, b"#", before + 1)
    return True
