"""Networks through Docker's API, in front of a real engine."""

import contextlib
import json

import docker
import pytest

from tests.builders import a_network
from tests.engine.engine import FREE_SUBNET, IMAGE
from tests.unit.engineapi.api import an_api

pytestmark = pytest.mark.engine


@pytest.fixture
def engine(private_engine):
    with contextlib.closing(docker.APIClient(base_url=private_engine.url, version="auto")) as client:
        yield client
        with contextlib.suppress(docker.errors.NotFound):
            client.remove_container("box", force=True)
        client.prune_networks({"label": "api-test"})


@pytest.fixture
def front(engine):
    """A network of the swarm. A bridge with the label stands for its local network."""
    network = a_network("front", attachable=True)
    ipam = docker.types.IPAMConfig(pool_configs=[docker.types.IPAMPool(FREE_SUBNET)])
    engine.create_network("front", ipam=ipam, labels={"io.swarmlet.network": network.id, "api-test": ""})
    return network


async def test_a_prune_spares_excluded_used_and_local_networks(private_engine, engine, front):
    for name in ("kept", "used", "idle"):
        engine.create_network(name, labels={name: "", "api-test": ""})
    host_config = engine.create_host_config(network_mode="used")
    engine.start(engine.create_container(IMAGE, ["sleep", "60"], name="box", host_config=host_config))
    filters = json.dumps({"label": ["api-test"], "label!": ["kept"]})

    async with an_api(runtime="docker", engine_url=private_engine.url, is_manager=False) as api:
        pruned = await api.post("/v1.44/networks/prune", None, filters=filters)

    assert pruned == {"NetworksDeleted": ["idle"]} and not engine.networks(names=["idle"])


@pytest.mark.parametrize("how", ["create", "connect"])
async def test_a_container_can_be_recreated_from_its_inspect_output(private_engine, front, how):
    config = {"Image": IMAGE, "Cmd": ["sleep", "60"], "HostConfig": {"NetworkMode": "front"}}
    async with an_api(front, runtime="docker", engine_url=private_engine.url) as api:

        async def send(method, path, body=None):
            async with api.client.request(method, f"/v1.41{path}", json=body) as response:
                text = await response.text()
                assert response.ok, text
                return json.loads(text or "null")

        await send("POST", "/containers/create?name=box", config)
        await send("POST", "/containers/box/start")
        endpoints = (await send("GET", "/containers/box/json"))["NetworkSettings"]["Networks"]
        await send("DELETE", "/containers/box?force=1")

        if how == "create":
            config["NetworkingConfig"] = {"EndpointsConfig": endpoints}
        await send("POST", "/containers/create?name=box", config)
        if how == "connect":
            await send("POST", "/networks/front/disconnect", {"Container": "box", "Force": True})
            joining = {"Container": "box", "EndpointConfig": endpoints["front"]}
            await send("POST", "/networks/front/connect", joining)
        await send("POST", "/containers/box/start")
