"""A real engine whose disk is full or read-only, or that accepts connections and does not answer."""

import asyncio
import errno
import socket
import subprocess
import uuid
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from docker import APIClient

from swarmlet.api import pb
from swarmlet.monitoring.problems.disks import disk_problem
from swarmlet.monitoring.rows import node_row
from swarmlet.runtime.base import TaskFailed, TaskRejected
from swarmlet.runtime.docker import write_check
from swarmlet.runtime.docker.api.connection import EngineUnavailable
from swarmlet.runtime.docker.runtime import DockerRuntime
from tests.engine.daemons import make_task, prepared, started, status_of
from tests.engine.engine import make_image
from tests.unit.runtime.builders import RESOURCES, no_progress

pytestmark = [pytest.mark.engine, pytest.mark.root]


@pytest.fixture(scope="module")
def small_disk(private_engine):
    """The engine's directory, on a file system of 32 MiB."""
    data = private_engine.directory / "data"
    private_engine.kill()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=32m", "small", data], check=True)
    try:
        private_engine.start()
        make_image(private_engine.url)
        yield data
    finally:
        private_engine.kill()
        subprocess.run(["umount", "--lazy", data], check=True)
        private_engine.start()


@pytest.fixture
async def runtime(private_engine, small_disk, tmp_path):
    """It is described after each change, as by an agent; `descriptions` has the results."""
    runtime = DockerRuntime(private_engine.url, owner=f"test{uuid.uuid4().hex[:12]}", hostname="host1")
    changed = asyncio.Event()
    runtime.descriptions = asyncio.Queue()

    async def describe():
        while await changed.wait():
            changed.clear()
            runtime.descriptions.put_nowait(await runtime.describe())

    runtime.watch_disk(tmp_path / "images.json", changed.set)
    describing = asyncio.create_task(describe())
    yield runtime
    describing.cancel()
    for task_id in await runtime.leftovers():
        await runtime.remove(task_id)
    await runtime.close()


async def described_disk(runtime, fault: str) -> pb.Disk:
    async with asyncio.timeout(30):
        while (disk := (await runtime.descriptions.get()).disk).fault != fault:
            pass
    return disk


def fill(directory: Path) -> Path:
    with pytest.raises(OSError, match="No space"):
        (directory / "fill").write_bytes(bytes(33 << 20))
    return directory / "fill"


@contextmanager
def read_only(directory: Path):
    # A mount with files that are open for writing cannot be changed, so another one covers it.
    subprocess.run(["mount", "--bind", "-o", "ro", directory, directory], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


def a_writer() -> pb.Task:
    task = make_task("sleep", "1000")
    task.service_name = "db"
    task.name = "db.1"
    task.spec.placement.single_writer = True
    task.spec.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="data", target="/data")
    return task


async def test_a_single_writer_waits_for_a_live_writer_but_not_for_a_stale_engine_entry(runtime, small_disk):
    old = await started(runtime, a_writer())
    new = await prepared(runtime, a_writer())
    starting = asyncio.create_task(new.start())
    async with asyncio.timeout(30):
        while "which writes to its volume" not in new.wait_reason():  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    starting.cancel()

    filler = fill(small_disk)
    await old.terminate()
    assert await old.disk_fault() == "full"
    filler.unlink()

    await described_disk(runtime, "full")
    await described_disk(runtime, "")
    await asyncio.wait_for(new.start(), 30)
    assert await new.is_alive()
    assert not await old.is_alive()
    if await runtime.engine.version() == (1, 41):
        listed = await runtime.engine.call(APIClient.containers)
        assert status_of(old).container_id in [each["Id"] for each in listed], "the list was not stale"


async def test_a_read_only_disk_is_reported_until_it_can_be_written(runtime, small_disk):
    controller = runtime.controller(make_task("true"), RESOURCES, no_progress)

    with read_only(small_disk):
        with pytest.raises((TaskFailed, TaskRejected)):
            await controller.prepare()
        assert await controller.disk_fault() == "read-only"
        disk = await described_disk(runtime, "read-only")

    assert disk.write_error == f"{small_disk}: Read-only file system"
    await described_disk(runtime, "")


async def test_a_disk_that_is_read_only_just_for_the_daemon_is_not_reported_as_faulty(runtime, monkeypatch):
    monkeypatch.setattr(write_check, "try_writing", lambda _: errno.EROFS)
    await runtime.descriptions.get()

    assert await runtime.write_check.fault() == ""
    volumes = (await runtime.engine.call(APIClient.volumes))["Volumes"] or ()
    assert not any("write-check" in volume["Name"] for volume in volumes)


async def test_a_stopped_engine_is_unavailable_although_its_socket_accepts(private_engine, small_disk):
    runtime = DockerRuntime(private_engine.url, owner="test", hostname="host1")
    await runtime.ready()
    lost = asyncio.Event()
    runtime.engine_changed = lost.set
    path = private_engine.directory / "docker.sock"

    private_engine.kill()
    path.unlink()
    # As systemd does for an engine that has not started yet.
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen(100)
        try:
            await lost.wait()
            with pytest.raises(EngineUnavailable, match="has stopped, and does not answer yet"):
                await runtime.describe()
        finally:
            await runtime.close()
            private_engine.start()


async def ended_after_writing(runtime, mib: int) -> str:
    """Returns the container of an ended task that has written to its layer, and has an unnamed volume."""
    task = make_task("sh", "-c", f"busybox head -c {mib << 20} /dev/zero >/tmp/file")
    task.spec.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, target="/data")
    controller = await started(runtime, task)
    with suppress(TaskFailed):
        await controller.wait()
    await controller.release()
    return status_of(controller).container_id


async def test_a_full_disk_removes_the_largest_ended_containers_but_no_volumes(runtime):
    async def containers():
        return {entry["Id"] for entry in await runtime.engine.containers()}

    async def volumes():
        return {volume["Name"] for volume in (await runtime.engine.call(APIClient.volumes))["Volumes"]}

    runtime.cleanup.configure(pb.ImageCleanup(disabled=True))
    tiny, small, large = [await ended_after_writing(runtime, mib) for mib in (0, 2, 33)]
    before = await volumes()
    runtime.cleanup.configure(pb.ImageCleanup(disabled=True, high_percent=86))
    async with asyncio.timeout(30):
        while not (description := await runtime.descriptions.get()).disk.largest_service.name:
            pass
    node = pb.Node(description=description, status={"state": pb.NODE_STATE_READY})
    assert "The containers of service web take" in disk_problem(node_row(node)).reason
    assert await containers() == {tiny, small, large}

    runtime.cleanup.configure(pb.ImageCleanup())
    await runtime.cleanup.clean()
    assert await containers() == {tiny, small}

    assert not (await runtime.prune(pb.PruneOptions(labels=["other"]))).containers
    assert (await runtime.prune(pb.PruneOptions())).containers == [small]
    assert (await containers(), await volumes()) == ({tiny}, before)
