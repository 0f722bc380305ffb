"""The engine of these tests: the one that runs at the default socket, or else one of their own."""

import contextlib
import tempfile
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import docker
import pytest

from swarmlet.runtime.docker.runtime import DockerRuntime
from tests.engine.engine import (
    DEFAULT_SOCKET,
    IMAGE,
    EngineMissing,
    PrivateEngine,
    default_engine_answers,
    make_image,
    start_engine,
)


@pytest.fixture(scope="package")
def private_engine() -> Iterator[PrivateEngine]:
    """An engine that may be killed."""
    try:
        with start_engine(Path(tempfile.mkdtemp(prefix="swl-"))) as engine:
            make_image(engine.url)
            yield engine
    except EngineMissing as reason:
        pytest.skip(str(reason))


@pytest.fixture(scope="package")
def engine_url(request: pytest.FixtureRequest) -> Iterator[str]:
    """The URL of a running engine that has the test image."""
    if not default_engine_answers():
        engine: PrivateEngine = request.getfixturevalue("private_engine")
        yield engine.url
        return
    url = f"unix://{DEFAULT_SOCKET}"
    try:
        make_image(url)
    except EngineMissing as reason:
        pytest.skip(str(reason))
    yield url
    with contextlib.closing(docker.APIClient(base_url=url, version="auto")) as client:
        client.remove_image(IMAGE, force=True)


@pytest.fixture
async def runtime(engine_url: str) -> AsyncIterator[DockerRuntime]:
    """A Docker runtime with a unique owner. Its containers are removed afterwards."""
    runtime = DockerRuntime(engine_url, owner=f"test{uuid.uuid4().hex[:12]}", hostname="host1")
    yield runtime
    for task_id in await runtime.leftovers():
        await runtime.remove(task_id)
    await runtime.close()
