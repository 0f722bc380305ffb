"""Attachable networks and the standalone containers on them, with a fake engine."""

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass

import pytest

from swarmlet.api import networks, pb
from swarmlet.runtime.docker.api.engine import Engine
from swarmlet.runtime.docker.networks import standalone_containers as module
from swarmlet.runtime.docker.networks.engine_networks import NETWORK_LABEL, EngineNetworks
from swarmlet.runtime.docker.networks.standalone_containers import StandaloneNetworks
from tests.builders import a_service, a_task
from tests.fake_engine.engine import FakeEngine
from tests.fake_engine.transport import URL, Transport, fake_transport

SHARE = "10.0.1.224/28"


@dataclass
class Node:
    transport: Transport
    engine: FakeEngine
    made: EngineNetworks
    guests: StandaloneNetworks

    def offer(self, *known: pb.Network) -> None:
        self.guests.offer({network.id: network for network in known})

    def range_of(self, name: str) -> str:
        return str(self.engine.networks[name]["IPAM"]["Config"][0]["IPRange"] or "")

    async def until(self, true: Callable[[], bool]) -> None:
        async with asyncio.timeout(20):
            while not true():  # noqa: ASYNC110
                await asyncio.sleep(0.005)


@pytest.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr(module, "RETRY_SECONDS", 0.02)
    monkeypatch.setattr(module, "POLL_SECONDS", 0.05)
    with fake_transport() as transport:
        engine = Engine(URL, labels={})
        made = EngineNetworks(engine, "here")
        made.why_no_overlays = ""
        found = Node(transport, transport.engine, made, StandaloneNetworks(engine, made))
        yield found
        await found.guests.close()


def an_attachable(name: str = "front", share: str = SHARE) -> pb.Network:
    network = pb.Network(id=f"id-{name}", spec=pb.NetworkSpec(name=name, attachable=True))
    network.driver_state.name = networks.OVERLAY
    network.ipam_options.configs.add(subnet="10.0.1.0/24", gateway="10.0.1.1")
    if share:
        network.share.CopyFrom(pb.NodeShare(network_id=network.id, ip_range=share, prefix_length=24))
    return network


async def test_the_engine_has_attachable_networks_for_as_long_as_the_node_knows_of_them(node: Node) -> None:
    closed = an_attachable("closed")
    closed.spec.attachable = False

    node.offer(an_attachable(), closed)
    await node.until(lambda: "front" in node.engine.networks)
    assert list(node.engine.networks) == ["front"]
    assert node.range_of("front") == SHARE
    assert node.engine.networks["front"]["Labels"][NETWORK_LABEL] == "id-front"

    node.offer(closed)
    await node.until(lambda: not node.engine.networks)


async def test_standalone_containers_get_the_ipv6_range_of_the_nodes_share(node: Node) -> None:
    network = an_attachable()
    node.offer(network)
    await node.until(lambda: "front" in node.engine.networks)
    assert not node.engine.networks["front"]["EnableIPv6"]
    dual = pb.Network()
    dual.CopyFrom(network)
    dual.ipam_options.configs.add(subnet="fd00:1::/64", gateway="fd00:1::1")

    node.offer(dual)

    await node.until(lambda: node.engine.networks.get("front", {}).get("EnableIPv6", False))
    four, six = node.engine.networks["front"]["IPAM"]["Config"]
    assert four["IPRange"] == SHARE
    assert (six["Subnet"], six["Gateway"]) == ("fd00:1::/64", "fd00:1::1")
    assert six["IPRange"] == networks.ipv6_range(network.share, dual.ipam_options.configs[1])


async def test_a_manually_removed_network_is_recreated(node: Node) -> None:
    node.offer(an_attachable())
    await node.until(lambda: "front" in node.engine.networks)

    node.engine.networks.clear()

    await node.until(lambda: "front" in node.engine.networks)


async def test_a_network_without_an_address_share_is_created_after_a_delay_and_gets_its_range_later(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "SHARE_SECONDS", 3600.0)

    node.offer(an_attachable(share=""))
    await asyncio.sleep(0.05)
    assert not node.engine.networks
    monkeypatch.setattr(module, "SHARE_SECONDS", 0.0)
    await node.until(lambda: "front" in node.engine.networks)
    node.offer(an_attachable())

    await node.until(lambda: "front" in node.engine.networks and node.range_of("front") == SHARE)


async def test_a_network_in_use_by_tasks_gets_its_address_range_after_they_have_left(node: Node) -> None:
    task = a_task(a_service())
    attachment = task.networks_attachments.add(addresses=["10.0.1.5/24"])
    attachment.network.CopyFrom(an_attachable(share=""))
    await node.made.endpoints(task)

    node.offer(an_attachable())
    await asyncio.sleep(0.05)
    assert node.range_of("front") == ""
    await node.made.release(task)

    await node.until(lambda: "front" in node.engine.networks and node.range_of("front") == SHARE)


async def test_a_removed_network_stays_until_its_last_container_has_gone(node: Node) -> None:
    node.offer(an_attachable())
    await node.until(lambda: "front" in node.engine.networks)
    node.engine.networks["front"]["Containers"]["c1"] = {}

    node.offer()
    await asyncio.sleep(0.05)
    assert "front" in node.engine.networks
    node.engine.networks["front"]["Containers"].clear()

    await node.until(lambda: not node.engine.networks)


@pytest.mark.parametrize(
    "names", [{"Aliases": ["asker", "c1"]}, {"Aliases": None, "DNSNames": ["asker", "c1"]}]
)
async def test_standalone_containers_get_their_names_and_aliases_from_the_engine(
    node: Node, names, monkeypatch
) -> None:
    node.offer(an_attachable())
    await node.until(lambda: "front" in node.engine.networks)
    standalone = pb.Guest(endpoint_id="e1", network_id="id-front", address="10.0.1.225/24")
    places = node.engine.networks["front"]["Containers"]
    is_due = asyncio.Event()
    node.guests.names_missing = is_due.set

    places["ep-e1"] = {"EndpointID": "e1", "Name": "probe"}
    (starting,) = await node.guests.named([standalone])
    assert (starting.name, starting.container_id) == ("probe", "")
    await asyncio.wait_for(is_due.wait(), 10)

    del places["ep-e1"]
    places["c1"] = {"EndpointID": "e1", "Name": "probe"}
    place = {"EndpointID": "e1", **names}
    node.engine.containers["c1"] = {
        "Id": "c1",
        "State": {"Running": True},
        "Name": "/probe",
        "NetworkSettings": {"Networks": {"front": place}},
    }
    (running,) = await node.guests.named([standalone])
    assert (running.name, running.container_id, list(running.aliases)) == ("probe", "c1", ["asker", "c1"])
    assert running.address == standalone.address

    monkeypatch.setattr(module, "REQUEST_INTERVAL_SECONDS", 0.05)
    node.transport.serve = lambda _: asyncio.Future()
    assert await node.guests.named([standalone]) == [running]


@pytest.mark.parametrize("driver", [networks.OVERLAY, "macvlan"])
async def test_options_that_a_service_gives_a_networks_driver_reach_its_containers(
    node: Node, driver: str
) -> None:
    network = an_attachable()
    network.spec.driver_configuration.name = network.driver_state.name = driver
    task = a_task(a_service())
    task.networks_attachments.add(network=network, addresses=["10.0.1.5/24"])
    task.spec.networks.add(target=network.id, driver_opts={"com.docker.network.endpoint.ifname": "lan0"})

    [endpoint] = await node.made.endpoints(task)

    assert endpoint.settings["DriverOpts"]["com.docker.network.endpoint.ifname"] == "lan0"


async def test_a_network_from_before_the_ipam_driver_is_replaced_once_nothing_runs_on_it(node: Node) -> None:
    node.offer(an_attachable())
    await node.until(lambda: "front" in node.engine.networks)
    before = node.engine.networks["front"]
    before["Containers"]["c1"] = {"EndpointID": "e1"}

    node.made.has_ipam = True
    assert await node.made.keep(an_attachable())
    assert node.engine.networks["front"] is before
    before["Containers"].clear()

    await node.until(lambda: node.engine.networks.get("front", before) is not before)
    assert node.engine.networks["front"]["IPAM"]["Driver"] == networks.ENGINE_IPAM_DRIVER
    assert node.range_of("front") == ""
