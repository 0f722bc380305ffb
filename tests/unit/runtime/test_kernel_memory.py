"""How much memory counts as available, by the kernel's files."""

import pytest

from swarmlet.runtime.kernel_memory import HEADROOM_BYTES, container_memory, host_memory
from tests.unit.runtime.kernel_files import MIB, meminfo


def limited(group):
    return {
        f"cgroup/{group}/memory.max": 500 * MIB,
        f"cgroup/{group}/memory.current": 490 * MIB,
        f"cgroup/{group}/memory.stat": f"active_file {90 * MIB}\ninactive_file {200 * MIB}",
    }


@pytest.mark.parametrize(
    ("files", "total", "available"),
    [
        (meminfo(800), 1000, 800),
        (meminfo(20, swap=900), 1000, 920),
        (meminfo(20) | {"proc/spl/kstat/zfs/arcstats": f"c_min 4 {MIB}\nsize 4 {501 * MIB}"}, 1000, 520),
        (meminfo(800) | limited("system"), 500, 300),
        (meminfo(800) | limited("system/daemon"), 1000, 800),
    ],
    ids=["page cache", "swap", "ZFS", "a limit around the host", "a limit of the daemon alone"],
)
def test_reclaimable_memory_counts_as_available(kernel, files, total, available):
    kernel.write(files)

    host = host_memory()

    assert (host.total_bytes, host.spare_bytes) == (total * MIB, available * MIB - HEADROOM_BYTES)


def test_a_container_is_measured_with_its_subgroups_and_never_by_a_reused_pid(kernel):
    kernel.write({"proc/7/cgroup": "0::/docker-abc.scope/init.scope"})
    kernel.write({"cgroup/docker-abc.scope/memory.stat": "anon 10\nfile 500\nshmem 5"})
    kernel.write({"cgroup/docker-abc.scope/memory.events": "oom 9\noom_kill 2"})

    assert container_memory(7, "abc") == (15, 2, kernel.root / "cgroup")
    assert container_memory(7, "other") is container_memory(8, "abc") is None
