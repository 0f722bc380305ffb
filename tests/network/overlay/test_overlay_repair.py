"""Overlays are repaired after other programs have changed their kernel state."""

import asyncio
import random
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.overlay.data_path import NO_ADDRESS
from swarmlet.network.overlay_spec import OverlayFailed, Repairs
from tests.network.namespace_hosts import can_make_namespaces, ip
from tests.network.overlaying import (
    NETWORK,
    NOBODY,
    VNI,
    A,
    B,
    C,
    Cluster,
    port_of,
    reaches,
)
from tests.network.watching import noticed

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]


DAMAGE = [
    (("bridge", "fdb", "del", B.mac, "dev", "vxlan0", "dst", "10.99.0.2"), {"fdb": 1}),
    (
        ("bridge", "fdb", "replace", B.mac, "dev", "vxlan0", "dst", "10.99.0.9", "self", "permanent"),
        {"fdb": 1},
    ),
    (("bridge", "fdb", "add", NOBODY, "dev", "vxlan0", "dst", "10.99.0.9", "self", "permanent"), {"fdb": 1}),
    (("bridge", "fdb", "append", "00:00:00:00:00:00", "dev", "vxlan0", "dst", "10.99.0.9"), {"fdb": 1}),
    (
        ("bridge", "fdb", "add", NOBODY, "dev", "vxlan0", "dst", "10.99.0.9", "port", "999", "self"),
        {"fdb": 1},
    ),
    (("bridge", "fdb", "add", B.mac, "dev", "vxlan0", "master", "permanent"), {"bridge_fdb": 1}),
    (("bridge", "fdb", "add", B.mac, "dev", "vxlan0", "master", "static"), {"bridge_fdb": 1}),
    (("bridge", "fdb", "del", A.mac, "dev", "PORT", "master"), {"bridge_fdb": 1}),
    (("ip", "neigh", "del", B.address, "dev", "vxlan0"), {"neighbour": 1}),
    (
        ("ip", "neigh", "replace", B.address, "lladdr", NOBODY, "dev", "vxlan0", "nud", "permanent"),
        {"neighbour": 1},
    ),
    (
        ("ip", "neigh", "add", "10.0.1.99", "lladdr", NOBODY, "dev", "vxlan0", "nud", "permanent"),
        {"neighbour": 1},
    ),
    (("ip", "neigh", "flush", "dev", "vxlan0", "nud", "permanent"), {"neighbour": 2}),
    (("ip", "addr", "flush", "dev", "br0"), {"address": 1}),
    (("ip", "addr", "add", "10.0.1.6/24", "dev", "br0"), {"address": 1}),
    (("ip", "link", "set", "br0", "down"), {"bridge": 1}),
    (("ip", "link", "set", "vxlan0", "down"), {"vxlan": 1, "neighbour": 2}),
    (("ip", "link", "set", "vxlan0", "mtu", "600"), {"vxlan": 1}),
    (("ip", "link", "set", "vxlan0", "nomaster"), {"vxlan": 1}),
    (("ip", "link", "set", "vxlan0", "type", "bridge_slave", "learning", "on", "flood", "off"), {"vxlan": 1}),
    (("ip", "link", "set", "PORT", "down"), {"port": 1}),
    (("ip", "link", "set", "PORT", "nomaster"), {"port": 1}),
    (("ip", "link", "del", "vxlan0"), {"vxlan": 1}),
    (("ip", "link", "del", "br0"), {"bridge": 1}),
]


async def test_external_damage_is_reported_repaired_and_counted(pair: Cluster) -> None:
    one = pair.nodes["one"]
    port = await port_of(pair)
    desired = one.tables()
    outcome = []

    for (tool, *words), _ in DAMAGE:
        async with noticed(one.overlays.watches()):
            one.run(tool, *[port if word == "PORT" else word for word in words])
        output = (await one.overlays.compare([pair.spec("one")]))[NETWORK]
        repairs = await pair.sync("one")
        outcome.append((dict(repairs.drift), bool(output), one.tables() == desired, reaches(pair, A, B)))

    assert outcome == [(drift, True, True, True) for _, drift in DAMAGE]


async def test_a_device_with_the_right_name_but_wrong_settings_is_replaced(pair: Cluster) -> None:
    one = pair.nodes["one"]
    desired = one.tables()
    of = ["type", "vxlan", "id", str(VNI), "dstport", "4789"]
    same = ["nolearning", "proxy", "ttl", "auto"]
    outcome = []

    # It floods to a host, it is another network's, it sends through the wrong namespace; no VXLAN at all.
    for kind in (
        [*of, *same, "remote", "10.99.0.2"],
        [*of[:3], "4999", *of[4:], *same],
        [*of, *same],
        ["type", "bridge"],
    ):
        one.run("ip", "link", "del", "vxlan0")
        one.run("ip", "link", "add", "vxlan0", *kind)
        repairs = await pair.sync("one")
        outcome.append((dict(repairs.drift), one.tables() == desired, reaches(pair, A, B)))

    assert outcome == [({"vxlan": 1}, True, True)] * 4


async def test_a_changed_setting_of_the_namespace_is_repaired(pair: Cluster) -> None:
    one = pair.nodes["one"]
    setting = Path("/proc/sys/net/ipv6/conf/default/disable_ipv6")
    inside = Namespace(Path("/run/netns") / one.namespace)
    try:
        await inside.run(lambda: setting.write_text("0"))

        repairs = await pair.sync("one")

        assert repairs == Repairs(drift={"setting": 1})
        assert (await inside.run(setting.read_text)).strip() == "1"
    finally:
        inside.close()


async def test_drift_is_described_in_readable_text(pair: Cluster) -> None:
    one = pair.nodes["one"]
    one.run("bridge", "fdb", "del", B.mac, "dev", "vxlan0", "dst", "10.99.0.2")
    one.run("ip", "neigh", "replace", C.address, "lladdr", NOBODY, "dev", "vxlan0", "nud", "permanent")
    one.run("ip", "link", "set", "br0", "down")

    output = (await one.overlays.compare([pair.spec("one")]))[NETWORK]

    assert {each.text for each in output} == {
        f"no FDB entry for {B.mac} to 10.99.0.2",
        f"no neighbour {C.address} with {C.mac}; it has {NOBODY}",
        "the bridge is down",
    }


async def test_a_deleted_namespace_mount_is_restored_without_stopping_traffic(
    pair: Cluster,
) -> None:
    one = pair.nodes["one"]
    desired = one.tables()
    ip("netns", "del", one.namespace)
    assert reaches(pair, A, B)

    repairs = await pair.sync("one")

    assert repairs.drift == {"namespace": 1}
    assert one.tables() == desired
    assert reaches(pair, A, B)


async def test_repair_restores_the_exact_original_state_after_any_damage(pair: Cluster) -> None:
    one = pair.nodes["one"]
    port = await port_of(pair)
    desired = one.tables()

    for seed in range(10):
        for (tool, *words), _ in random.Random(seed).sample(DAMAGE, 8):
            # What an earlier one removed cannot be changed any more.
            one.run(tool, *[port if word == "PORT" else word for word in words], strict=False)
        await pair.sync("one")

        assert (seed, one.tables()) == (seed, desired)
        assert await pair.sync("one") == Repairs()
        assert reaches(pair, A, B, C)


async def test_containers_keep_their_interfaces_when_the_data_path_changes(bare: Cluster) -> None:
    one = bare.nodes["one"]
    one.overlays.use_data_path(NO_ADDRESS, 1420)
    await bare.start()
    (away,) = one.tables()["vxlan"]

    one.overlays.use_data_path(IPv4Address(one.host.address), 1420)
    await bare.sync("one", verify=False)

    assert [away["local"], one.tables()["vxlan"][0]["local"]] == [str(NO_ADDRESS), one.host.address]
    assert reaches(bare, A, B)
    assert await one.overlays.mtu(bare.spec("one")) == 1370


async def test_a_network_with_a_duplicate_vni_fails_and_leaves_the_existing_one_intact(pair: Cluster) -> None:
    specs = [pair.spec("one"), *(pair.spec("one", network_id=name) for name in ("second", "third"))]
    overlays = pair.nodes["one"].overlays

    with pytest.raises(OverlayFailed, match=f"second: network {NETWORK} has VNI {VNI}.*and 1 more networks"):
        await overlays.sync(specs)

    found = await overlays.compare(specs[:2])
    assert {name: [each.kind for each in some] for name, some in found.items()} == {
        NETWORK: [],
        "second": ["namespace"],
    }
    assert reaches(pair, A, B)


async def test_a_container_can_join_a_network_whose_bridge_was_just_deleted(bare: Cluster) -> None:
    for name in bare.nodes:
        await bare.sync(name)
    bare.nodes["one"].run("ip", "link", "del", "br0")

    for each in (A, B):
        await bare.nodes[each.node].start(each)

    assert reaches(bare, A, B)


async def test_a_peer_update_is_not_blocked_or_undone_by_an_older_sync(pair: Cluster) -> None:
    overlays = pair.nodes["one"].overlays
    async with overlays._networks[NETWORK].lock:
        older = asyncio.create_task(pair.sync("one"))
        await asyncio.sleep(0)

        newer = pair.spec("one", peers=frozenset([pair.peer(C)]))
        assert await overlays.update_peers([newer], {NETWORK}, None)

    assert not (await older).drift
    assert await overlays.compare([newer]) == {NETWORK: []}
    assert not await overlays.update_peers([pair.spec("one", vni=VNI + 1)], {NETWORK}, None)
