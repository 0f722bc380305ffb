"""A node's side of pushed images, on a real engine."""

import asyncio
import io
import uuid

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.pushed_images import HASH_LENGTH, PREFIX
from swarmlet.cli.images.archive import SavedImage, write_archive
from swarmlet.runtime.base import TaskRejected
from tests.engine.daemons import client, daemon, make_task
from tests.engine.engine import IMAGE
from tests.engine.task_output import output_of
from tests.unit.runtime.builders import RESOURCES

__all__ = ["client", "daemon"]

pytestmark = [pytest.mark.engine, pytest.mark.root]


@pytest.fixture
def name(client):
    name = f"{PREFIX}test:{uuid.uuid4().hex[:HASH_LENGTH]}"
    yield name
    if client.images(name):
        client.remove_image(name, force=True)


@pytest.fixture
def variant(client):
    saved = SavedImage(IMAGE, io.BytesIO(b"".join(client.get_image(IMAGE))))
    return saved.variant(*saved.platforms)


async def call(runtime, name, parts=(), **operation):
    async def inputs():
        for data, _ in parts:
            yield pb.ExecInput(stdin=data)
        yield pb.ExecInput(stdin_closed=True)

    return [answer async for answer in runtime.image_call(pb.ImageCall(name=name, **operation), inputs())]


async def waiting_task(runtime, name):
    is_waiting = asyncio.Event()
    controller = runtime.controller(
        make_task("echo", "ran", image=name), RESOURCES, lambda _: is_waiting.set()
    )
    preparing = asyncio.create_task(controller.prepare())
    await is_waiting.wait()
    return controller, preparing


async def test_a_task_waits_for_its_image_until_the_leader_sends_it(daemon, name, variant):
    runtime = daemon()
    runtime.follow_images(lambda: None)
    controller, preparing = await waiting_task(runtime, name)
    layers = pb.ImageLayers(diff_ids=[layer.diff_id for layer in variant.layers])

    present = (await call(runtime, name, inspect=layers))[0].facts.layers_present
    await call(runtime, name, write_archive(name, variant, present), receive=True)

    await preparing
    await controller.start()
    await controller.wait()
    assert await output_of(controller) == "ran"
    assert name in (await runtime.describe()).pushed_images


async def test_an_archive_that_ends_early_is_refused_and_the_task_learns_why(daemon, name, variant):
    runtime = daemon()
    _, preparing = await waiting_task(runtime, name)

    with pytest.raises(FailedPrecondition, match="the engine cannot load the image") as refusal:
        await call(runtime, name, list(write_archive(name, variant, 0))[:3], receive=True)
    await call(runtime, name, reject=str(refusal.value))

    with pytest.raises(TaskRejected, match=f"No such image: {name} .the engine cannot load"):
        await preparing
