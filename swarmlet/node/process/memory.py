"""Keeps the daemon small: less unused memory in glibc's allocator.

`benchmarks.worker_memory` measures the result.
"""

import asyncio
import ctypes
from collections.abc import Callable

TRIM_SECONDS = 5.0
MANAGER_TRIM_SECONDS = 60.0
"""A manager's heap is larger, so trimming it holds the event loop for longer."""
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8

_libc = ctypes.CDLL(None)


def tune_allocator() -> None:
    """Limits malloc to one arena, and fixes its thresholds. Call it before threads start."""
    if not hasattr(_libc, "mallopt"):
        return
    # By default each thread has a heap of its own, for threads that allocate at once. Python's hardly do.
    _libc.mallopt(_M_ARENA_MAX, 1)
    # By default these grow with the largest block that was ever freed, such as a batch of nftables.
    # With less, a transfer spends a third of its time on getting its buffers from the kernel.
    _libc.mallopt(_M_MMAP_THRESHOLD, 4 << 20)
    _libc.mallopt(_M_TRIM_THRESHOLD, 16 << 20)


async def trim_periodically(is_manager: Callable[[], bool]) -> None:
    """Returns free pages to the kernel, until cancelled."""
    while hasattr(_libc, "malloc_trim"):
        await asyncio.sleep(MANAGER_TRIM_SECONDS if is_manager() else TRIM_SECONDS)
        _libc.malloc_trim(0)
