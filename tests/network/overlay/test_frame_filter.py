"""Only nodes put frames into an overlay, and the filter harms no working set-up. With real packets."""

import subprocess
from collections.abc import AsyncIterator
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from swarmlet.api.networks import VXLAN_PORT
from swarmlet.network.netfilter.libnftables import Nft, generation
from swarmlet.network.overlay_spec import OverlayFailed, OverlaySpec
from tests.network.namespace_hosts import UDP, Client, can_make_namespaces
from tests.network.overlay.foreign_frames import Scene, scene_of
from tests.network.overlaying import VNI, A, B, C, container, reaches

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]

SECOND = "10.99.0.200"


@pytest.fixture
async def scene() -> AsyncIterator[Scene]:
    async with scene_of() as made:
        yield made


async def test_vxlan_from_tasks_and_programs_is_always_dropped_and_from_other_hosts_if_configured(
    scene: Scene,
) -> None:
    scene.ip("one", f"addr add {SECOND}/24 dev eth0")

    def attempts() -> dict[str, bool]:
        return {
            "another host": scene.arrives("stranger"),
            "a task of the node": scene.arrives("near"),
            "with a node's address": scene.arrives("near", source=scene.host("two").address),
            "a task of another node": scene.arrives("far"),
            "to a second address": scene.arrives("far", SECOND),
            "a program of the node": scene.arrives("one", "127.0.0.1"),
            "a program of another node": scene.arrives("two"),
            "by broadcast": scene.arrives("two", "10.99.0.255"),
            "behind another id": scene.arrives("two", is_hidden=True),
        }

    assert [name for name, has_arrived in attempts().items() if not has_arrived] == []
    await scene.admit()
    assert [name for name, has_arrived in attempts().items() if has_arrived] == []
    assert await scene.made.nodes["one"].overlays.filter_status() == (1, "")
    await scene.admit(only_nodes=False)
    assert [name for name, has_arrived in attempts().items() if has_arrived] == ["another host"]
    assert await scene.made.nodes["one"].overlays.filter_status() == (1, "")


async def test_the_filter_admits_a_joining_node_and_drops_its_former_address(scene: Scene) -> None:
    scene.ip("stranger", f"addr add {SECOND}/24 dev eth0")
    await scene.admit()

    await scene.admit(scene.host("stranger").address)
    assert scene.arrives("stranger")

    await scene.admit(SECOND)
    assert scene.arrives("stranger", source=SECOND)
    assert not scene.arrives("stranger")


async def test_the_filter_and_the_overlay_work_while_the_daemon_is_stopped_or_starts(scene: Scene) -> None:
    node = scene.made.nodes["one"]
    await scene.admit()

    await node.overlays.close()
    assert not scene.arrives("stranger")
    node.restart()
    await scene.admit()
    assert not scene.arrives("stranger")
    await scene.made.sync("one")
    assert not scene.arrives("stranger")


async def test_a_node_may_send_from_any_of_its_addresses(scene: Scene) -> None:
    route = f"route add {scene.host('one').address} dev eth0 src {SECOND}"
    scene.ip("two", f"addr add {SECOND}/24 dev eth0", route)

    await scene.admit()

    assert scene.made.nodes["two"].overlays.host_addresses == [scene.host("two").address, SECOND]
    assert reaches(scene.made, B, A)


@pytest.mark.parametrize(("link", "subnet"), [("vti0", "169.254.10"), ("docker0", "172.17.0")])
async def test_a_non_unique_address_is_admitted_only_if_a_route_to_a_node_uses_it(
    scene: Scene, link: str, subnet: str
) -> None:
    node, one, two = scene.made.nodes["one"], scene.host("one"), scene.host("two")
    peer = f"type veth peer eth2 netns {two.namespace.path.name}"
    scene.ip("one", f"link add {link} up {peer}", f"addr add {subnet}.1/24 dev {link}")
    scene.ip("two", "link set eth2 up", f"addr add {subnet}.2/24 dev eth2")
    await scene.admit()
    assert node.overlays.host_addresses == [one.address]

    scene.ip("one", f"route add {two.address} via {subnet}.2")
    await scene.admit()

    assert node.overlays.host_addresses == [one.address, f"{subnet}.1"]
    assert reaches(scene.made, A, B)

    await node.overlays.close()
    node.restart()
    node.overlays.remembered_vteps = [IPv4Address(two.address)]
    await scene.admit()
    assert reaches(scene.made, A, B)


async def test_the_default_docker_bridge_address_cannot_be_used_to_impersonate_a_node(scene: Scene) -> None:
    await scene.admit("172.18.0.1")

    for sender in ("near", "far", "stranger"):
        assert not scene.arrives(sender)
        assert not scene.arrives(sender, source="172.18.0.1")


async def test_the_filter_admits_a_node_behind_nat(scene: Scene) -> None:
    scene.translate("two", f"udp dport {VXLAN_PORT} snat to {SECOND}")

    await scene.admit(SECOND)

    assert reaches(scene.made, B, A)


async def test_the_filter_admits_a_node_that_runs_in_a_container_on_another_node(scene: Scene) -> None:
    await scene.admit("172.18.0.2")

    assert scene.arrives("near")


async def test_an_uplink_is_not_mistaken_for_an_engine_bridge(scene: Scene) -> None:
    scene.ip("one", "link set eth0 down", "link set eth0 name br-lan", "link set br-lan up")
    assert reaches(scene.made, B, A)

    await scene.admit(only_nodes=False)

    assert scene.arrives("stranger")


@pytest.mark.parametrize(("bridge", "is_passed_on"), [("br-dmz", True), ("br-ba9876543210", False)])
async def test_a_bridge_without_an_address_passes_packets_on_unless_it_is_the_engines(
    scene: Scene, bridge: str, is_passed_on: bool
) -> None:
    """Node two bridges between the other node and a host that is its virtual machine."""
    scene.ip("two", f"link add {bridge} up type bridge")
    for name in ("one", "stranger"):
        peer = f"type veth peer eth2 netns {scene.host(name).namespace.path.name}"
        scene.ip("two", f"link add {name} up master {bridge} {peer}")
        scene.ip(name, "link set eth2 up")
    for name, other in (("one", "stranger"), ("stranger", "one")):
        scene.ip(name, f"route add {scene.host(other).address} dev eth2 src {scene.host(name).address}")
    scene.host("two").run(partial(Path("/proc/sys/net/bridge/bridge-nf-call-iptables").write_text, "1"))
    assert Client(scene.host("stranger")).pings(scene.host("one").address)

    await scene.admit(scene.host("stranger").address)

    assert scene.arrives("stranger") == is_passed_on


async def test_a_saved_ruleset_loads_on_a_host_whose_uplink_does_not_exist_yet(scene: Scene) -> None:
    scene.ip("one", "link set eth0 down", "link set eth0 name wg0", "link set wg0 up")
    await scene.admit()
    saved = scene.host("one").run(partial(subprocess.check_output, ["nft", "list", "ruleset"], text=True))
    assert "wg0" in saved

    scene.nft("stranger", saved)

    assert "swarmlet_overlays" in str(scene.host("stranger").run(lambda: Nft().listed("list tables")))


async def test_another_programs_vxlan_works_even_with_the_id_of_a_wanted_network(scene: Scene) -> None:
    address = scene.serve_over_other_vxlan("stranger")
    await scene.admit()

    with pytest.raises(OverlayFailed):
        await scene.made.nodes["one"].overlays.sync([scene.made.spec("one"), OverlaySpec("net2", VNI + 1)])

    assert Client(scene.host("one")).send_request(address, 80)[0] == "stranger"


async def test_programs_on_nodes_reach_each_other_over_another_programs_vxlan(scene: Scene) -> None:
    address = scene.serve_over_other_vxlan("two")
    assert Client(scene.host("one")).send_request(address, 80)[0] == "two"

    await scene.admit()

    assert Client(scene.host("one")).send_request(address, 80)[0] == "two"
    assert not scene.arrives("two", is_hidden=True)


async def test_a_network_that_is_created_later_is_protected(scene: Scene) -> None:
    overlays = scene.made.nodes["one"].overlays
    await scene.admit()

    await overlays.sync([scene.made.spec("one"), OverlaySpec("net2", VNI + 1)])

    assert not scene.arrives("stranger", is_hidden=True)


async def test_tasks_may_use_the_vxlan_port_on_their_network_and_outside_the_swarm(scene: Scene) -> None:
    for server in (container(scene.made, A).host, scene.host("stranger")):
        scene.made.segment.serve(server, VXLAN_PORT, UDP)

    await scene.admit()

    assert container(scene.made, B).send_request(A.address, VXLAN_PORT, UDP)[0] == A.address
    assert Client(scene.host("far")).send_request(scene.host("stranger").address, VXLAN_PORT, UDP)


async def test_the_filter_follows_networks_but_not_tasks_and_is_repaired_and_removed(scene: Scene) -> None:
    host, overlays = scene.host("one"), scene.made.nodes["one"].overlays
    await scene.admit()
    before = host.run(generation)

    scene.made.containers.append(C)
    await scene.made.sync("one")
    await overlays.sync([scene.made.spec("one"), OverlaySpec("net2", VNI + 1)])
    assert host.run(generation) == before + 1
    await scene.admit(SECOND)
    scene.nft("one", "add table ip unrelated")
    assert await overlays.sync_filter() == 0

    scene.nft("one", "flush ruleset")
    assert await overlays.sync_filter() == 1
    assert not scene.arrives("stranger")

    await overlays.admit(None)
    await overlays.sync(())
    assert "swarmlet" not in str(host.run(lambda: Nft().listed("list tables")))
