"""Containers whose network namespace appears late, or never."""

import asyncio
import random
from unittest.mock import AsyncMock, Mock

import pytest

from swarmlet.network import dataplane, sandboxes
from swarmlet.network.attachments import Endpoint
from swarmlet.network.sandboxes import Sandboxes
from tests.sim.harness.world.clock import run_virtually
from tests.unit.network.overlaynode import Container, make_table, node, until

__all__ = ["node"]

ENDPOINT = Endpoint("e1", "n1", "10.0.1.9/24", "/no/such/sandbox", True, False)


@pytest.fixture
def is_sandbox(monkeypatch):
    """No namespace exists until the test sets `return_value`."""
    mock = Mock(return_value=False)
    monkeypatch.setattr(sandboxes, "is_sandbox", mock)
    monkeypatch.setattr(sandboxes, "Sandbox", Container)
    return mock


def make_sandboxes():
    return Sandboxes(
        Mock(all=list), node_id="here", make_balancer=Mock(), rng=random.Random(1), standalone_changed=Mock()
    )


@pytest.mark.integration
@pytest.mark.parametrize(("seconds", "is_gone"), [(61, False), (600, True)])
def test_a_late_namespace_is_opened_while_its_endpoint_is_attached(is_sandbox, seconds, is_gone):
    async def scenario():
        containers = make_sandboxes()
        containers.enter(ENDPOINT, AsyncMock())
        await asyncio.sleep(seconds)
        assert not containers.opened()
        assert containers.is_gone(ENDPOINT.sandbox) == is_gone

        is_sandbox.return_value = True
        await asyncio.sleep(0.2)

        assert len(containers.opened()) == 1
        assert not containers.is_gone(ENDPOINT.sandbox)

    run_virtually(scenario)


def test_polling_ends_when_the_container_leaves_its_last_network(is_sandbox):
    async def scenario():
        containers = make_sandboxes()
        containers.enter(ENDPOINT, AsyncMock())
        await asyncio.sleep(1)

        await containers.exit(ENDPOINT)
        is_sandbox.reset_mock()
        await asyncio.sleep(1)

        assert not is_sandbox.called
        assert containers.is_gone(ENDPOINT.sandbox)

    run_virtually(scenario)


async def test_a_namespace_that_appears_after_a_restart_of_the_daemon_is_opened(
    node, is_sandbox, monkeypatch
):
    monkeypatch.setattr(dataplane, "REPAIR_SECONDS", 1000.0)
    first = await node.plane()
    await first.apply(make_table())
    await node.attached(first)
    await node.join(first)

    second = await node.plane()
    # After a reboot it never appears, and its address is needed at once.
    assert second.driver.addresses_in_use() == set()
    is_sandbox.return_value = True

    await until(lambda: bool(second._sandboxes.opened()))
