"""The memory usage and OOM scores of tasks, on the real kernel."""

from pathlib import Path

import pytest
from docker import APIClient

from swarmlet.api import pb
from swarmlet.runtime import kernel_memory
from tests.engine.daemons import make_task, started, status_of
from tests.engine.engine import root_file_system
from tests.unit.runtime.builders import eventually

pytestmark = [pytest.mark.engine]
MIB = 1 << 20


async def adjustments(runtime, *tasks: pb.Task) -> list[int]:
    pids = [status_of(await started(runtime, task)).pid for task in tasks]
    await runtime.measure_memory()
    return [int(Path(f"/proc/{pid}/oom_score_adj").read_text()) for pid in pids]


@pytest.fixture
def large_processes(monkeypatch):
    """Makes each protected process count as half of the host, which no test can afford to take."""
    host = kernel_memory.host_memory()
    total = host.total_bytes + host.total_swap_bytes
    measure = kernel_memory.largest_process_bytes
    monkeypatch.setattr(kernel_memory, "largest_process_bytes", lambda *where: measure(*where) and total // 2)
    return total


async def test_tasks_without_protected_neighbours_get_the_oom_rank_of_host_programs(runtime):
    assert await adjustments(runtime, make_task("sleep", "600")) == [0]


async def test_the_kernel_prefers_to_kill_a_task_with_neither_a_reservation_nor_data(
    runtime, large_processes
):
    plain, reserved, with_data = (make_task("sleep", "600") for _ in range(3))
    reserved.spec.resources.reservations.memory_bytes = large_processes // 5
    with_data.spec.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, target="/data")

    assert await adjustments(runtime, plain, reserved, with_data) == [500, 300, 0]


async def test_an_image_volume_counts_as_data_and_a_user_set_oom_score_wins(runtime, large_processes):
    image = "memory.invalid/database"
    await runtime.engine.call(
        APIClient.import_image_from_data, root_file_system(), repository=image, changes=["VOLUME /data"]
    )
    plain, database = make_task("sleep", "600"), make_task("/bin/sleep", "600", image=image)
    try:
        own = make_task("sleep", "600", oom_score_adj=7)
        assert await adjustments(runtime, plain, database, own) == [500, 0, 7]
    finally:
        await runtime.remove(database.id)
        await runtime.engine.call(APIClient.remove_image, image)


async def test_shared_memory_counts_for_a_task_and_its_page_cache_does_not(runtime):
    write = "busybox dd if=/dev/zero bs=1M"
    task = make_task("sh", "-c", f"{write} count=30 of=/tmp/a; {write} count=10 of=/dev/shm/b; sleep 600")
    task.spec.resources.limits.memory_bytes = 64 * MIB
    await started(runtime, task)

    async def has_written() -> bool:
        return (await runtime.measure_memory()).tasks[task.id] > 9 * MIB

    await eventually(has_written)

    assert (await runtime.measure_memory()).tasks[task.id] < 20 * MIB
