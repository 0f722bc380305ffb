"""Identifies processes by pid and start time, signals them and waits for their end.

Called by the runtimes and the lab. A pid alone is never trusted, because the kernel reuses it.
"""

import asyncio
import os
import time
from concurrent.futures import Executor
from dataclasses import dataclass, field
from pathlib import Path

from swarmlet.util import syscalls

_PROC = Path("/proc")
OWN_NAMESPACE = Path("/proc/self/ns/net")
"""The network namespace of the daemon, which process tasks share."""


@dataclass(frozen=True)
class ProcessRecord:
    pid: int
    start_ticks: int
    """Clock ticks from boot to the start of the process; unlike the pid, never reused."""
    session: int = field(compare=False)
    """At the time of the record: a process may start a session of its own later."""
    parent: int = field(default=0, compare=False)
    state: str = field(default="", compare=False)
    """The kernel's letter: "T" stopped, "Z" zombie, ..."""


def parse_stat(line: str) -> ProcessRecord | None:
    """The record of a line of /proc/PID/stat; None for an empty or torn line."""
    pid, _, _ = line.partition(" ")
    # The name of the program stands in parentheses and may hold anything.
    fields = line.rpartition(")")[2].split()
    if not pid.isdecimal() or len(fields) < 20:
        return None
    return ProcessRecord(int(pid), int(fields[19]), int(fields[3]), parent=int(fields[1]), state=fields[0])


def read_record(pid: int) -> ProcessRecord | None:
    """The process that has this pid now, also when it is a zombie; None when there is none."""
    try:
        return parse_stat((_PROC / str(pid) / "stat").read_text(errors="replace"))
    except OSError:
        return None


def boot_time() -> float:
    """When this host's first process started, in seconds since the epoch; the kernel may be older."""
    first = read_record(1)
    after_boot = first.start_ticks / os.sysconf("SC_CLK_TCK") if first is not None else 0.0
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + after_boot


def out_of_memory_kills() -> int:
    """Returns how many processes the kernel has killed for lack of memory since its start; 0 if unknown."""
    try:
        counters = dict(line.split() for line in (_PROC / "vmstat").read_text().splitlines())
    except OSError:
        return 0
    return int(counters.get("oom_kill", 0))


def boot_id() -> str:
    """Returns the kernel's boot id. Records with another one are of processes that are gone."""
    return (_PROC / "sys/kernel/random/boot_id").read_text().strip()


def send_signal(record: ProcessRecord, signal_number: int) -> bool:
    """Signals the process; returns False if it is gone. Never reaches another process with the same pid."""
    try:
        descriptor = syscalls.pidfd_open(record.pid)
    except ProcessLookupError:
        return False
    try:
        if read_record(record.pid) != record:
            return False
        syscalls.pidfd_send_signal(descriptor, signal_number)
    except ProcessLookupError:
        return False
    finally:
        os.close(descriptor)
    return True


async def has_ended(record: ProcessRecord) -> None:
    """Waits until the process has ended, even if it is no child. A zombie counts as ended."""
    try:
        descriptor = syscalls.pidfd_open(record.pid)
    except ProcessLookupError:
        return
    try:
        # The pid belongs to another process now. None does not prove that: not every record can be read.
        if read_record(record.pid) not in (record, None):
            return
        await readable(descriptor)
    finally:
        os.close(descriptor)


async def readable(descriptor: int) -> None:
    """Waits until the descriptor has data to read, or is at end of file."""
    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    loop.add_reader(descriptor, is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(descriptor)


def living_processes() -> list[ProcessRecord]:
    """Every process of the machine that is not a zombie. Reads /proc: call it in a thread."""
    records = (read_record(int(entry.name)) for entry in os.scandir(_PROC) if entry.name.isdecimal())
    return [record for record in records if record is not None and record.state not in ("Z", "X")]


class ProcessTable:
    """Snapshots of `living_processes`, shared: a hundred tasks that end together cost a scan or two."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._running: asyncio.Task[list[ProcessRecord]] | None = None
        self._next: asyncio.Task[list[ProcessRecord]] | None = None

    async def snapshot(self) -> list[ProcessRecord]:
        """Returns the living processes, from a scan that began after this call."""
        if self._next is None:
            self._next = asyncio.create_task(self._scan_after(self._running))
        return await asyncio.shield(self._next)

    async def _scan_after(self, running: asyncio.Task[list[ProcessRecord]] | None) -> list[ProcessRecord]:
        if running is not None:
            await asyncio.wait([running])
        self._running, self._next = self._next, None
        return await asyncio.get_running_loop().run_in_executor(self._executor, living_processes)
