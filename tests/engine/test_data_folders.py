"""A project's data folder gets the owner and mode of the image's folder, and none of its files."""

import io
import tarfile
import uuid

import pytest

from swarmlet.api import pb
from swarmlet.rules.data.project_files import DATA_LABEL, DATA_VOLUMES_LABEL, INNER_LABEL
from tests.engine.daemons import client, daemon, make_task, started
from tests.engine.engine import REGISTRY, root_file_system
from tests.engine.task_output import output_of

__all__ = ["client", "daemon"]

pytestmark = [pytest.mark.engine, pytest.mark.root]

IMAGE = f"{REGISTRY}/swarmlet-logs:1"


@pytest.fixture
async def run(daemon, client):
    """Runs a script with data folders, each a name, a target and settings of the mount."""
    data = io.BytesIO(root_file_system())
    with tarfile.open(fileobj=data, mode="a") as tar:
        folder, link = tarfile.TarInfo("logs"), tarfile.TarInfo("logs/access.log")
        folder.type, folder.mode, folder.uid, folder.gid = tarfile.DIRTYPE, 0o775, 33, 34
        link.type, link.linkname = tarfile.SYMTYPE, "/dev/stdout"
        tar.addfile(folder)
        tar.addfile(link)
    client.import_image_from_data(data.getvalue(), *IMAGE.rsplit(":", 1))
    runtime, prefix = daemon(), uuid.uuid4().hex[:8]

    async def run(script, *folders, user=""):
        task = make_task("sh", "-c", script, image=IMAGE, user=user)
        mounts = task.spec.container_spec.mounts
        for name, target, settings in folders:
            mounts.add(type=pb.MOUNT_TYPE_VOLUME, source=f"{prefix}-{name}", target=target, **settings)
        task.service_labels[DATA_VOLUMES_LABEL] = ",".join(mount.source for mount in mounts)
        controller = await started(runtime, task)
        await controller.wait()
        output = await output_of(controller)
        await controller.remove()
        return output.split()

    yield run
    client.remove_image(IMAGE)
    for volume in client.volumes({"name": prefix})["Volumes"] or ():
        client.remove_volume(volume["Name"])


async def test_new_data_folders_are_empty_and_belong_to_the_program(run):
    script = "busybox ls -A /logs /other; busybox stat -c %u:%g:%a /logs /other"
    chosen = {"volume_options": {"labels": {DATA_LABEL: "7:8"}}}

    of_image = await run(script, ("a", "/logs", {}), ("b", "/other", {}), user="web")
    of_service = await run(script, ("a", "/logs", chosen), ("c", "/other", chosen), user="7:8")

    assert of_image == ["/logs:", "/other:", "33:34:775", "100:101:755"]
    assert of_service == ["/logs:", "/other:", "7:8:775", "7:8:755"]


@pytest.mark.slow
async def test_a_subfolder_volume_gets_its_files_and_a_mount_point_in_a_read_only_folder(run):
    await run("busybox mkdir /data/old; echo report >/data/old/file", ("data", "/data", {}))
    inner = {"read_only": True, "volume_options": {"labels": {INNER_LABEL: ""}}}
    folders = ("data", "/d", {"read_only": True}), ("old", "/d/old", inner), ("new", "/d/a/new", inner)

    assert await run("busybox find /d -type f; cat /d/old/file", *folders) == ["/d/old/file", "report"]
