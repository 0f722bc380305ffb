"""Replication of pushed images to three nodes and to nodes that need them, and cleanup of unused images."""

import asyncio
from datetime import timedelta

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, Unavailable
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.pushed_images import pushed_name
from swarmlet.control.operations import pushed_images
from swarmlet.control.operations.pushed_images import ImageTransfers, holders_of
from swarmlet.manager.images import replicator as image_replicator
from swarmlet.manager.images.replicator import ImageReplicator
from tests.builders import NOW, a_cluster, a_node, a_service, a_task
from tests.unit.control.fakes import a_spec, created, make_fixture
from tests.unit.store_fixture import StoreFixture

AMD64 = "linux/amd64"


def an_engine(name, architecture="x86_64"):
    node = a_node(name, id=name)
    node.description.engine.runtime, node.description.feature_level = "docker", FEATURE_LEVEL
    node.description.platform.CopyFrom(pb.Platform(os="linux", architecture=architecture))
    return node


def a_push(version):
    variants = [pb.ImageVariant(platform=AMD64, digest=f"sha256:{version}", size_bytes=1000)]
    spec = pb.PushedImageSpec(name=pushed_name("shop", variants), variants=variants)
    layers = pb.ImageLayers(diff_ids=["base", str(version)])
    return pb.PushImageRequest(spec=spec, platform=AMD64, layers=layers, layer_bytes=[990, 10])


class Swarm(StoreFixture):
    """Nodes a to d, and one of another platform. A node with any image has the lowest layer."""

    def __init__(self, level=FEATURE_LEVEL):
        nodes = [an_engine("arm", "aarch64"), *map(an_engine, "abcd")]
        self.fixture = make_fixture(a_cluster(feature_level=level), *nodes)
        super().__init__(self.fixture.store)
        self.now = NOW
        self.transfers = ImageTransfers(self.store, self, lambda: self.now)
        self.received, self.broken, self.full = [], set(), set()
        self.changed = set()

    async def call(self, node_id, request, inputs=None, *, seconds):
        call, images = request.image, self.view.nodes.get(node_id).description.pushed_images
        operation = call.WhichOneof("operation")
        if (node_id, operation) in self.broken:
            raise Unavailable("it was disconnected")
        if operation == "inspect":
            free_bytes = 10 if node_id in self.full else 10**6
            facts = pb.ImageFacts(
                exists=call.name in images, layers_present=min(1, len(images)), free_bytes=free_bytes
            )
            yield pb.AgentAnswer(image=pb.ImageAnswer(facts=facts))
        elif operation == "export":
            yield pb.AgentAnswer(image=pb.ImageAnswer(data=f"from {node_id}".encode()))
        elif operation == "receive":
            data = b""
            while not (message := await anext(inputs)).stdin_closed:
                data += message.stdin
            if data.decode().removeprefix("from ") in self.changed and call.expected.digest:
                yield pb.AgentAnswer(image=pb.ImageAnswer(mismatch="its layer is changed"))
                raise FailedPrecondition("its layer is changed")
            self.received.append((node_id, data))
            await self.edit(pb.Node, node_id, lambda node: node.description.pushed_images.append(call.name))
        elif operation == "remove":
            await self.edit(pb.Node, node_id, lambda node: node.description.pushed_images.remove(call.name))
        else:
            await self.edit(pb.Node, node_id, lambda node: node.spec.labels.update(rejected=call.reject))
        yield pb.AgentAnswer(image=pb.ImageAnswer(is_done=True))

    async def push(self, version, *, first=None, breaks=False):
        async def requests():
            yield first or a_push(version)
            for part in (b"up", b"lo", b"ad"):
                yield pb.PushImageRequest(data=part)
            if breaks:
                raise Unavailable("the client is gone")

        self.received.clear()
        return [response async for response in self.transfers.push(requests())]

    async def assign(self, version, node_id):
        service = a_service()
        task = a_task(service, 1)
        task.node_id, task.status.state = node_id, pb.TASK_STATE_PREPARING
        task.spec.container_spec.image = a_push(version).spec.name
        await self.store.update(lambda tx: tx.create(task))

    def holders(self, version):
        return "".join(sorted(node.id for node in holders_of(self.view, a_push(version).spec.name)))

    async def until(self, condition, seconds=30):
        """Runs the controller meanwhile."""
        running = asyncio.create_task(ImageReplicator(self.store, self.transfers, lambda: self.now).run())
        try:
            await super().until(condition, seconds)
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)


@pytest.fixture
async def swarm(monkeypatch):
    monkeypatch.setattr(image_replicator, "RETRY_SECONDS", 0.01)
    for name in ("CLEANUP_SECONDS", "CHECK_SECONDS", "PAUSE_SECONDS"):
        monkeypatch.setattr(image_replicator, name, 0.005)
    return Swarm()


async def test_a_push_reaches_three_nodes_of_its_platform_and_a_second_push_skips_existing_layers(swarm):
    first, second, again = [await swarm.push(version) for version in (1, 2, 2)]

    assert [first[0].layers_present, second[0].layers_present] == [0, 1]
    assert again == [pb.PushImageResponse(stored_on=["a", "b", "c"])]
    assert (swarm.holders(1), swarm.holders(2)) == ("abc", "abc")


async def test_an_image_keeps_its_first_local_name_and_the_latest_ones(swarm):
    for name in "abcadef":
        request = a_push(1)
        request.spec.local_names.append(name)
        await swarm.push(1, first=request)

    assert [image.spec.local_names for image in swarm.view.pushed_images] == [["a", "d", "e", "f"]]


async def test_a_node_that_fails_during_the_upload_is_replaced_by_a_copy_between_nodes(swarm):
    swarm.broken.add(("a", "receive"))

    *_, last = await swarm.push(1)

    assert last.stored_on == ["b", "c", "d"]
    assert sorted(swarm.received) == [("b", b"upload"), ("c", b"upload"), ("d", b"from b")]


async def test_a_push_whose_nodes_lost_their_sessions_can_be_repeated(swarm):
    swarm.broken |= {(name, "receive") for name in "bcd"}
    with pytest.raises(Unavailable, match="it was disconnected"):
        await swarm.push(1)
    swarm.broken.clear()

    *_, last = await swarm.push(1)

    assert len(last.stored_on) == 3
    assert [data for _, data in swarm.received if data == b"upload"] == []


async def test_a_push_fails_if_too_few_nodes_have_free_disk_space(swarm):
    swarm.full |= {"a", "b"}

    with pytest.raises(
        FailedPrecondition, match="must be on 3 nodes, but is on 2: node a: its disk is too full"
    ):
        await swarm.push(1)


async def test_an_interrupted_upload_leaves_no_data_behind(swarm):
    with pytest.raises(Unavailable):
        await swarm.push(1, breaks=True)

    assert (swarm.received, list(swarm.view.pushed_images), swarm.transfers.pushing) == ([], [], {})


async def test_a_push_is_refused_for_a_wrong_name_or_too_many_images(swarm, monkeypatch):
    forged = a_push(1)
    forged.spec.name = a_push(2).spec.name
    monkeypatch.setattr(pushed_images, "IMAGES_MAX", 1)
    await swarm.push(1)

    with pytest.raises(InvalidArgument, match="invalid name"):
        await swarm.push(1, first=forged)
    with pytest.raises(FailedPrecondition, match="has 1 pushed images already"):
        await swarm.push(2)


async def test_the_copy_of_a_lost_node_is_replaced_from_a_node_that_answers(swarm):
    await swarm.push(1)
    swarm.broken.add(("b", "export"))

    await swarm.edit(pb.Node, "a", lambda node: setattr(node.status, "state", pb.NODE_STATE_DOWN))

    await swarm.until(lambda: swarm.holders(1) == "bcd")
    assert swarm.received[-1] == ("d", b"from c")


async def test_a_task_gets_its_image_or_an_error_with_the_reason(swarm):
    await swarm.push(1)

    await swarm.assign(1, "d")
    await swarm.assign(1, "arm")

    await swarm.until(lambda: swarm.holders(1) == "abcd" and swarm.view.nodes.get("arm").spec.labels)
    assert (
        "no linux/arm64 node that is up has it; push it again"
        in swarm.view.nodes.get("arm").spec.labels["rejected"]
    )


async def test_a_starting_task_gets_its_image_again_after_a_prune(swarm):
    await swarm.push(1)
    task = a_task(a_service(), state=pb.TASK_STATE_STARTING, node_id="d")
    task.spec.container_spec.image = a_push(1).spec.name

    await swarm.fixture.store.update(lambda tx: tx.create(task))

    await swarm.until(lambda: swarm.holders(1) == "abcd")


async def test_cleanup_keeps_the_images_of_stored_revisions_and_the_newest_for_a_week(swarm):
    for version in range(13):
        swarm.now += timedelta(minutes=1)
        await swarm.push(version)
    service = await created(swarm.fixture, a_spec(image=a_push(0).spec.name))
    for version in range(1, 12):
        current, spec = swarm.view.services.get(service.id), a_spec(image=a_push(version).spec.name)
        request = pb.UpdateServiceRequest(service_id=service.id, version=current.version.index, spec=spec)
        await swarm.fixture.control.update_service(request)

    swarm.now += timedelta(hours=2)
    await swarm.until(lambda: not swarm.holders(1))
    assert swarm.holders(0) == "abc", "no update has completed, so the first revision is the last good one"
    assert [swarm.holders(version) for version in range(2, 13)] == ["abc"] * 11

    swarm.now += timedelta(days=7)
    await swarm.until(lambda: not swarm.holders(12))
    assert len(swarm.view.pushed_images) == 11


async def test_a_node_with_a_full_disk_deletes_only_images_that_three_other_nodes_have(swarm):
    for version in (1, 2):
        await swarm.push(version)
    await swarm.transfers.copy(a_push(2).spec.name, "d")

    await swarm.edit(
        pb.Node, "a", lambda node: node.description.disk.CopyFrom(pb.Disk(size_bytes=100, free_bytes=5))
    )

    await swarm.until(lambda: swarm.holders(2) == "bcd")
    assert swarm.holders(1) == "abc"


async def test_a_service_cannot_follow_a_pushed_image(swarm):
    with pytest.raises(InvalidArgument, match="is in no registry"):
        await created(swarm.fixture, a_spec(image=a_push(1).spec.name, follow_image_ns=60 * 10**9))


async def test_a_refused_copy_is_fetched_elsewhere_and_reported_until_it_is_removed(swarm):
    await swarm.push(1)
    name = a_push(1).spec.name
    swarm.changed.add("a")

    await swarm.transfers.copy(name, "d")

    assert swarm.received[-1] == ("d", b"from b")
    assert swarm.view.pushed_images.by_name(name).refused_copies == {
        "a": "node d refused the copy on node a: its layer is changed"
    }
    await swarm.edit(pb.Node, "a", lambda node: node.description.pushed_images.remove(name))
    await swarm.until(lambda: not swarm.view.pushed_images.by_name(name).refused_copies)


async def test_a_node_with_a_changed_copy_cannot_keep_a_push_from_uploading(swarm):
    await swarm.push(1)
    for node_id in "bc":
        await swarm.edit(pb.Node, node_id, lambda node: node.description.ClearField("pushed_images"))
    swarm.changed.add("a")
    with pytest.raises(FailedPrecondition, match="refused the copy on node a"):
        await swarm.push(1)

    await swarm.push(1)

    assert ("b", b"upload") in swarm.received


async def test_an_image_is_kept_for_an_hour_after_its_service_is_removed(swarm):
    await swarm.push(1)
    service = await created(swarm.fixture, a_spec(image=a_push(1).spec.name))
    replicator = ImageReplicator(swarm.fixture.store, swarm.transfers, lambda: swarm.now)
    swarm.now += timedelta(days=8)
    await replicator._clean()
    await swarm.fixture.control.remove_service(pb.RemoveServiceRequest(service_id=service.id))

    kept = []
    for minutes in (2, 60):
        swarm.now += timedelta(minutes=minutes)
        await replicator._clean()
        kept.append(len(swarm.view.pushed_images))

    assert kept == [1, 0]


async def test_a_node_that_loses_its_session_once_still_gets_the_image_of_its_task(swarm):
    await swarm.push(1)
    call = swarm.call

    async def repaired_after_one(node_id, request, inputs=None, *, seconds):
        try:
            async for answer in call(node_id, request, inputs, seconds=seconds):
                yield answer
        finally:
            swarm.broken.clear()

    swarm.call = repaired_after_one
    swarm.broken.add(("d", "inspect"))
    await swarm.assign(1, "d")
    await swarm.until(lambda: "d" in swarm.holders(1))

    assert not swarm.view.nodes.get("d").spec.labels, "the waiting tasks were rejected"


async def test_tasks_are_rejected_if_each_copy_of_their_image_is_interrupted(swarm):
    await swarm.push(1)
    swarm.broken.add(("d", "receive"))

    await swarm.assign(1, "d")
    await swarm.until(lambda: swarm.view.nodes.get("d").spec.labels)

    assert "it was disconnected" in swarm.view.nodes.get("d").spec.labels["rejected"]
