"""The socket for Docker's clients: where it is, who may open it, and that it is served."""

import asyncio
import json
import socket
import stat
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import docker
import pytest

from swarmlet.api.errors import FailedPrecondition
from swarmlet.engineapi.server import EngineAPI
from swarmlet.node.sockets.local import docker_socket_beside, open_socket
from swarmlet.runtime.docker.api.connection import EngineUnusable, agreed_version
from tests.builders import a_service
from tests.unit.control.fakes import make_fixture
from tests.unit.engineapi.api import FakeNode


@pytest.fixture
async def path(tmp_path: Path) -> AsyncIterator[Path]:
    """Of a socket that is served."""
    path = tmp_path / "docker.sock"
    left_over = socket.socket(socket.AF_UNIX)
    left_over.bind(str(path))
    left_over.close()
    api = EngineAPI(
        [open_socket(path, group="", flag="--docker-socket")], FakeNode(make_fixture(a_service("web")))
    )
    api.start()
    yield path
    await api.stop()


async def test_a_stale_socket_is_replaced_and_accessible_to_its_user(path: Path) -> None:
    async with aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(path))) as session:
        for _ in range(2):
            # Longer than what an HTTP server reads unless it is told.
            parameters = {"filters": json.dumps({"name": ["web", *("x" * 100 for _ in range(200))]})}
            async with session.get("http://docker/v1.41/services", params=parameters) as response:
                assert [service["Spec"]["Name"] for service in await response.json()] == ["web"]

    assert stat.S_IMODE(path.stat().st_mode) == 0o600


async def test_a_large_spec_may_be_repeated_in_the_url_and_in_a_header(path: Path) -> None:
    """As dockerode does."""
    spec = "x" * 200_000
    async with aiohttp.ClientSession(connector=aiohttp.UnixConnector(str(path))) as session:
        async with session.get(f"http://docker/services?Env={spec}", headers={"X-Spec": spec}) as response:
            assert response.status == 200


async def test_dockers_python_sdk_manages_services_through_the_socket(path: Path) -> None:
    def use() -> list[object]:
        client = docker.DockerClient(f"unix://{path}", version="auto")
        try:
            made = client.services.create("image:1", name="db", labels={"a": "b"})
            made.update(labels={"a": "c"})
            client.services.get("web").remove()
            return [(service.name, service.attrs["Spec"]["Labels"]) for service in client.services.list()]
        finally:
            client.close()

    assert await asyncio.to_thread(use) == [("db", {"a": "c"})]


async def test_a_socket_in_use_by_another_server_is_not_taken_over(path: Path) -> None:
    with pytest.raises(FailedPrecondition, match=r"another program answers at .*--docker-socket"):
        open_socket(path, group="", flag="--docker-socket")


async def test_a_swarmlet_socket_is_refused_as_a_nodes_engine(path: Path) -> None:
    with pytest.raises(EngineUnusable, match="is a swarmlet daemon, not a Docker Engine; unset DOCKER_HOST"):
        await agreed_version(f"unix://{path}")


def test_the_docker_socket_avoids_the_paths_that_engines_use() -> None:
    assert docker_socket_beside(Path("/run/swarmlet/swarmlet.sock")) == Path("/run/swarmlet/docker.sock")
    assert docker_socket_beside(Path("/run/swarmlet.sock")) == Path("/run/swarmlet-docker.sock")
    assert docker_socket_beside(Path("/run/user/1/swarmlet.sock")) == Path("/run/user/1/swarmlet-docker.sock")
