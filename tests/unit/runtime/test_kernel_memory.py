"""How much memory counts as available, by the kernel's files."""

import pytest

from swarmlet.runtime import kernel_memory
from swarmlet.runtime.kernel_memory import PROGRAM_BYTES, container_memory, host_memory

MIB = 1 << 20


def meminfo(available, swap=0):
    sizes = {"MemTotal": 1000, "MemFree": 10, "MemAvailable": available, "SwapFree": swap}
    return {"proc/meminfo": "".join(f"{name}:  {mib << 10} kB\n" for name, mib in sizes.items())}


def limited(group):
    return {
        f"cgroup/{group}/memory.max": 500 * MIB,
        f"cgroup/{group}/memory.current": 490 * MIB,
        f"cgroup/{group}/memory.stat": f"active_file {90 * MIB}\ninactive_file {200 * MIB}",
    }


@pytest.fixture
def write(tmp_path, monkeypatch):
    def write(files):
        for name, content in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(str(content))

    monkeypatch.setattr(kernel_memory, "PROC", tmp_path / "proc")
    monkeypatch.setattr(kernel_memory, "CGROUPS", tmp_path / "cgroup")
    write({"proc/self/cgroup": "0::/system/daemon", "cgroup/system/memory.max": "max"})
    return write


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
def test_what_can_be_reclaimed_is_available(write, files, total, available):
    write(files)

    assert host_memory() == (total * MIB, available * MIB - PROGRAM_BYTES)


def test_a_container_is_measured_with_its_subgroups_and_never_by_a_reused_pid(write):
    write({"proc/7/cgroup": "0::/docker-abc.scope/init.scope"})
    write({"cgroup/docker-abc.scope/memory.stat": "anon 10\nfile 500\nshmem 5"})
    write({"cgroup/docker-abc.scope/memory.events": "oom 9\noom_kill 2"})

    assert container_memory(7, "abc") == (15, 2)
    assert container_memory(7, "other") is container_memory(8, "abc") is None
