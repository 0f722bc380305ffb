"""The files and owners that a project's folder has after tasks have started and ended."""

import asyncio
import os
import tarfile
from unittest import mock

import pytest

from swarmlet.api import pb
from swarmlet.rules.data.project_files import DATA_VOLUMES_LABEL, FOLDER_LABEL
from swarmlet.runtime import folder_files
from swarmlet.runtime.docker.info import Confinement
from swarmlet.runtime.docker.volumes import project_folders
from swarmlet.runtime.docker.volumes.inventory import Inventory
from swarmlet.runtime.docker.volumes.project_folders import ProjectFolders
from swarmlet.runtime.task_files import TaskFiles
from swarmlet.util.task_set import cancel
from tests.unit.compose.up.temporary_projects import write
from tests.unit.runtime.builders import eventually

pytestmark = [
    pytest.mark.root,
    pytest.mark.integration,
    pytest.mark.skipif(os.geteuid(), reason="needs root"),
]


@pytest.fixture(autouse=True)
def without_syncs(monkeypatch):
    run = folder_files._run
    monkeypatch.setattr(folder_files, "_run", lambda *words: words[0] == "sync" or run(*words))


class Node:
    """A node with one volume, which tasks mount at /site. The image has a root-owned folder there."""

    def __init__(self, root):
        self.data = root / "volumes/shop_dir-site/_data"
        self.data.mkdir(parents=True)
        self.data.chmod(0o755)
        self.files = TaskFiles("node")
        self.files.on_disk = root / "state/files"
        self.start_daemon()

    def start_daemon(self):
        header = tarfile.TarInfo("site")
        header.type, header.mode = tarfile.DIRTYPE, 0o755
        answers = {"volumes": {}, "create_container_from_config": {"Id": "1"}, "_directory_header": header}
        engine = mock.AsyncMock()
        engine.call_long.side_effect = lambda method, *_: answers[method.__name__]
        confinement = mock.AsyncMock(return_value=Confinement())
        self.folders = ProjectFolders(engine, Inventory(engine), self.files, confinement)

    def task(self, service, second, version=""):
        """A task that was created at that second; with a `version` it has the project's files."""
        task = pb.Task(id=f"{service}{second}", service_name=service, created_at={"seconds": second})
        spec = task.spec.container_spec
        mount = spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source="shop_dir-site", target="/site")
        if version:
            mount.volume_options.labels[FOLDER_LABEL] = ""
            spec.configs.add(config_id=version, file={"name": "/site", "archive_part": 1})
            write(self.files.path_of(task, "/site"), {"index": version})
        else:
            task.service_labels[DATA_VOLUMES_LABEL] = mount.source
        return task

    def container(self, *, is_running=False):
        mount = {"Name": "shop_dir-site", "Driver": "local", "Source": str(self.data), "Destination": "/site"}
        return {"Image": "i", "Config": {}, "State": {"Running": is_running}, "Mounts": [mount]}

    async def start(self, task, **state):
        await self.folders.start(task, self.container(**state))
        return task

    async def end(self, task):
        await self.folders.release(task, self.container())


@pytest.mark.parametrize("between", ["nothing", "daemon-restart", "compose-run"])
async def test_a_restarted_task_does_not_bring_back_older_files(tmp_path, between):
    """`compose up`, edit, `compose up web`; later the worker crashes, and gets a successor."""
    node = Node(tmp_path)
    worker = await node.start(node.task("worker", 10, "old"))
    web = await node.start(node.task("web", 20, "new"))
    if between == "daemon-restart":
        node.start_daemon()
        await node.end(worker)
        await node.start(web, is_running=True)
    else:
        if between == "compose-run":
            run = node.task("worker", 25, "new")
            run.one_off = pb.ONE_OFF_RUN
            await node.end(await node.start(run))
        await node.end(worker)
    assert (node.data / "index").read_text() == "new"

    await node.start(node.task("worker", 30, "old"))

    assert (node.data / "index").read_text() == "new"


@pytest.mark.parametrize("is_read_only_first", [True, False])
async def test_a_folder_belongs_to_its_writer_that_also_mounts_it_read_only(tmp_path, is_read_only_first):
    node = Node(tmp_path)
    node.folders.data.owner_of = mock.AsyncMock(return_value=(33, 33))
    task = node.task("web", 10, "new")
    spec = task.spec.container_spec
    spec.mounts.append(spec.mounts[0])
    spec.mounts[1].target, spec.mounts[1].read_only = "/public", True
    spec.configs.add(config_id="new", file={"name": "/public", "archive_part": 1})
    write(node.files.path_of(task, "/public"), {"index": "new"})
    spec.mounts.sort(key=lambda mount: mount.read_only, reverse=is_read_only_first)

    await node.start(task)

    assert [path.stat().st_uid for path in (node.data, node.data / "index")] == [33, 33]


async def test_a_start_keeps_the_owners_of_subfolders_in_a_data_folder(tmp_path):
    """An init service or `pre_start` runs `install -d -o www-data /site/uploads`; then the server starts."""
    node = Node(tmp_path)
    init = await node.start(node.task("init", 10))
    (node.data / "uploads").mkdir()
    os.chown(node.data / "uploads", 33, 33)
    await node.end(init)

    await node.start(node.task("web", 20))

    assert (node.data / "uploads").stat().st_uid == 33


@pytest.mark.parametrize("source", ["data-1", "data-{{.Task.Slot}}"])
async def test_a_volume_is_no_longer_empty_once_its_running_task_has_written(tmp_path, monkeypatch, source):
    monkeypatch.setattr(project_folders, "pause_after", lambda _: 0.01)
    volume = {"Name": "data-1", "Driver": "local", "Mountpoint": str(tmp_path)}
    engine = mock.AsyncMock(**{"call_long.return_value": {"Volumes": [volume]}})
    inventory = Inventory(engine)
    folders = ProjectFolders(engine, inventory, TaskFiles("node"), mock.AsyncMock())
    task = pb.Task(id="t", slot=1)
    task.spec.container_spec.mounts.add(type=pb.MOUNT_TYPE_VOLUME, source=source, target="/data")
    mount = {**volume, "Source": str(tmp_path), "Destination": "/data"}
    await folders.start(task, {"State": {"Running": False}, "Mounts": [mount]})
    await inventory.refresh()
    assert (await inventory.current()).empty == ["data-1"]

    async def has_data():
        return not (await inventory.current()).empty

    (tmp_path / "rows").touch()
    watching = asyncio.create_task(folders.watch())
    try:
        await eventually(has_data)
    finally:
        await cancel(watching)
