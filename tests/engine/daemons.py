"""The Docker runtime of a daemon on a private engine, and tasks for it."""

import uuid
from collections.abc import AsyncIterator, Callable

import docker
import pytest

from swarmlet.api import pb
from swarmlet.runtime.docker.controller import DockerController
from swarmlet.runtime.docker.runtime import DockerRuntime
from tests.engine.engine import IMAGE
from tests.unit.runtime.builders import RESOURCES, no_progress
from tests.unit.runtime.builders import make_task as make_plain_task

type Daemon = Callable[[], DockerRuntime]


@pytest.fixture
def client(engine_url: str) -> docker.APIClient:
    return docker.APIClient(base_url=engine_url, version="auto")


@pytest.fixture
async def daemon(engine_url: str) -> AsyncIterator[Daemon]:
    """Makes runtimes of one owner, as a daemon and its successors do; removes every container at the end."""
    owner = f"test{uuid.uuid4().hex[:12]}"
    runtimes: list[DockerRuntime] = []

    def start_daemon() -> DockerRuntime:
        runtimes.append(DockerRuntime(engine_url, owner=owner, hostname="host1"))
        return runtimes[-1]

    yield start_daemon
    last = start_daemon()
    await last.ready()
    for task_id in await last.leftovers():
        await last.remove(task_id)
    for runtime in runtimes:
        await runtime.close()


def make_task(*command: str, image: str = IMAGE, **container: object) -> pb.Task:
    task = make_plain_task(f"t{uuid.uuid4().hex[:12]}", *command, slot=1, **container)
    task.spec.container_spec.image = image
    return task


async def prepared(runtime: DockerRuntime, task: pb.Task) -> DockerController:
    controller = runtime.controller(task, RESOURCES, no_progress)
    await controller.prepare()
    return controller


async def started(runtime: DockerRuntime, task: pb.Task) -> DockerController:
    controller = await prepared(runtime, task)
    await controller.start()
    return controller


def status_of(controller: DockerController) -> pb.ContainerStatus:
    status = controller.container_status()
    assert status is not None
    return status
