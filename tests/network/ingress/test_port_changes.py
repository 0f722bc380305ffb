"""Published ports change under load, and diagnose finds one that is missing in the kernel."""

import asyncio
import subprocess
from collections.abc import AsyncIterator

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.lab.client import NodeClient
from swarmlet.lab.cluster import Lab
from tests import debians
from tests.clusters.overlay_lab import overlay_lab
from tests.clusters.port_changes import Changing, changing
from tests.engine.engine import EngineMissing, root_file_system
from tests.network.namespace_hosts import has_ipv6

pytestmark = [pytest.mark.engine, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(240)]

CHANGES = 5
VERSIONS = (4, 6) if has_ipv6() else (4,)
FORGET = """
in_ingress() { nsenter --net=$(echo /run/netns/*-ingress) "$@"; }
forget() { in_ingress nft flush map ip swarmlet_ingress ports; }
forget
until in_ingress nft list map ip swarmlet_ingress ports | grep -q elements; do sleep 0.05; done
forget
"""


@pytest.fixture
async def service() -> AsyncIterator[Changing]:
    try:
        debians.root()
        root_file_system()
    except (SwarmletError, EngineMissing) as reason:
        pytest.skip(str(reason))
    async with (
        overlay_lab(managers=1, workers=1) as lab,
        changing(lab, seed=3, rate=20, in_containers=True, versions=VERSIONS) as made,
    ):
        yield made


async def test_port_changes_lose_no_request_and_diagnose_finds_a_missing_port(service: Changing) -> None:
    for _ in range(CHANGES):
        await service.change()
    await service.end()

    assert [each for outcome in service.outcomes.values() for each in outcome.examples] == []
    assert service.replaced == 0

    assert await problems(service.lab) == []
    await asyncio.to_thread(forget, service.lab, "worker1")
    found = await problems(service.lab)
    worker = service.lab.layout.node("worker1").node_id
    assert {each.node_id for each in found if each.kind == "unpublished-port"} == {worker}


async def problems(lab: Lab) -> list[pb.NetworkFinding]:
    """What `network diagnose` finds."""
    async with NodeClient(lab.layout.node("manager1").socket) as client:
        responses = [r async for r in client.control.DiagnoseNetworks(pb.DiagnoseNetworksRequest())]
    return [f for f in responses[-1].diagnosis.findings if f.severity == pb.FINDING_SEVERITY_PROBLEM]


def forget(lab: Lab, node: str) -> None:
    """Takes the backends of published ports from the host's kernel, just after its daemon has looked for
    such changes: it does so every few seconds."""
    command, _ = lab.command_on(node, ["sh", "-ec", FORGET])
    subprocess.run(command, check=True)
