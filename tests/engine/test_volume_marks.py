"""The node itself keeps tasks off a superseded copy, whatever the swarm's state says."""

import asyncio
import io
import tarfile
import uuid

import pytest

from swarmlet.api import pb
from swarmlet.runtime.base import TaskRejected
from tests.engine.daemons import client, daemon, make_task, started
from tests.engine.task_output import output_of

__all__ = ["client", "daemon"]

pytestmark = [pytest.mark.engine, pytest.mark.root]

MARK = pb.VolumeMark(id="m", successor="host2")


async def run(runtime, volume, script):
    task = make_task("sh", "-c", script)
    task.spec.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source=volume, target="/v")
    controller = await started(runtime, task)
    await controller.wait()
    return await output_of(controller)


async def call(runtime, name, **operation):
    answers = [answer async for answer in runtime.volume_call(pb.VolumeCall(name=name, **operation), None)]
    assert answers[-1].is_done


@pytest.mark.parametrize("placement", [{}, {"pin_volumes": False}])
async def test_a_written_anonymous_volume_is_kept_regardless_of_task_placement(daemon, client, placement):
    task = make_task("sh", "-c", "echo row >/v/rows")
    task.spec.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, target="/v")
    task.spec.placement.MergeFrom(pb.Placement(**placement))
    before = client.volumes()["Volumes"] or []
    controller = await started(daemon(), task)
    await controller.wait()

    await controller.remove()

    assert len(client.volumes()["Volumes"] or []) == len(before) + 1


async def test_replaced_data_is_kept_in_a_volume_that_no_task_gets_until_it_is_unmarked(daemon):
    runtime = daemon()
    data, filled, kept = (f"{name}-{uuid.uuid4().hex[:8]}" for name in ("data", "filled", "kept"))
    await run(runtime, data, "echo old >/v/rows")
    await run(runtime, filled, "echo new >/v/rows")

    for _ in range(2):
        await call(runtime, data, install=pb.VolumeInstall(filled=filled, kept_as=kept, mark=MARK))
    await call(runtime, filled, remove=True)
    await call(runtime, kept, unmark="another mark")

    assert await run(runtime, data, "cat /v/rows") == "new"
    assert [mark.name for mark in (await runtime.describe()).volumes.superseded] == [kept]
    # A daemon removes the containers of tasks that it does not know, so two must not run at once.
    await runtime.close()
    runtime = daemon()
    with pytest.raises(TaskRejected, match="was superseded by the copy on host2"):
        await run(runtime, kept, "cat /v/rows")
    await call(runtime, kept, unmark=MARK.id)
    assert await run(runtime, kept, "cat /v/rows") == "old"


async def test_data_is_installed_while_the_container_that_wrote_it_is_being_removed(daemon, client):
    runtime = daemon()
    data, filled = (f"{name}-{uuid.uuid4().hex[:8]}" for name in ("data", "filled"))
    # The engine takes a while to remove so many files.
    await run(runtime, filled, "echo new >/v/rows; busybox seq 20000 | busybox xargs busybox touch")
    (container,) = client.containers(all=True, filters={"volume": filled})
    removal = asyncio.create_task(asyncio.to_thread(client.remove_container, container["Id"]))
    while await asyncio.to_thread(client.containers, filters={"volume": filled, "status": "exited"}):
        pass

    await call(runtime, data, install=pb.VolumeInstall(filled=filled, kept_as="unused", mark=MARK))
    await call(runtime, filled, remove=True)

    await removal
    assert await run(runtime, data, "cat /v/rows") == "new"


async def test_a_prune_of_volumes_spares_an_import_that_is_under_way(daemon):
    runtime, name, archive = daemon(), f"data-{uuid.uuid4().hex[:8]}", io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(tarfile.TarInfo("rows"))

    async def inputs():
        yield pb.ExecInput(stdin=archive.getvalue()[:512])
        await runtime.prune(pb.PruneOptions(volumes=True))
        yield pb.ExecInput(stdin=archive.getvalue()[512:])
        yield pb.ExecInput(stdin_closed=True)

    answers = [answer async for answer in runtime.volume_call(pb.VolumeCall(name=name, receive={}), inputs())]

    assert answers[-1].is_done
    assert await run(runtime, name, "busybox ls /v") == "rows"
