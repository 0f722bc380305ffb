"""The common memory limit of tasks, by the kernel's files. `tests/vms` has a real kernel and systemd."""

import json

import pytest
from structlog.testing import capture_logs

from swarmlet.api import pb
from swarmlet.install.host import packaged
from swarmlet.rules.nodes.memory import TASK_SLICE
from swarmlet.runtime.docker.containers import Containers
from swarmlet.runtime.docker.task_slice import TaskSlice
from swarmlet.runtime.kernel_memory import HEADROOM_BYTES
from swarmlet.util import enginesettings
from tests.mockengine import mock_engine
from tests.unit.runtime.kernel_files import MIB, meminfo

GROUP = f"cgroup/system.slice/{TASK_SLICE}"
HEADROOM = HEADROOM_BYTES // MIB
SYSTEMD = {"CgroupDriver": "systemd"}


def tasks_hold(used, cache=0):
    return {
        f"{GROUP}/memory.current": (used + cache) * MIB,
        f"{GROUP}/memory.stat": f"active_file 0\ninactive_file {cache * MIB}",
    }


@pytest.fixture
def host(kernel, monkeypatch):
    """An installed host with 700 MiB available, whose engine runs with its defaults."""
    monkeypatch.setattr(enginesettings, "DIRECTORY", kernel.root)
    monkeypatch.setattr(enginesettings, "_engine_process", lambda: kernel.root / "proc/7")
    kernel.write({f"{GROUP}/memory.max": "max\n", "proc/sys/vm/swappiness": 60})
    kernel.write(meminfo(700) | tasks_hold(0))
    return kernel


async def limit_with(host, files):
    host.write(files)
    await TaskSlice().adjust()
    return int((host.root / GROUP / "memory.max").read_text()) // MIB


async def test_a_growing_task_and_its_page_cache_do_not_change_the_slice_memory_limit(host):
    limits = [
        await limit_with(host, meminfo(700 - used) | tasks_hold(used, cache))
        for used, cache in ((0, 0), (100, 300), (700 - HEADROOM, 0))
    ]

    assert limits == [700 - HEADROOM] * 3


async def test_the_slice_memory_limit_adapts_to_the_usage_of_host_programs(host):
    limits = [await limit_with(host, meminfo(available)) for available in (700, 500, 800)]

    assert limits == [700 - HEADROOM, 500 - HEADROOM, 800 - HEADROOM]


async def test_a_program_that_fills_the_host_leaves_the_tasks_room_to_grow(host):
    await limit_with(host, meminfo(600) | tasks_hold(100))

    assert await limit_with(host, meminfo(10)) == 100 + HEADROOM


async def test_a_leaking_task_does_not_raise_the_limit_on_a_full_host(host):
    limit = await limit_with(host, meminfo(10) | tasks_hold(100))

    assert await limit_with(host, tasks_hold(150)) == limit


@pytest.mark.parametrize(("swappiness", "added"), [(60, 0), (1, 0), (0, 2000)])
async def test_swap_raises_the_slice_limit_only_if_the_kernel_would_not_swap_at_that_limit(
    host, swappiness, added
):
    files = meminfo(700, swap=2000) | {"proc/sys/vm/swappiness": swappiness}

    assert await limit_with(host, files) == 700 - HEADROOM + added


async def test_a_host_without_the_slice_gets_neither_a_limit_nor_a_warning(host):
    (host.root / GROUP / "memory.max").unlink()

    with capture_logs() as logged:
        await TaskSlice().adjust()
        parent = await TaskSlice().parent_for(SYSTEMD)

    assert (parent, logged) == ("", [])


async def test_a_failure_to_set_the_limit_is_logged_once(host):
    (host.root / GROUP / "memory.stat").unlink()
    task_slice = TaskSlice()

    with capture_logs() as logged:
        for _ in range(2):
            await task_slice.adjust()

    assert [entry["event"] for entry in logged] == ["cannot limit the memory of tasks"]


@pytest.mark.parametrize(
    ("info", "settings", "parent"),
    [
        (SYSTEMD, {}, TASK_SLICE),
        (SYSTEMD, {"cgroup-parent": "system.slice"}, TASK_SLICE),
        (SYSTEMD, {"cgroup-parent": "limited.slice"}, ""),
        (SYSTEMD | {"SecurityOptions": ["name=rootless"]}, {}, ""),
        ({"CgroupDriver": "cgroupfs"}, {}, ""),
    ],
)
async def test_containers_join_the_slice_only_if_it_is_below_the_engines_cgroup(host, info, settings, parent):
    host.write({"daemon.json": json.dumps(settings)})

    assert await TaskSlice().parent_for(info) == parent


async def test_containers_keep_their_default_cgroup_if_the_engines_settings_cannot_be_found(
    host, monkeypatch
):
    monkeypatch.setattr(enginesettings, "_engine_process", lambda: None)

    assert await TaskSlice().parent_for(SYSTEMD) == ""


async def test_a_container_starts_in_the_slice_with_the_oom_rank_of_a_host_program(host, tmp_path_factory):
    with mock_engine(tmp_path_factory.mktemp("e") / "s") as engine:
        engine.info.update(SYSTEMD)
        containers = Containers(engine.url, owner="node")
        try:
            settings = await containers.memory_settings(pb.Task())
            sample = await containers.measure_memory()
        finally:
            await containers.close()

    assert settings == {"CgroupParent": TASK_SLICE, "OomScoreAdj": 0}
    assert sample.available_bytes == (700 - HEADROOM) * MIB


def test_the_systemd_unit_wants_the_task_slice():
    wanted = [line for line in packaged("swarmlet.service").splitlines() if line.startswith("Wants=")]

    assert TASK_SLICE in wanted[0].split()
