"""Which network a name or a part of an id stands for, among those of the swarm and of the engine."""

import json

import pytest

from tests.builders import a_network
from tests.mockengine import mock_engine
from tests.unit.engineapi.api import an_api

OWN = {"Name": "mine", "Id": "db" + "0" * 62, "Driver": "bridge", "Scope": "local", "Labels": {}}


@pytest.fixture
def engine(tmp_path):
    with mock_engine(tmp_path / "engine.sock") as engine:
        engine.answers["GET /networks/db"] = lambda request: request.say(200, OWN)
        engine.answers["DELETE /networks/db"] = lambda request: request.say(204, b"")
        yield engine


async def test_a_swarm_network_name_wins_over_an_engine_networks_id_prefix(engine):
    async with an_api(a_network("db"), runtime="docker", engine_url=engine.url) as api:
        inspected = await api.get("/networks/db")
        await api.send_request("DELETE", "/networks/db")

        assert not any(request.startswith("DELETE") for request in engine.asked)
        assert inspected["Name"] == "db"
        assert await api.get("/networks") == []


async def test_an_engine_network_is_found_by_an_id_prefix(engine):
    async with an_api(a_network("front"), runtime="docker", engine_url=engine.url) as api:
        assert await api.get("/networks/db") == OWN


async def test_containers_are_filtered_by_the_short_id_of_a_swarm_network(engine):
    front = a_network("front")
    local_network = {"Name": "front", "Id": "e" * 64, "Labels": {"io.swarmlet.network": front.id}}
    engine.answers["GET /networks"] = lambda request: request.say(200, [local_network])
    engine.answers["GET /containers/json"] = lambda request: request.say(
        200, [{"Id": "c1"}] if local_network["Id"] in request.path else []
    )

    async with an_api(front, runtime="docker", engine_url=engine.url) as api:
        listed = await api.get("/containers/json", filters=json.dumps({"network": [front.id[:12]]}))

    assert listed == [{"Id": "c1"}]
