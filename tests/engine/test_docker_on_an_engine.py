"""The real `docker` program and a real engine, with the API of a node between them."""

import asyncio
import fcntl
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmlet.engineapi.server import EngineAPI
from swarmlet.node.sockets.local import open_socket
from tests.builders import a_cluster, a_node
from tests.docker_recorder import DOCKER
from tests.engine.engine import IMAGE, PrivateEngine
from tests.side_by_side.compare import Node, Swarm, differences, lines_of
from tests.side_by_side.reasons import explained
from tests.side_by_side.script import FILES, QUICK
from tests.unit.control.fakes import make_fixture
from tests.unit.engineapi.api import FakeNode

COMMAND_TIMEOUT_SECONDS = 60
SWARM_ADDRESS = "127.0.0.1:23778"
DOCKERFILE = f"FROM {IMAGE}\nCOPY greeting /greeting\nCMD cat /greeting\n"

pytestmark = [
    pytest.mark.engine,
    pytest.mark.skipif(not DOCKER, reason="needs the docker command line"),
]
type Docker = Callable[..., Awaitable[bytes]]


@pytest.fixture
async def docker(private_engine: PrivateEngine, tmp_path: Path) -> AsyncIterator[Docker]:
    """`docker ...` at a node's socket; what it prints. It must succeed."""
    path = tmp_path / "docker.sock"
    node = FakeNode(make_fixture(), runtime="docker", engine_url=private_engine.url)
    api = EngineAPI([open_socket(path, group="", flag="--docker-socket")], node)
    api.start()
    # Without the plugin for BuildKit, which not every machine has.
    environment = {"DOCKER_HOST": f"unix://{path}", "DOCKER_CONFIG": str(tmp_path), "DOCKER_BUILDKIT": "0"}

    async def run(*words: str, stdin: bytes = b"") -> bytes:
        done = await asyncio.to_thread(
            subprocess.run,
            [DOCKER, *words],
            input=stdin,
            capture_output=True,
            env=os.environ | environment,
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
        )
        assert done.returncode == 0, f"docker {' '.join(words)}: {done.stderr.decode()}"
        return done.stdout

    yield run
    await api.stop()


async def test_docker_run_and_exec_work_through_the_swarm_socket(docker: Docker, tmp_path: Path) -> None:
    data = os.urandom(300_000)
    (tmp_path / "file").write_bytes(data)

    assert await docker("run", "--rm", "-i", "--network", "none", IMAGE, "cat", stdin=data) == data
    box = (await docker("run", "-d", "--network", "none", IMAGE, "sleep", "600")).decode().strip()
    try:
        await docker("cp", str(tmp_path / "file"), f"{box}:/tmp/file")
        assert await docker("exec", box, "cat", "/tmp/file") == data
        assert await docker("ps", "--no-trunc", "--quiet") == f"{box}\n".encode()
    finally:
        await docker("rm", "--force", box)


async def test_images_are_built(docker: Docker, tmp_path: Path) -> None:
    place = tmp_path / "context"
    place.mkdir()
    (place / "Dockerfile").write_text(DOCKERFILE)
    (place / "greeting").write_text("hello\n")

    await docker("build", "--tag", "greeter", str(place))
    try:
        assert await docker("run", "--rm", "--network", "none", "greeter") == b"hello\n"
    finally:
        await docker("rmi", "greeter")


async def test_docker_commands_print_the_same_output_as_on_dockers_own_swarm(
    private_engine: PrivateEngine, tmp_path: Path
) -> None:
    """A selection: `python -m tests.side_by_side` types every command with every flag."""
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    path, fake = tmp_path / "docker.sock", FakeNode(make_fixture(a_cluster(), a_node("one", id="one")))
    ours, theirs = (
        # Both in the version of the engine.
        Swarm(node, node, tmp_path, {"IMAGE": IMAGE, "DOCKER_API_VERSION": "1.41"})
        for node in (
            Node("one", "10.0.0.1", path),
            Node("engine", "10.0.0.1", private_engine.directory / "docker.sock"),
        )
    )
    api = EngineAPI([open_socket(path, group="", flag="--docker-socket")], fake)
    api.start()
    try:
        with a_swarm_of(theirs):
            found = await asyncio.to_thread(lambda: list(differences(lines_of(QUICK), theirs, ours)))
    finally:
        await api.stop()

    assert [each for each in found if not explained(each)] == []


@contextmanager
def a_swarm_of(engine: Swarm) -> Iterator[None]:
    """What it makes on the machine is gone afterwards.

    One at a time on a machine: such a swarm has ports and a bridge that cannot be chosen.
    """
    program = shutil.which("dockerd")
    assert program is not None
    with Path(program).open("rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        addresses = ("--advertise-addr", SWARM_ADDRESS, "--listen-addr", SWARM_ADDRESS)
        made = engine.docker(engine.first, ["swarm", "init", *addresses])
        assert made.returncode == 0, made.stderr
        try:
            yield
        finally:
            engine.docker(engine.first, ["swarm", "leave", "--force"])
            engine.docker(engine.first, ["network", "rm", "docker_gwbridge"])
