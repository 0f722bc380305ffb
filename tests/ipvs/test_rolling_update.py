"""A rolling update under load through the IPVS mesh: two hosts with a daemon and an engine each."""

import asyncio
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from swarmlet.api.errors import SwarmletError
from swarmlet.lab import cluster, hosts
from swarmlet.lab.cluster import Lab
from swarmlet.lab.loadgen import LoadGenerator
from tests.e2e.labs import Commands
from tests.engine.engine import EngineMissing, root_file_system

pytestmark = [pytest.mark.engine, pytest.mark.root]

IMAGE = "rolling-test:1"
SERVER = "busybox mkdir /www && echo $VERSION > /www/index.html && exec httpd -f -p 80 -h /www"
HEALTH_CHECK = ("--health-cmd", "busybox wget -q -O /dev/null http://127.0.0.1/", "--health-interval", "5s")
PORTS = (8080, 8081)
REQUESTS_PER_SECOND = 20.0
SLOW_SECONDS = 500.0


@pytest.fixture
async def lab(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Lab]:
    try:
        hosts.require()
        image = root_file_system()
    except (SwarmletError, EngineMissing) as reason:
        pytest.skip(str(reason))
    monkeypatch.setattr(cluster, "UP_TIMEOUT_SECONDS", SLOW_SECONDS)
    with tempfile.TemporaryDirectory() as parent:
        directory, file = Path(parent, "lab"), Path(parent, "image.tar")
        made = await cluster.up(directory, managers=1, workers=1, runtime="docker", hosts=True)
        try:
            await asyncio.to_thread(file.write_bytes, image)
            await asyncio.to_thread(made.load_image, file, IMAGE)
            yield made
        finally:
            await asyncio.to_thread(cluster.down, directory)


async def test_no_request_fails_in_a_rolling_update(lab: Lab) -> None:
    commands = Commands(lab.layout.directory, host=lab.layout.nodes[0].host)

    async def swarmlet(*words: str) -> str:
        return await asyncio.to_thread(commands.swarmlet, *words, timeout=SLOW_SECONDS)

    await swarmlet("swarm", "update", "--dispatcher-heartbeat", "30s")
    await swarmlet(
        *("service", "create", "--no-resolve-image", "--name", "web", "--replicas", "2", "-e", "VERSION=1"),
        *("-p", f"{PORTS[0]}:80", "-p", f"published={PORTS[1]},target=80,source=preserve"),
        *(*HEALTH_CHECK, "--stop-grace-period", "1s", IMAGE, "sh", "-c", SERVER),
    )
    urls = [f"http://{node.address}:{port}/" for node in lab.layout.nodes for port in PORTS]

    async with LoadGenerator(urls, rate=REQUESTS_PER_SECOND) as load:
        await swarmlet("service", "update", "--no-resolve-image", "--env-add", "VERSION=2", "web")

    print(f"{load.outcome.total} requests, {load.outcome.failed} failed: {dict(load.outcome.bodies)}")  # noqa: T201
    # Only the assertion's text leaves the virtual machine.
    logs = [node.log.read_text() for node in lab.layout.nodes]
    assert load.outcome.examples == [], "\n".join([*load.outcome.examples, *logs])
    assert set(load.outcome.bodies) == {"1", "2"}
    listing = "nsenter --net=$(echo /run/netns/*-ingress) ipvsadm -Ln"
    for node in lab.layout.nodes:
        assert (await swarmlet("lab", "exec", node.name, "--", "sh", "-c", listing)).count("Masq") >= 4
