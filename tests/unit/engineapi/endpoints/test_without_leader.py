"""What a manager still answers while the swarm has no leader."""

import asyncio

import pytest

from swarmlet.control.serving.not_manager import MANAGER_NOT_READY, NotManagerControl
from tests.builders import NOW, a_network
from tests.mockengine import mock_engine
from tests.unit.engineapi.api import an_api

UNAVAILABLE = NotManagerControl(MANAGER_NOT_READY)


@pytest.fixture
async def api(tmp_path):
    with mock_engine(tmp_path / "engine.sock") as engine:
        engine.answers["GET /networks"] = lambda request: request.say(200, [{"Name": "mine", "Id": "f" * 64}])
        engine.answers["GET /events"] = lambda request: request.stream(
            b'{"Type": "container"}\n' if "since=" in request.path else b""
        )
        async with an_api(a_network("front"), runtime="docker", engine_url=engine.url) as api:
            api.node.control = lambda options: api.fixture.control if options.may_be_stale else UNAVAILABLE
            yield api


async def test_networks_are_listed_from_the_managers_local_state(api):
    assert [network["Name"] for network in await api.get("/networks")] == ["front", "mine"]

    api.node.control = lambda _: UNAVAILABLE

    assert [network["Name"] for network in await api.get("/networks")] == ["mine"]


@pytest.mark.parametrize("since", ["1", "0"])
async def test_past_events_are_listed(api, since):
    async with asyncio.timeout(10):
        found = await api.get("/events", since=since, until=str(int(NOW.timestamp())))

    assert found == {"Type": "container"}
