"""Prunes and the cleanup of a node's disk, when the engine refuses some requests."""

import os
from types import SimpleNamespace

import pytest
from docker import APIClient

from swarmlet.api import pb
from tests.fake_engine import engine as fake
from tests.fake_engine.engine import IMAGE_ID, Refusal
from tests.fake_engine.node import node, on_a_node

__all__ = ["node"]

PUSHED = "swarmlet.invalid/shop:" + "b" * 24
UNMEASURABLE = Refusal(404, "rw layer snapshot not found")


class Storage:
    """Adds images, sizes and prunes to the node's fake engine."""

    def __init__(self, node):
        self.engine, node.transport.serve = node.engine, self.serve
        self.images, self.container_bytes, self.build_prunes = {}, 0, []
        self.refusal = lambda request: None

    async def serve(self, request):
        if refusal := self.refusal(request):
            raise refusal
        match request.method, *request.path.strip("/").split("/", 1):
            case "GET", "images", "json":
                return [{"Id": image_id, "RepoTags": tags} for image_id, tags in self.images.items()]
            case "GET", "containers", "json":
                states = request.query["filters"].pop("status", None if request.query["all"] else ["running"])
                listed = await self.engine.serve(request)
                sized = (entry | {"SizeRw": self.container_bytes} for entry in listed)
                return [entry for entry in sized if not states or entry["State"] in states]
            case "POST", "containers", "create" if not request.query.get("name"):
                return self.engine._create(f"unnamed{len(self.engine.programs)}", request.body)
            case "POST", "images", "prune":
                used = {container["Config"].get("Image") for container in self.engine.containers.values()}
                self.images = {key: tags for key, tags in self.images.items() if used & {key, *tags}}
                return {}
            case "GET", "images", path if path.removesuffix("/json") in self.images:
                return {"Id": path.removesuffix("/json")}
            case "DELETE", "images", image_id:
                del self.images[image_id]
                return []
            case "POST", "build", "prune":
                self.build_prunes.append(request.query)
                return {}
        return await self.engine.serve(request)


@on_a_node
async def test_a_prune_continues_after_containers_that_cannot_be_measured_or_removed(node):
    storage = Storage(node)
    await node.run()
    removable, busy = (node.engine._create(name, {"HostConfig": {}})["Id"] for name in ("a", "b"))

    def refusal(request):
        if (request.method, request.path) == ("DELETE", f"/containers/{busy}"):
            return Refusal(500, "device or resource busy")
        return request.query.get("size") and UNMEASURABLE

    storage.refusal = refusal

    pruned = await node.runtime.prune(pb.PruneOptions())

    assert pruned.containers == [removable] and storage.build_prunes


@on_a_node
async def test_an_unmeasurable_container_fails_no_new_task_and_hides_no_nearly_full_disk(node, monkeypatch):
    storage, disk = Storage(node), SimpleNamespace(f_blocks=1000, f_bavail=500, f_frsize=1 << 20)
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    monkeypatch.setitem(fake.INFO, "DockerRootDir", str(node.directory))
    ended, requested = await node.run(), set()
    node.runtime.watch_disk(node.directory / "images.json", node.agent.describe_again)
    node.desire(ended, pb.TASK_STATE_SHUTDOWN)
    await node.sleep(15)

    def refusal(request):
        requested.add(request.path)
        if request.path == "/images/new:1/json" and "/images/create" not in requested:
            return Refusal(404, "No such image: new:1")
        return request.query.get("size") and UNMEASURABLE

    storage.refusal, disk.f_bavail = refusal, 80

    assert await node.until(lambda: node.manager.descriptions[-1].disk.nearly_full)
    await node.run("web", image="new:1")


@on_a_node
async def test_a_prune_spares_the_rollback_image_of_a_service_whose_container_it_removes(node):
    storage, task = Storage(node), await node.run()
    storage.images, storage.container_bytes = {"rollback": [], "unused": []}, 2 << 20
    node.runtime.cleanup._records.used_by(task.service_id, IMAGE_ID, "rollback")
    node.desire(task, pb.TASK_STATE_SHUTDOWN)
    await node.sleep(5)

    pruned = await node.runtime.prune(pb.PruneOptions())

    assert pruned.containers and list(storage.images) == ["rollback"]


def no_space_for_containers(request):
    return request.path == "/containers/create" and Refusal(500, "no space left on device")


@on_a_node
async def test_a_prune_frees_a_full_disk_and_spares_pushed_images_and_those_of_a_rollback(node):
    storage, task = Storage(node), await node.run()
    storage.images = {"pushed": [PUSHED], "rollback": [], "unused": []}
    node.runtime.cleanup._records.used_by(task.service_id, IMAGE_ID, "rollback")
    storage.refusal = no_space_for_containers

    pruned = await node.runtime.prune(pb.PruneOptions(all_images=True))

    assert list(storage.images) == ["pushed", "rollback"]
    assert pruned.images == ["deleted: unused"] and storage.build_prunes


@on_a_node
async def test_dockers_prune_works_on_a_full_disk_if_all_pushed_images_run(node):
    storage = Storage(node)
    storage.images = {IMAGE_ID: [PUSHED], "unused": []}
    await node.run(image=PUSHED)
    storage.refusal = no_space_for_containers

    async with node.runtime.cleanup.protected(with_tagged=True):
        await node.runtime.engine.call(APIClient.prune_images)

    assert list(storage.images) == [IMAGE_ID]


@pytest.mark.parametrize("all_images", [False, True])
@on_a_node
async def test_a_prune_of_all_images_also_removes_all_of_the_build_cache(node, all_images):
    storage = Storage(node)

    await node.runtime.prune(pb.PruneOptions(all_images=all_images))

    assert [query["all"] for query in storage.build_prunes] == [all_images]
