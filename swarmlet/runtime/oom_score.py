"""Decides which task the kernel kills first when its node runs out of memory.

The kernel kills the process with the highest score: its share of the memory in thousandths, plus its
adjustment. No adjustment here is negative. That would need a privilege that some engines lack, and would
sacrifice the host's own programs to a task.
"""

from __future__ import annotations

import math
from typing import Final

from swarmlet.api import pb
from swarmlet.rules.routes.router import is_router
from swarmlet.store.tables import data_of

UNPROTECTED: Final = 900
"""Outweighs nearly any size, and leaves higher values to users."""


def oom_score_adj(task: pb.Task, capacity_bytes: int, *, image_has_volumes: bool) -> int:
    """Returns the adjustment for the task's processes. `capacity_bytes` is what all tasks together can use.

    Subtracting the reservation makes the kernel compare what tasks use beyond their reservations.
    """
    if task.spec.container_spec.oom_score_adj:
        return task.spec.container_spec.oom_score_adj
    if is_router(task) or ((image_has_volumes or _mounts_data(task)) and not task.one_off):
        return 0
    reserved_share = task.spec.resources.reservations.memory_bytes / max(capacity_bytes, 1)
    return max(0, UNPROTECTED - math.ceil(1000 * reserved_share))


def _mounts_data(task: pb.Task) -> bool:
    mounts = task.spec.container_spec.mounts
    writes_volume = any(mount.type == pb.MOUNT_TYPE_VOLUME and not mount.read_only for mount in mounts)
    return writes_volume or bool(data_of(task))
