"""Reads a container's resource usage from its control groups, v1 or v2, as the engine would report it.

That takes a fraction of a millisecond. Docker Engine 20.10 takes a second for each container.
"""

import os
import re
from collections.abc import Mapping
from typing import Any

from swarmlet.runtime import kernel_memory
from swarmlet.runtime.base import Usage
from swarmlet.util.kernel_files import read_kernel_file

_ENGINE_INTERFACE = re.compile(rb"eth\d+")


def read_usage(inspected: Mapping[str, Any]) -> Usage | None:
    """Returns the usage of an inspected container; None if only its engine can tell. Blocking.

    The engine may be on another host, a controller may be missing, or the container may be a virtual machine.
    """
    try:
        settings, process = inspected["HostConfig"], f"{kernel_memory.PROC}/{inspected['State']['Pid']}"
        traffic = (0, 0) if settings["NetworkMode"] == "host" else _traffic(process)
        if traffic is None or settings["Runtime"] not in ("runc", "crun", "io.containerd.runc.v2"):
            return None
        groups = _groups(process, inspected["Id"])
        return (
            _read_usage_v1(groups, *traffic) if "memory" in groups else _read_usage_v2(groups[""], *traffic)
        )
    except OSError, LookupError, ValueError:
        return None


def without_cache(used_bytes: int, inactive_file_bytes: int) -> int:
    """Returns the used memory without the inactive page cache, as Docker's CLI counts it."""
    return used_bytes - inactive_file_bytes if inactive_file_bytes < used_bytes else used_bytes


def _groups(process: str, container_id: str) -> dict[str, str]:
    """Returns the container's directories by controller, with "" for v2. Subgroups are cut off."""
    groups = {}
    for line in read_kernel_file(f"{process}/cgroup").decode().splitlines():
        _, controllers, path = line.split(":", 2)
        before, matched_id, after = path.partition(container_id)
        if matched_id:
            directory = f"{kernel_memory.CGROUPS}/{controllers}{before}{matched_id}{after.partition('/')[0]}"
            groups.update(dict.fromkeys(controllers.split(","), directory))
    return groups


def _read_usage_v2(group: str, received_bytes: int, sent_bytes: int) -> Usage:
    io = read_kernel_file(f"{group}/io.stat")
    cache = _sum_matches(rb"\ninactive_file (\d+)", read_kernel_file(f"{group}/memory.stat"))
    return Usage(
        cpu_seconds=_sum_matches(rb"^usage_usec (\d+)", read_kernel_file(f"{group}/cpu.stat")) / 1e6,
        memory_bytes=without_cache(int(read_kernel_file(f"{group}/memory.current")), cache),
        memory_limit_bytes=_limit(f"{group}/memory.max"),
        pids=int(read_kernel_file(f"{group}/pids.current")),
        received_bytes=received_bytes,
        sent_bytes=sent_bytes,
        read_bytes=_sum_matches(rb" rbytes=(\d+)", io),
        written_bytes=_sum_matches(rb" wbytes=(\d+)", io),
    )


def _read_usage_v1(groups: Mapping[str, str], received_bytes: int, sent_bytes: int) -> Usage:
    memory = groups["memory"]
    io = read_kernel_file(f"{groups['blkio']}/blkio.throttle.io_service_bytes_recursive")
    cache = _sum_matches(rb"\ntotal_inactive_file (\d+)", read_kernel_file(f"{memory}/memory.stat"))
    return Usage(
        cpu_seconds=int(read_kernel_file(f"{groups['cpuacct']}/cpuacct.usage")) / 1e9,
        memory_bytes=without_cache(int(read_kernel_file(f"{memory}/memory.usage_in_bytes")), cache),
        memory_limit_bytes=_limit(f"{memory}/memory.limit_in_bytes"),
        pids=int(read_kernel_file(f"{groups['pids']}/pids.current")),
        received_bytes=received_bytes,
        sent_bytes=sent_bytes,
        read_bytes=_sum_matches(rb" Read (\d+)", io),
        written_bytes=_sum_matches(rb" Write (\d+)", io),
    )


def _limit(path: str) -> int:
    """Returns the memory limit in this file, or the host's memory if that is less."""
    host_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    limit = read_kernel_file(path).strip()
    return host_bytes if limit == b"max" else min(int(limit), host_bytes)


def _traffic(process: str) -> tuple[int, int] | None:
    """Returns the received and sent bytes; None if an interface with traffic may not be the engine's."""
    received = sent = 0
    for line in read_kernel_file(f"{process}/net/dev").splitlines()[2:]:
        name, *counters = line.replace(b":", b" ").split()
        if _ENGINE_INTERFACE.fullmatch(name):
            received, sent = received + int(counters[0]), sent + int(counters[8])
        elif name != b"lo" and (int(counters[0]) or int(counters[8])):
            return None
    return received, sent


def _sum_matches(pattern: bytes, text: bytes) -> int:
    return sum(map(int, re.findall(pattern, text)))
