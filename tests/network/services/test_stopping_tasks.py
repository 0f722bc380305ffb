"""On a host with an engine, containers finish their requests and leave the balancers before SIGTERM."""

import asyncio
import sys

import pytest

from swarmlet.api.errors import SwarmletError
from swarmlet.lab.loadgen import LoadGenerator
from tests import debians
from tests.clusters.overlay_lab import overlay_lab
from tests.clusters.service_commands import IMAGE, ServiceCommands, until_all_serve
from tests.engine.engine import EngineMissing, root_file_system

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.timeout(300)]

SERVER = r"""
mkdir /tmp/cgi-bin; echo ok >/tmp/index.html
printf '#!/bin/sh\nsleep 4; printf "Content-Length: 3\\r\\n\\r\\nok\\n"' >/tmp/cgi-bin/slow
busybox chmod +x /tmp/cgi-bin/slow
trap 'kill $!; [ ! -e /tmp/sick ] || sleep 2; exit 0' TERM
httpd -f -p 80 -h /tmp & wait
"""
"""Exits at once on SIGTERM. If it is unhealthy, it closes its port and exits 2 s later."""


@pytest.fixture
async def cluster():
    try:
        debians.root()
        root_file_system()
    except (SwarmletError, EngineMissing) as reason:
        pytest.skip(str(reason))
    async with overlay_lab(workers=0, image=IMAGE) as lab:
        (node,) = lab.layout.nodes
        yield ServiceCommands([sys.executable, "-m", "swarmlet", "-H", node.host], [node.address])


async def test_no_request_fails_when_a_replica_is_removed_and_another_turns_unhealthy(cluster):
    url = f"http://{cluster.addresses[0]}:8080/"
    check = ("--health-cmd=[ ! -e /tmp/sick ]", "--health-interval=1s", "--health-retries=1")
    flags = ("--replicas=3", "--publish=8080:80", "--update-monitor=1s", "--restart-condition=none")
    await cluster.command("network", "create", "--driver=overlay", "front")
    await cluster.create("web", *flags, *check, IMAGE, "sh", "-c", SERVER)
    await until_all_serve([url], "ok")

    async with LoadGenerator([f"{url}cgi-bin/slow"], rate=8, timeout=30) as load:
        await cluster.command("service", "scale", "web=2")
        await cluster.command("service", "exec", "web.1", "touch", "/tmp/sick")
        while len(await cluster.running_tasks("web")) > 1:  # noqa: ASYNC110
            await asyncio.sleep(0.5)

    assert load.outcome.ok and load.outcome.examples == []
    listed = await cluster.command("service", "ps", "--no-trunc", "web")
    assert "Failed" in listed and "task: unhealthy" in listed
