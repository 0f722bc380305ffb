"""The present resource usage of a task's processes, and the size of its files.

Blocking; reads Linux's /proc.
"""

import os
from collections.abc import Sequence
from pathlib import Path

from swarmlet.runtime.base import Usage

_BLOCK_BYTES = 512


def machine_memory_bytes() -> int:
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def usage_of(pids: Sequence[int], memory_limit_bytes: int) -> Usage:
    """The sum over these processes; a limit of 0 means the machine's memory. Without network traffic."""
    import psutil

    cpu_seconds = 0.0
    memory_bytes = threads = read_bytes = written_bytes = 0
    for pid in pids:
        try:
            process = psutil.Process(pid)
            with process.oneshot():
                times = process.cpu_times()
                # With those of children that have ended.
                cpu_seconds += times.user + times.system + times.children_user + times.children_system
                memory_bytes += process.memory_info().rss
                threads += process.num_threads()
            io = process.io_counters()
            read_bytes += io.read_bytes
            written_bytes += io.write_bytes
        except psutil.Error:
            continue  # it has just ended, or is another user's
    return Usage(
        cpu_seconds=cpu_seconds,
        memory_bytes=memory_bytes,
        memory_limit_bytes=memory_limit_bytes or machine_memory_bytes(),
        pids=threads,
        read_bytes=read_bytes,
        written_bytes=written_bytes,
    )


def size_of(directory: Path) -> int:
    """The bytes on disk of the directory's whole content."""
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            try:
                total += Path(parent, name).lstat().st_blocks * _BLOCK_BYTES
            except OSError:
                continue  # it is gone, or in a directory that its task has closed
    return total
