"""Decides which task the kernel kills first when its node runs out of memory. Pure.

The kernel kills the process with the highest score: its share of the memory in thousandths, plus its
adjustment. A positive adjustment also ranks a task before the host's own programs, so each task gets only as
much as it takes to rank it before the largest protected process of its node. No adjustment is negative. That
would need a privilege that some engines lack, and would sacrifice the host's programs to a task.
"""

from __future__ import annotations

import math
from typing import Final

from swarmlet.api import pb
from swarmlet.rules.routes.router import is_router
from swarmlet.store.tables import data_of

ADJUSTMENT_MAX: Final = 900
"""Leaves higher values to users."""
_STEP: Final = 10
"""Keeps small changes of size from being written to every process."""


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
