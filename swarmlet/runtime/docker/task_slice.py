"""Keeps a common memory limit on the containers of all tasks, through the systemd slice that holds them.

A host that runs out of memory thrashes for minutes before the kernel kills anything, and the daemon stalls
with it. With the limit, only the tasks run out. A fixed limit would be too low for one host and too high for
the next, so the limit follows what the rest of the host uses. The kernel enforces it without the daemon.
"""

import asyncio
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import structlog

from swarmlet.rules.nodes.memory import TASK_SLICE
from swarmlet.runtime import kernel_memory
from swarmlet.runtime.docker.support import why_unsupported
from swarmlet.runtime.kernel_memory import HEADROOM_BYTES
from swarmlet.util.enginesettings import EngineSettings

_ENGINE_SLICE: Final = "system.slice"
"""Where an engine puts its containers, unless its `cgroup-parent` names another place."""

_log = structlog.get_logger(__name__)


class TaskSlice:
    """The systemd slice of all tasks. Inactive if `system install` has not made it, or with cgroups v1."""

    def __init__(self) -> None:
        self._adjusting = asyncio.Lock()
        self._last_error = ""

    async def parent_for(self, info: Mapping[str, Any]) -> str:
        """Returns the `CgroupParent` of new containers on the engine with this description; empty for none.

        Tasks must not escape the limits that an administrator has put on the engine's own `cgroup-parent`.
        """
        if info.get("CgroupDriver") != "systemd" or why_unsupported(info):
            return ""
        return TASK_SLICE if await asyncio.to_thread(_can_hold_containers) else ""

    async def adjust(self) -> None:
        """Sets the limit from the host's present memory, if the slice can have one."""
        async with self._adjusting:
            try:
                await asyncio.to_thread(_write_limit)
            except (OSError, KeyError, ValueError) as error:
                if repr(error) != self._last_error:
                    _log.warning("cannot limit the memory of tasks", slice=TASK_SLICE, error=repr(error))
                self._last_error = repr(error)
            else:
                self._last_error = ""


def next_limit(current: int | None, *, used: int, spare: int) -> int:
    """Returns the limit for tasks that hold `used` bytes, on a host that can spare `spare` more.

    `spare` is negative if other programs have taken part of the headroom, as a build or an upgrade of
    packages may. Tasks must not be killed for that, so a falling limit stops one headroom above their usage.
    """
    floor = used + HEADROOM_BYTES
    if current is not None:
        floor = min(floor, current)
    return max(used + spare, floor)


def _slice_cgroup_path() -> Path:
    return kernel_memory.CGROUPS / _ENGINE_SLICE / TASK_SLICE


def _is_limit_writable() -> bool:
    return os.access(_slice_cgroup_path() / "memory.max", os.W_OK)


def _can_hold_containers() -> bool:
    """Whether the slice's limit is writable, and the engine has no custom `cgroup-parent`."""
    return _is_limit_writable() and EngineSettings().cgroup_parent() in ("", _ENGINE_SLICE)


def _write_limit() -> None:
    """Computes the slice's memory limit, and writes it to `memory.max`.

    Not through systemd, which would keep a drop-in and log each change. `systemctl daemon-reload` removes the
    limit, until the next call.
    """
    if not _is_limit_writable():
        return
    group = _slice_cgroup_path()
    before = kernel_memory.unreclaimable_bytes(group)
    host = kernel_memory.host_memory()
    # A task that starts or ends between two readings must not make the limit too low.
    used = max(before, kernel_memory.unreclaimable_bytes(group))
    # With a swappiness of 0, a group at its limit is never swapped, though the full host would be.
    swap = 0 if kernel_memory.swappiness() else host.free_swap_bytes
    current = (group / "memory.max").read_text().strip()
    limit = next_limit(
        None if current == "max" else int(current),
        used=used,
        spare=host.available_bytes + swap - HEADROOM_BYTES,
    )
    (group / "memory.max").write_text(str(limit))
