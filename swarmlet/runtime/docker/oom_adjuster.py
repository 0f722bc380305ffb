"""Decides which container the kernel kills first when its node runs out of memory.

The kernel kills the process with the highest score: its share of the memory in thousandths, plus its
adjustment. A positive adjustment also ranks a task before the host's own programs, so each task gets only as
much as it takes to rank it before the largest protected process of its node. No adjustment is negative. That
would need a privilege that some engines lack, and would sacrifice the host's programs to a task.

Containers are created without an adjustment, because the daemon may not go below the one that the engine has
set. The kernel uses the last written values, also while the daemon is starved or stopped.
"""

import asyncio
import math
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import structlog

from swarmlet.api import pb
from swarmlet.rules.routes.router import is_router
from swarmlet.runtime import kernel_memory
from swarmlet.store.tables import data_of

ADJUSTMENT_MAX: Final = 900
"""Leaves higher values to users."""
_STEP: Final = 10
"""Keeps small changes of size from being written to every process."""

_log = structlog.get_logger(__name__)


@dataclass
class _Entry:
    pid: int
    container_id: str
    protection_bytes: float
    adjustment: int | None = None
    """As last written; None before this daemon has written one."""


class OomAdjuster:
    def __init__(self) -> None:
        self._entries: dict[str, _Entry] = {}
        self._largest_protected_bytes = 0.0
        self._writing = asyncio.Lock()

    async def add(self, task: pb.Task, container_id: str, inspected: Mapping[str, Any]) -> None:
        """Adjusts a running container from now on, unless its task has an adjustment of its own."""
        pid = inspected.get("State", {}).get("Pid")
        is_known = task.id in self._entries and self._entries[task.id].container_id == container_id
        if not pid or is_known or task.spec.container_spec.oom_score_adj:
            return
        # The engine merges the image's volumes into the container's configuration.
        has_volumes = bool((inspected.get("Config") or {}).get("Volumes"))
        entry = _Entry(pid, container_id, protection_bytes(task, image_has_volumes=has_volumes))
        self._entries[task.id] = entry
        if self._largest_protected_bytes > entry.protection_bytes:
            async with self._writing:
                await asyncio.to_thread(self._write, [entry])

    def keep_only(self, task_ids: Iterable[str]) -> None:
        """Forgets the containers of all other tasks."""
        self._entries = {task_id: self._entries[task_id] for task_id in task_ids if task_id in self._entries}

    async def adjust(self) -> None:
        """Measures the protected processes, and writes the adjustments that have changed."""
        if self._entries:
            async with self._writing:
                await asyncio.to_thread(self._measure_and_write, list(self._entries.values()))

    def _measure_and_write(self, entries: list[_Entry]) -> None:
        """Finds the size of the largest protected process, and writes the resulting adjustments. Blocking."""
        sizes = (
            min(entry.protection_bytes, kernel_memory.largest_process_bytes(entry.pid, entry.container_id))
            for entry in entries
            if entry.protection_bytes
        )
        self._largest_protected_bytes = max(sizes, default=0)
        self._write(entries)

    def _write(self, entries: list[_Entry]) -> None:
        """Computes each container's OOM score adjustment, and writes those that have changed. Blocking."""
        with suppress(OSError):
            host = kernel_memory.host_memory()
            total = host.total_bytes + host.total_swap_bytes
            for entry in entries:
                adjustment = oom_score_adj(entry.protection_bytes, self._largest_protected_bytes, total)
                # A database may set the adjustments of its own processes, as PostgreSQL can.
                if adjustment != entry.adjustment and entry.protection_bytes < total:
                    _set_adjustment(entry, adjustment)


def _set_adjustment(entry: _Entry, adjustment: int) -> None:
    entry.adjustment = adjustment
    try:
        kernel_memory.set_oom_score_adj(entry.pid, entry.container_id, adjustment)
    except OSError as error:
        # Expected for a container that version 0.8 has created with a higher value.
        _log.debug("cannot set an OOM score adjustment", container=entry.container_id, error=str(error))


def protection_bytes(task: pb.Task, *, image_has_volumes: bool) -> float:
    """Returns up to which size the task's processes are protected: any size if the task has data."""
    if is_router(task) or ((image_has_volumes or _mounts_data(task)) and not task.one_off):
        return math.inf
    return task.spec.resources.reservations.memory_bytes


def oom_score_adj(protection: float, largest_protected_bytes: float, total_bytes: int) -> int:
    """Returns the adjustment of a task with this protection, on a node with this much memory and swap.

    Subtracting the protection makes the kernel compare what tasks use beyond their reservations.
    """
    share = max(0, largest_protected_bytes - protection) / total_bytes
    return min(ADJUSTMENT_MAX, _STEP * round(1000 * share / _STEP))


def _mounts_data(task: pb.Task) -> bool:
    """Whether the task may write to a volume, a project's folder or a data directory of the host."""
    mounts = task.spec.container_spec.mounts
    writes_volume = any(mount.type == pb.MOUNT_TYPE_VOLUME and not mount.read_only for mount in mounts)
    return writes_volume or bool(data_of(task))
