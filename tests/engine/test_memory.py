"""What the real kernel knows of the memory of tasks: their sizes, and whom it would kill first."""

from __future__ import annotations

from pathlib import Path

import pytest
from docker import APIClient

from swarmlet.api import pb
from tests.engine.daemons import make_task, started, status_of
from tests.engine.engine import root_file_system
from tests.unit.runtime.builders import eventually

pytestmark = [pytest.mark.engine]
MIB = 1 << 20


async def kernel_value(runtime, task: pb.Task, name: str) -> int:
    controller = await started(runtime, task)
    return int(Path(f"/proc/{status_of(controller).pid}/{name}").read_text())


async def test_the_kernel_prefers_to_kill_a_task_with_neither_a_reservation_nor_data(runtime):
    plain, reserved, with_data = (make_task("sleep", "600") for _ in range(3))
    reserved.spec.resources.reservations.memory_bytes = (await runtime.describe()).resources.memory_bytes // 4
    with_data.spec.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, target="/data")

    scores = [await kernel_value(runtime, task, "oom_score") for task in (plain, reserved, with_data)]

    assert scores[0] > scores[1] > scores[2]


async def test_a_volume_of_the_image_counts_as_data_and_the_users_own_score_wins(runtime):
    image = "memory.invalid/database"
    await runtime.engine.call(
        APIClient.import_image_from_data, root_file_system(), repository=image, changes=["VOLUME /data"]
    )
    try:
        assert (await runtime.memory_settings(make_task(), image))["OomScoreAdj"] == 0
        assert (await runtime.memory_settings(make_task(oom_score_adj=7), image))["OomScoreAdj"] == 7
    finally:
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
