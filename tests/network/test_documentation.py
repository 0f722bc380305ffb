"""The commands of the pages on networks, on three hosts, and what the pages say that they print."""

import io
import os
import re
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from swarmlet.lab import cluster
from tests.documentation import ON_HOSTS, Typed, blocks
from tests.e2e.labs import Commands, running_lab
from tests.engine.engine import EngineMissing, root_file_system

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(600)]

COMMAND_TIMEOUT_SECONDS = 60.0
SHOWN_TIMEOUT_SECONDS = 30.0
POLL_SECONDS = 0.1
READER = "manager1"
"""Where commands are typed that are about no container."""
APPLETS = ("nslookup", "ping")
"""What the page types in containers and the tests' image has not."""
MAKE_IMAGES = """
docker import -c 'CMD trap exit TERM; httpd -f & wait' {file} web:1
docker tag web:1 db:1
docker tag web:1 busybox
"""
"""They end when they are told to, which the first process of a container does not by itself."""
_CONTAINER = re.compile(r"\b((\w+)\.\d+)\.\w+\.{3}")
"""The name of a service's container, of which the page shows the beginning."""


@dataclass
class Reader:
    commands: Commands

    def run(self, command: str, node: str = READER) -> subprocess.CompletedProcess[str]:
        """In a shell on the host."""
        lab = cluster.Lab.load(self.commands.directory)
        words, environment = lab.command_on(node, ["bash", "-euo", "pipefail", "-c", command])
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        return subprocess.run(
            words,
            env={**os.environ, **environment, "PATH": path},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
        )

    def type(self, typed: Typed) -> None:
        """It must print what the page shows, which may be an error, or else succeed."""
        node, command = self.located(typed.command)
        if not typed.shown:
            done = self.run(command, node)
            assert done.returncode == 0, f"{command}{done.stdout}"
            return
        deadline = time.monotonic() + SHOWN_TIMEOUT_SECONDS
        # Nodes hear of a new service a moment after its tasks run.
        while not typed.shows(printed := self.run(command, node).stdout):
            assert time.monotonic() < deadline, (
                f"{command}{printed}\nis not as the page has it:\n{typed.shown}"
            )
            time.sleep(POLL_SECONDS)

    def located(self, command: str) -> tuple[str, str]:
        """The host that has the container which the command names, and the command with its whole name."""
        named = _CONTAINER.search(command)
        if named is None:
            return READER, command
        (task,) = (each for each in self.commands.tasks(named[2]) if each["Name"] == named[1])
        return task["Node"], _CONTAINER.sub(f"{named[1]}.{task['ID']}", command)

    def remove_all(self) -> None:
        """What the page before has made, so that each begins with an empty cluster."""
        for service in self.commands.swarmlet("service", "ls", "-q").split():
            self.commands.swarmlet("service", "rm", service)

        def is_empty() -> bool:
            # Tasks that end use their networks to the last.
            self.commands.swarmlet("network", "prune", "--force")
            overlays = ("--filter", "driver=overlay", "--format", "{{.Name}}")
            return self.commands.swarmlet("network", "ls", *overlays).split() == ["ingress"]

        self.commands.until(is_empty, "no network left but ingress")


@pytest.fixture(scope="module")
def reader(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Reader]:
    file = tmp_path_factory.mktemp("image") / "image.tar"
    try:
        file.write_bytes(with_applets(root_file_system()))
    except EngineMissing as reason:
        pytest.skip(str(reason))
    with running_lab("--managers", "1", "--workers", "2", "--hosts", runtime="docker") as commands:
        balancer = commands.swarmlet("system", "info", "--format", "{{.Swarm.Balancer}}").strip()
        if balancer != "nftables":
            pytest.skip(f"the page shows what nftables has, and {balancer or 'nothing'} balances here")
        reader = Reader(commands)
        for node in commands.status():
            made = reader.run(MAKE_IMAGES.format(file=file), node)
            assert made.returncode == 0, made.stdout
        yield reader


def with_applets(root: bytes) -> bytes:
    data = io.BytesIO(root)
    with tarfile.open(fileobj=data, mode="a") as tar:
        for name in APPLETS:
            entry = tarfile.TarInfo(f"bin/{name}")
            entry.type, entry.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(entry)
    return data.getvalue()


@pytest.mark.parametrize("page", ON_HOSTS, ids=lambda page: page.stem)
def test_documented_commands_print_the_documented_output(reader: Reader, page: Path) -> None:
    reader.remove_all()
    for block in blocks(page):
        if not block.not_run:
            for typed in (Typed(block.run_first, ""), *block.typed):
                reader.type(typed)
