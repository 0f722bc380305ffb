"""Reads from the kernel how much memory the host has left and a container holds, and sets OOM scores.

Supports both versions of control groups. All calls block, so make them in a thread.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from swarmlet.util.kernel_files import read_kernel_file

PROC = Path("/proc")
CGROUPS = Path("/sys/fs/cgroup")
HEADROOM_BYTES: Final = 64 << 20
"""The kernel counts the code of the daemon and the engine as reclaimable, but they cannot run without it."""
_PROCESS_SIZES: Final = re.compile(rb"^(?:RssAnon|RssShmem|VmSwap):\s+(\d+) kB$", re.MULTILINE)


class MemorySample(NamedTuple):
    total_bytes: int
    available_bytes: int
    tasks: Mapping[str, int]
    """The bytes that cannot be reclaimed, by task id."""


class HostMemory(NamedTuple):
    total_bytes: int
    available_bytes: int
    """Free memory and caches."""
    free_swap_bytes: int
    total_swap_bytes: int

    @property
    def spare_bytes(self) -> int:
        """How much more tasks can take, in memory and swap, and still leave the headroom."""
        return max(0, self.available_bytes + self.free_swap_bytes - HEADROOM_BYTES)


class GroupMemory(NamedTuple):
    used_bytes: int
    oom_kills: int
    parent: Path
    """The directory of the enclosing group, which outlasts the container's."""


class NestedOoms(NamedTuple):
    """The out-of-memory counters of the control groups below one control group."""

    kills: int
    limits_reached: int
    """How often one of them has run out of memory at its own limit."""


def host_memory() -> HostMemory:
    """Measures the host, or the control group that confines it. Raises OSError."""
    info = _Counters(PROC / "meminfo")
    total = info["MemTotal"] << 10
    available = (info["MemAvailable"] << 10) + _zfs_cache_bytes()
    for limit, used in _enclosing_limits(total):
        if limit < total:
            total, available = limit, min(available, limit - used)
    return HostMemory(total, available, info.get("SwapFree", 0) << 10, info.get("SwapTotal", 0) << 10)


def swappiness() -> int:
    return int((PROC / "sys/vm/swappiness").read_text())


def unreclaimable_bytes(group: Path) -> int:
    """Returns the memory of a control group without its caches. Raises OSError, KeyError."""
    is_v2 = (group / "memory.current").exists()
    name, prefix = ("memory.current", "") if is_v2 else ("memory.usage_in_bytes", "total_")
    charged = int((group / name).read_text())
    stat = _Counters(group / "memory.stat")
    cache = stat[f"{prefix}active_file"] + stat[f"{prefix}inactive_file"]
    return charged - cache - stat.get("slab_reclaimable", 0)


def container_memory(pid: int, container_id: str) -> GroupMemory | None:
    """Measures the container that has this process; None if it has ended, or has no group of its own."""
    with suppress(OSError, KeyError):
        group, parent = _group_and_parent(CGROUPS, pid, container_id)
        stat = _Counters(f"{group}/memory.stat")
        if stat.get("anon", -1) >= 0:
            used, events = stat["anon"] + stat["shmem"], "memory.events"
        else:
            used, events = stat["total_rss"] + stat["total_shmem"], "memory.oom_control"
        return GroupMemory(used, _Counters(f"{group}/{events}")["oom_kill"], parent)
    return None


def nested_ooms(group: Path) -> NestedOoms | None:
    """Returns the counters of the groups below this one; None with control groups v1, which have none."""
    with suppress(OSError, KeyError):
        nested, local_counters = _Counters(group / "memory.events"), _Counters(group / "memory.events.local")
        return NestedOoms(
            nested["oom_kill"] - local_counters["oom_kill"], nested["oom"] - local_counters["oom"]
        )
    return None


def largest_process_bytes(pid: int, container_id: str) -> int:
    """Returns the size of the container's largest process, without caches; 0 if the container has ended."""
    largest_kib = 0
    for process in _processes_of(pid, container_id):
        with suppress(OSError):
            sizes = _PROCESS_SIZES.findall((process / "status").read_bytes())
            largest_kib = max(largest_kib, sum(map(int, sizes)))
    return largest_kib << 10


def set_oom_score_adj(pid: int, container_id: str, adjustment: int) -> None:
    """Sets the adjustment of all processes of the container. Raises OSError if the kernel refuses it."""
    for process in _processes_of(pid, container_id):
        with suppress(FileNotFoundError, ProcessLookupError):
            (process / "oom_score_adj").write_text(str(adjustment))


def _processes_of(pid: int, container_id: str) -> list[Path]:
    """Returns the directories in /proc of the container's processes; none if it has ended."""
    with suppress(OSError):
        lists = _container_group(pid, container_id).rglob("cgroup.procs")
        return [PROC / member for path in lists for member in path.read_text().split()]
    return []


@lru_cache(1024)
def _group_and_parent(_root: Path, pid: int, container_id: str) -> tuple[str, Path]:
    """Returns the container's cgroup directory and its parent. Cached: finding costs more than reading."""
    group = _container_group(pid, container_id)
    return str(group), group.parent


def _container_group(pid: int, container_id: str) -> Path:
    """Returns the control group of the container that has this process. Raises OSError."""
    # The process may be in a subgroup, as systemd is in a container.
    for group in _groups_of(str(pid)):
        if container_id in group.name:
            return group
    raise FileNotFoundError(f"container {container_id} has no control group")


def _enclosing_limits(below: int) -> Iterator[tuple[int, int]]:
    """Yields the limit and the unreclaimable bytes of each group around the daemon's own, as in LXC."""
    for group in reversed(_groups_of("self")[1:]):
        # A group without a limit has no such file, or the word "max" in it.
        with suppress(OSError, KeyError, ValueError):
            name = "memory.max" if (group / "memory.max").exists() else "memory.limit_in_bytes"
            if (limit := int(read_kernel_file(group / name))) < below:
                yield limit, unreclaimable_bytes(group)


def _groups_of(pid: str) -> list[Path]:
    """Returns the directory of a process's memory control group, followed by those of its ancestors."""
    lines = (line.split(":", 2) for line in (PROC / pid / "cgroup").read_text().splitlines())
    paths = {controllers: Path(path.lstrip("/")) for _, controllers, path in lines}
    hierarchy = "memory" if "memory" in paths else ""
    path = paths.get(hierarchy, Path())
    return [CGROUPS / hierarchy / group for group in (path, *path.parents)]


def _zfs_cache_bytes() -> int:
    """Returns the cache that ZFS gives back on demand, which `MemAvailable` leaves out."""
    with suppress(OSError, KeyError):
        stats = _Counters(PROC / "spl/kstat/zfs/arcstats")
        return max(0, stats["size"] - stats["c_min"])
    return 0


class _Counters:
    """A file whose lines begin with a name and end with a number. Only the wanted lines are parsed."""

    def __init__(self, path: Path | str) -> None:
        self._text = "\n" + read_kernel_file(path).decode().replace(":", " ")

    def __getitem__(self, name: str) -> int:
        if (value := self.get(name, -1)) < 0:
            raise KeyError(name)
        return value

    def get(self, name: str, default: int) -> int:
        line = self._text.partition(f"\n{name} ")[2].partition("\n")[0]
        return int(line.removesuffix(" kB").split()[-1]) if line else default
