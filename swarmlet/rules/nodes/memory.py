"""When a node's memory is nearly full, and the errors of tasks that the kernel has killed for lack of it."""

import re
from typing import Final

from swarmlet.api import pb

OUT_OF_MEMORY: Final = "killed because it ran out of memory"
PROBABLY_OUT_OF_MEMORY: Final = "killed, probably because it ran out of memory"
NODE_OUT_OF_MEMORY: Final = "killed because its node ran out of memory"
PROBABLY_NODE_OUT_OF_MEMORY: Final = "killed, probably because its node ran out of memory"
NO_ROOM: Final = "not enough free memory"
"""Part of the error of a task that is pending because nodes have measured too little free memory."""
TASK_SLICE: Final = "system-swarmlet_tasks.slice"
"""The systemd slice whose limit applies to all tasks of a node together."""
ENABLE_LIMITS_ADVICE: Final = (
    "Turn on the kernel's memory controller: on Raspberry Pi OS, add cgroup_enable=memory to the line in "
    "/boot/firmware/cmdline.txt, then reboot."
)

_CAUSES: Final = (OUT_OF_MEMORY, PROBABLY_OUT_OF_MEMORY, NODE_OUT_OF_MEMORY, PROBABLY_NODE_OUT_OF_MEMORY)
_OOM_ERROR: Final = re.compile(rf"task: non-zero exit \(\d+\): ({'|'.join(_CAUSES)})")


def is_oom_error(error: str) -> bool:
    """Whether a task's error says that an OOM kill has ended it. Nodes of all releases use these words."""
    return _OOM_ERROR.match(error) is not None


def is_node_oom_error(error: str) -> bool:
    """Whether a task's error says that it was killed for its node's memory, and not at its own limit."""
    match = _OOM_ERROR.match(error)
    return match is not None and match[1] in (NODE_OUT_OF_MEMORY, PROBABLY_NODE_OUT_OF_MEMORY)


def oom_kill_count(task: pb.Task) -> int:
    """Returns how many of the task's processes are known to have been killed for lack of memory."""
    return task.status.container_status.oom_kills.count or int(is_oom_error(task.status.err))


def nearly_full_bytes(total_bytes: int) -> int:
    """Returns the available memory below which a node of this size is nearly full."""
    return min(total_bytes // 10, 1 << 30)
