"""Keeps the OOM score adjustments of running containers at what `runtime.oom_score` decides.

Containers are created without an adjustment, because the daemon may not go below the one that the engine has
set. The kernel uses the last written values, also while the daemon is starved or stopped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import structlog

from swarmlet.api import pb
from swarmlet.runtime import kernel_memory
from swarmlet.runtime.oom_score import oom_score_adj, protection_bytes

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
        if not pid or task.id in self._entries or task.spec.container_spec.oom_score_adj:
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
