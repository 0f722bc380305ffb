"""A volume that binds a folder gets the restored data, and its former data is kept whatever fails."""

import asyncio
import shutil
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from docker import APIClient

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.runtime.docker.volumes import bound_volumes
from swarmlet.runtime.docker.volumes.transfers import Transfers
from swarmlet.runtime.docker.volumes.volume_files import data_path, read_mark

OLD = {"rows": "old", "base/dropped": "old"}
NEW = {"rows": "new", "base/added": "new"}


def a_volume(root, name, files):
    (data := root / name / "_data").mkdir(parents=True)
    for path, text in files.items():
        (data / path).parent.mkdir(exist_ok=True)
        (data / path).write_text(text)
    return {"Name": name, "Driver": "local", "Mountpoint": str(data)}


def files_in(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def fail_at(monkeypatch, number):
    """Makes the step with that number raise OSError, once."""
    steps = count()

    def failing(function):
        def step(*args):
            if next(steps) == number:
                raise OSError("disk error")
            return function(*args)

        return step

    monkeypatch.setattr(bound_volumes, "_sync", failing(lambda folder: None))
    for owner, name in ((bound_volumes, "copy_directory"), (bound_volumes, "replace_file"), (Path, "rename")):
        monkeypatch.setattr(owner, name, failing(getattr(owner, name)))


@pytest.mark.parametrize("step", range(10))
def test_installing_restored_data_can_be_repeated_after_a_failure_at_any_step(tmp_path, monkeypatch, step):
    filled = a_volume(tmp_path, "filled", NEW)
    data_path(filled).chmod(0o710)
    volume, kept = a_volume(tmp_path, "data", {}), a_volume(tmp_path, "kept", {})
    folder = data_path(a_volume(tmp_path, "disk", OLD))
    arguments = filled, volume, folder, kept, pb.VolumeMark(id="1")
    fail_at(monkeypatch, step)

    with pytest.raises(OSError, match="disk error"):
        bound_volumes.install(*arguments, confirm=lambda: None)
    assert (read_mark(volume) is None) == (files_in(folder) == OLD)
    bound_volumes.install(*arguments, confirm=lambda: None)
    bound_volumes.install(*arguments, confirm=lambda: None)

    assert (files_in(folder), files_in(data_path(kept))) == (NEW, OLD)
    assert (read_mark(volume), read_mark(kept).id, folder.stat().st_mode & 0o777) == (None, "1", 0o710)


@pytest.mark.parametrize(
    ("name", "reason"), [("engine", "or the engine"), ("outer", "another file system"), ("busy", "in use")]
)
def test_a_folder_with_more_than_the_volume_s_data_is_refused(tmp_path, monkeypatch, name, reason):
    filled = a_volume(tmp_path / "engine", "filled", NEW)
    running = [{"Id": "db", "Mounts": [{"Source": str(tmp_path / "busy/logs"), "RW": True}]}]
    monkeypatch.setattr(bound_volumes, "mount_points", lambda: [tmp_path / "outer/inner", tmp_path / "disk"])

    assert bound_volumes.checked_folder(str(tmp_path / "disk"), filled, running) == tmp_path / "disk"
    with pytest.raises(FailedPrecondition, match=reason):
        bound_volumes.checked_folder(str(tmp_path / name), filled, running)


class Node:
    """An engine whose volume "data" binds a disk, and "inner" a folder. One container has `mounts`."""

    def __init__(self, root, *mounts, inner="unused"):
        self.disk = data_path(a_volume(root, "disk", OLD))
        self.container = {"Id": "db", "Mounts": mounts}
        self.volumes = {name: a_volume(root, name, {}) for name in ("data", "inner", "kept")}
        self.volumes["filled"] = a_volume(root, "filled", NEW)
        for name, device in (("data", self.disk), ("inner", self.disk / inner)):
            self.volumes[name]["Options"] = {"type": "none", "o": "bind", "device": str(device)}

    async def call(self, method, name="", *, filters=None, **_):
        if method is APIClient.containers:
            return [] if filters else [self.container]
        return self.volumes[name]

    find = call

    async def call_long(self, _):
        return {"Volumes": list(self.volumes.values())}

    async def inspect(self, _):
        return {"State": {"Status": "running"}}

    async def restore(self):
        call = pb.VolumeCall(
            name="data", install={"filled": "filled", "kept_as": "kept", "mark": {"id": "1"}}
        )
        with mock.patch.object(bound_volumes, "_sync"), mock.patch("swarmlet.runtime.archives.sync"):
            async for _ in Transfers(self, mock.AsyncMock(), None, "node").answer(call, None):
                pass


@pytest.mark.parametrize(
    ("source", "mount"),
    [
        ("inner/_data", {"Name": "inner", "Driver": "local", "RW": True}),
        ("link", {"RW": True}),
        ("disk/_data/base", {}),
    ],
    ids=["volume", "link", "read-only"],
)
async def test_a_folder_that_another_container_has_mounted_is_not_deleted(tmp_path, source, mount):
    node = Node(tmp_path, {"Source": str(tmp_path / source), **mount}, inner="base")
    (tmp_path / "link").symlink_to(node.disk / "base")

    with pytest.raises(FailedPrecondition, match="in use by container db"):
        await node.restore()

    assert files_in(node.disk) == OLD


async def test_a_reader_of_the_whole_folder_does_not_prevent_its_restore(tmp_path):
    node = Node(tmp_path, {"Source": str(tmp_path / "disk/_data")}, {"Source": "", "RW": True})

    await node.restore()

    assert files_in(node.disk) == NEW


@pytest.mark.parametrize("full", ["kept", "disk"])
async def test_a_copy_that_would_fill_a_disk_is_not_started(tmp_path, monkeypatch, full):
    node = Node(tmp_path)
    monkeypatch.setattr(
        shutil,
        "disk_usage",
        lambda path: SimpleNamespace(free=1 if tmp_path / full in (path, *path.parents) else 1 << 40),
    )

    with pytest.raises(FailedPrecondition, match="has no room"):
        await node.restore()

    assert (files_in(node.disk), read_mark(node.volumes["data"])) == (OLD, None)


def after_each_copy(monkeypatch, act):
    """Calls `act` in the event loop whenever a directory has been copied."""
    loop, copy = asyncio.get_running_loop(), bound_volumes.copy_directory

    async def run():
        act()

    def copy_and_act(*paths):
        copy(*paths)
        asyncio.run_coroutine_threadsafe(run(), loop).result()

    monkeypatch.setattr(bound_volumes, "copy_directory", copy_and_act)


async def test_the_volume_stays_unmarked_while_restored_data_is_being_copied(tmp_path, monkeypatch):
    node, marks = Node(tmp_path), []
    after_each_copy(monkeypatch, lambda: marks.append(read_mark(node.volumes["data"])))

    await node.restore()

    assert (marks, files_in(node.disk)) == ([None, None], NEW)


@pytest.mark.parametrize("error", [asyncio.CancelledError, FailedPrecondition], ids=["cancelled", "used"])
async def test_a_cancellation_or_a_new_mount_during_the_copy_changes_nothing(tmp_path, monkeypatch, error):
    node = Node(tmp_path)
    restore = asyncio.create_task(node.restore())

    def start_user():
        node.container["Mounts"] = [{"Source": str(node.disk), "RW": True}]

    after_each_copy(monkeypatch, start_user if error is FailedPrecondition else restore.cancel)

    with pytest.raises(error):
        await restore

    assert (files_in(node.disk), read_mark(node.volumes["data"])) == (OLD, None)
    assert not files_in(data_path(node.volumes["kept"]))


async def test_a_stopped_service_s_volume_inside_the_folder_is_not_reverted(tmp_path):
    node = Node(tmp_path, inner="base")

    with pytest.raises(FailedPrecondition, match="data of volume inner: move"):
        await node.restore()
    assert files_in(node.disk) == OLD

    (node.disk / "base").rename(tmp_path / "aside")
    await node.restore()
    assert files_in(node.disk) == NEW


async def test_a_missing_bind_folder_is_not_created_on_the_underlying_disk(tmp_path):
    node = Node(tmp_path)
    shutil.rmtree(node.disk)

    with pytest.raises(FailedPrecondition, match="mount its disk, or create"):
        await node.restore()

    node.disk.mkdir()
    await node.restore()
    assert files_in(node.disk) == NEW
