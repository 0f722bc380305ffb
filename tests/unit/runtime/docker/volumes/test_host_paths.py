"""A node reports which of the paths that the leader asks about have files."""

import asyncio
import threading

from swarmlet.api import pb
from swarmlet.runtime.docker.volumes import host_paths
from swarmlet.runtime.docker.volumes.host_paths import HostPaths
from tests.unit.compose.up.temporary_projects import write


async def described(paths):
    inventory = pb.VolumeInventory()
    await paths.describe(inventory)
    return list(inventory.filled_paths), list(inventory.empty_paths)


async def test_only_a_file_makes_a_path_count(tmp_path):
    write(tmp_path, {"deep/a/b": "", "file": "", "empty/": "", "folders/lost+found/": ""})
    paths = HostPaths()
    filled, empty = (
        [str(tmp_path / name) for name in names]
        for names in (["deep", "file"], ["empty", "file/below", "folders", "missing"])
    )
    paths.watched = [*filled, *empty]

    assert await described(paths) == (filled, empty)


async def test_a_path_that_is_watched_no_more_is_reported_while_it_has_files(tmp_path):
    write(tmp_path, {"a": ""})
    paths = HostPaths()
    paths.watched = [str(tmp_path), str(tmp_path / "missing")]
    await described(paths)

    paths.watched = []
    before = await described(paths)
    (tmp_path / "a").unlink()

    assert (before, await described(paths)) == (([str(tmp_path)], []), ([], []))


async def test_a_mount_that_hangs_counts_as_filled_and_blocks_one_thread(monkeypatch):
    answer, calls = threading.Event(), []
    monkeypatch.setattr(host_paths, "_TIMEOUT_SECONDS", 0.05)
    monkeypatch.setattr(host_paths, "_has_files", lambda path: calls.append(path) or not answer.wait())
    paths = HostPaths()

    try:
        assert [await paths.filled(["/mnt"]) for _ in range(2)] == [["/mnt"]] * 2
    finally:
        answer.set()
    await asyncio.wait(asyncio.all_tasks() - {asyncio.current_task()})

    assert calls == ["/mnt"]
