"""Overlays with real packets: connectivity, MTU, attachments and syncs."""

import asyncio
import errno
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, ip_interface
from pathlib import Path

import pytest

from swarmlet.api.errors import NotFound
from swarmlet.network.attachments import Endpoint
from swarmlet.network.netlink.rtnetlink import NetlinkRequest, Refusal, RouteSocket
from swarmlet.network.overlay.overlays import Overlays, can_overlay
from swarmlet.network.overlay_spec import OverlayFailed, OverlaySpec, OverlayUnsupported, Repairs
from swarmlet.network.reattach import plug_in_again
from tests.network.namespace_hosts import UDP, Host, ip
from tests.network.overlay.overlay_contract import (
    PORT,
    list_links,
    pytestmark,
    test_a_restarted_daemon_adopts_overlays_and_removes_stale_interfaces,
    test_containers_on_two_hosts_connect_over_ipv6,
)
from tests.network.overlaying import (
    NETWORK,
    NOBODY,
    VNI,
    A,
    B,
    C,
    Cluster,
    Container,
    cluster,
    container,
    port_of,
    reaches,
)

__all__ = [
    "pytestmark",
    "test_a_restarted_daemon_adopts_overlays_and_removes_stale_interfaces",
    "test_containers_on_two_hosts_connect_over_ipv6",
]

IP_MTU_DISCOVER, IP_PMTUDISC_DO, IP_MTU = 10, 2, 14


async def test_containers_on_three_hosts_reach_each_other() -> None:
    everyone = [Container("one", 5), Container("two", 6), Container("three", 7), Container("three", 8)]
    async with cluster(*everyone, nodes=("one", "two", "three")) as made:
        hosts = await made.start()
        for host in hosts:
            made.segment.serve(host, PORT)

        responses = {
            (sender.address, receiver.address): container(made, sender).send_request(receiver.address, PORT)
            for sender in everyone
            for receiver in everyone
            if sender != receiver
        }

        assert responses == {(of, to): (to, of) for of, to in responses}


async def test_the_gateway_answers_on_every_node(pair: Cluster) -> None:
    assert container(pair, A).pings("10.0.1.1")
    assert container(pair, B).pings("10.0.1.1")


async def test_broadcasts_and_packets_for_unknown_addresses_stay_on_the_host(pair: Cluster) -> None:
    sender, receiver = container(pair, A), pair.segment.hosts["two"]
    assert reaches(pair, A, B)
    listening = receiver.run(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(0x0800)))
    with listening:
        # One that nobody has, one that has a neighbour entry of the container's own, and a broadcast.
        ip(
            "-n",
            sender.host.namespace.path.name,
            "neigh",
            "add",
            "10.0.1.98",
            "lladdr",
            NOBODY,
            "dev",
            "eth0",
        )
        for address in ("10.0.1.98", "10.0.1.99", "10.0.1.255"):
            sender.host.run(lambda to=address: _send_datagram(to))  # type: ignore[misc]
        sender.host.run(lambda: _send_datagram(B.address))

        payloads = _payloads_until(listening, B.address)

    assert payloads == [B.address]


async def test_the_mtu_is_the_underlays_minus_the_vxlan_headers(bare: Cluster) -> None:
    ip("-n", bare.segment.hosts["one"].namespace.path.name, "link", "set", "eth0", "mtu", "1400")
    hosts = await bare.start()

    assert [_mtu(host) for host in hosts] == [1350, 1450]


async def test_without_peers_the_mtu_follows_the_nodes_own_interface(bare: Cluster) -> None:
    one = bare.nodes["one"]
    ip("-n", one.host.namespace.path.name, "link", "set", "eth0", "mtu", "1400")
    own = IPv4Address(one.host.address)

    await one.overlays.sync([bare.spec("one", peers=frozenset())], underlay=own)

    assert _mtu(await one.start(A)) == 1350


@pytest.mark.parametrize("kind", ["unreachable", "blackhole", "prohibit"])
async def test_a_container_starts_while_a_peer_has_no_usable_route(bare: Cluster, kind: str) -> None:
    one, two = bare.segment.hosts["one"], bare.segment.hosts["two"]
    ip("-n", one.namespace.path.name, "route", "add", kind, f"{two.address}/32")

    assert [_mtu(host) for host in await bare.start()] == [1450, 1450]


async def test_a_network_can_set_its_own_mtu(bare: Cluster) -> None:
    await bare.sync("one", mtu=1280)

    assert _mtu(await bare.nodes["one"].start(A)) == 1280


async def test_path_mtu_discovery_works_after_the_underlays_mtu_shrinks(pair: Cluster) -> None:
    for name in ("one", "two"):
        ip("-n", pair.segment.hosts[name].namespace.path.name, "link", "set", "eth0", "mtu", "1400")
        await pair.sync(name)
    receiver = pair.nodes["two"].containers[B.address]
    listener = receiver.run(lambda: socket.create_server((B.address, PORT)))

    with container(pair, A).connect(B.address, PORT, UDP) as datagrams:
        datagrams.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, IP_PMTUDISC_DO)
        assert await asyncio.to_thread(_refused_size, datagrams, 1400)
        assert datagrams.getsockopt(socket.IPPROTO_IP, IP_MTU) == 1350
    with listener, container(pair, A).connect(B.address, PORT) as sender:
        accepted, _ = listener.accept()
        with accepted:
            accepted.settimeout(10)
            sender.sendall(bytes(200_000))

            assert _read(accepted, 200_000) == 200_000


async def test_a_peer_that_moves_to_another_host_is_reached_there() -> None:
    async with cluster(A, B, nodes=("one", "two", "three")) as made:
        await made.start()
        assert reaches(made, A, B)
        await made.nodes["two"].overlays.detach(NETWORK, B.mac)
        moved = Container("three", B.number)
        made.containers[1] = moved

        for name in made.nodes:
            await made.sync(name, verify=False)
        await made.nodes["three"].start(moved)

        assert reaches(made, A, moved)


async def test_a_host_whose_address_changes_is_reached_at_the_new_address(pair: Cluster) -> None:
    host = pair.segment.hosts["two"].namespace.path.name
    ip("-n", host, "addr", "add", "10.99.0.77/24", "dev", "eth0")
    ip("-n", host, "addr", "del", "10.99.0.2/24", "dev", "eth0")
    ip("-n", host, "addr", "replace", "10.99.0.77/24", "dev", "eth0")
    moved = frozenset(pair.peer(each, vtep="10.99.0.77") for each in (B, C))

    await pair.sync("one", peers=moved, verify=False)
    await pair.sync("two")

    assert reaches(pair, A, B, C)


async def test_networks_that_are_no_longer_desired_are_removed_completely(pair: Cluster) -> None:
    one = pair.nodes["one"]
    stray = Path("/run/netns") / one.overlays.namespace_name(4999)
    stray.touch()
    other = stray.with_name(stray.name.replace("4999", "other"))
    other.touch()
    await one.overlays.close()
    one.restart()

    repairs = await one.overlays.sync(())

    assert repairs == Repairs(changed=2)
    assert not stray.exists()
    assert other.exists()
    other.unlink()
    assert not (Path("/run/netns") / one.namespace).exists()
    assert "eth0" not in list_links(one.containers[A.address])


async def test_a_network_whose_vni_changes_is_recreated(bare: Cluster) -> None:
    old = Path("/run/netns") / bare.nodes["one"].namespace
    await bare.sync("one")
    for name in bare.nodes:
        await bare.sync(name, vni=4200)
    for each in bare.containers:
        await bare.nodes[each.node].start(each)

    assert reaches(bare, A, B)
    assert not old.exists()


async def test_vxlan_uses_the_swarms_data_path_port(bare: Cluster) -> None:
    """As where other equipment has the usual one. A daemon that did not know finds it changed."""
    await bare.sync("one")
    for name in bare.nodes:
        await bare.sync(name, port=7789)
    for each in bare.containers:
        await bare.nodes[each.node].start(each)

    assert reaches(bare, A, B)
    assert {node.tables()["vxlan"][0]["port"] for node in bare.nodes.values()} == {7789}


async def test_two_daemons_on_one_host_leave_each_others_overlays_alone(bare: Cluster) -> None:
    host = bare.segment.hosts["one"].namespace.path
    other = Overlays("another", host=host)
    try:
        await bare.sync("one")
        await other.sync([bare.spec("one", vni=4300)])
        first = await bare.nodes["one"].overlays.attach(NETWORK, A.mac)
        second = await other.attach(NETWORK, A.mac)
        gone = await other.sync(())

        assert first != second
        assert gone == Repairs(changed=1)
        assert (await bare.sync("one", attachments=frozenset())) == Repairs()
        with pytest.raises(OverlayFailed, match=f"network {NETWORK}: VNI {VNI} on UDP port 4789 is in use"):
            await other.sync([bare.spec("one")])
    finally:
        await other.sync(())
        await other.close()


async def test_a_sync_leaves_foreign_devices_alone(pair: Cluster) -> None:
    one = pair.nodes["one"]
    one.run("ip", "link", "add", "mine", "type", "bridge")
    one.run("ip", "neigh", "add", "10.7.0.1", "lladdr", NOBODY, "dev", "mine", "nud", "permanent")

    repairs = await pair.sync("one")

    assert repairs == Repairs()
    assert "mine" in {name for name, *_ in one.tables()["links"]}


async def test_a_partial_sync_writes_only_the_changes_and_leaves_the_rest_to_the_full_sync(
    bare: Cluster,
) -> None:
    await bare.start()
    one = bare.nodes["one"]
    one.run("ip", "neigh", "del", B.address, "dev", "vxlan0")
    bare.containers.append(C)

    added = await bare.sync("one", verify=False)
    mended = await bare.sync("one")
    bare.containers.remove(C)
    removed = await bare.sync("one", verify=False)

    assert (added, removed) == (Repairs(changed=2), Repairs(changed=2))
    assert mended == Repairs(drift={"neighbour": 1})
    assert await bare.sync("one") == Repairs()


async def test_a_partial_sync_recreates_a_missing_vxlan_device(bare: Cluster) -> None:
    await bare.start()
    bare.nodes["one"].run("ip", "link", "del", "vxlan0")
    bare.containers.append(C)

    repairs = await bare.sync("one", verify=False)

    assert repairs.drift == {"vxlan": 1}
    assert await bare.sync("one") == Repairs()
    assert reaches(bare, A, B)


async def test_an_interface_that_was_removed_is_reported_until_it_is_detached(pair: Cluster) -> None:
    one = pair.nodes["one"]
    one.run("ip", "link", "del", await port_of(pair))

    assert (await pair.sync("one")).lost == {(NETWORK, A.mac)}
    await one.overlays.detach(NETWORK, A.mac)
    assert (await pair.sync("one", attachments=frozenset())).lost == frozenset()


async def test_a_container_whose_interface_was_removed_is_reattached(pair: Cluster) -> None:
    one = pair.nodes["one"]
    place = one.containers[A.address].namespace.path
    ip("-n", place.name, "link", "del", "eth0")
    joined = [
        Endpoint("e1", NETWORK, f"{A.address}/24", str(place)),
        Endpoint("e2", NETWORK, "10.0.1.77/24", str(place)),
    ]
    lost = (await pair.sync("one")).lost
    host = one.host.namespace.path

    assert await plug_in_again(one.overlays.attach, lost, joined, host=host) == 1
    assert reaches(pair, A, B, C) and reaches(pair, B, A)
    assert (await pair.sync("one")).lost == frozenset()
    assert await plug_in_again(one.overlays.attach, frozenset(), joined, host=host) == 0


async def test_a_container_that_is_gone_is_not_reattached(pair: Cluster) -> None:
    one = pair.nodes["one"]
    lost = {(NETWORK, A.mac)}
    for sandbox in ("", "/run/netns/that-was"):
        joined = [Endpoint("e1", NETWORK, f"{A.address}/24", sandbox)]

        assert await plug_in_again(one.overlays.attach, lost, joined, host=one.host.namespace.path) == 0

    assert reaches(pair, A, B)


async def test_attaching_again_returns_the_unused_interface_or_a_new_one(pair: Cluster) -> None:
    one = pair.nodes["one"]
    waiting = Container("one", 9)
    name = await one.overlays.attach(NETWORK, waiting.mac)

    assert await one.overlays.attach(NETWORK, waiting.mac) == name
    await one.start(waiting)
    # The engine lost track of it and asks for the same container again.
    await one.start(waiting)

    assert reaches(pair, A, waiting)


async def test_detaching_twice_or_without_an_attachment_is_no_error(pair: Cluster) -> None:
    one = pair.nodes["one"]

    for _ in range(2):
        await one.overlays.detach(NETWORK, A.mac)
        await one.overlays.detach("unknown", A.mac)

    assert "eth0" not in list_links(one.containers[A.address])
    assert await pair.sync("one", attachments=frozenset()) == Repairs()


async def test_attaching_to_a_network_missing_on_the_node_raises_a_clear_error(bare: Cluster) -> None:
    with pytest.raises(NotFound, match="network net1 is not on this node"):
        await bare.nodes["one"].overlays.attach(NETWORK, A.mac)


async def test_a_sync_that_the_kernel_fails_half_way_is_completed_by_the_next_sync(
    bare: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = bare.nodes["one"]
    other = OverlaySpec("net2", VNI + 1, frozenset([ip_interface("10.0.2.1/24")]))
    specs = [bare.spec("one"), other]
    for refused in range(14):
        with monkeypatch.context() as broken:
            broken.setattr(RouteSocket, "apply", _refusing(refused))
            with pytest.raises(OverlayFailed, match=r"network net[12]: .*: No buffer space available"):
                await one.overlays.sync(specs)

        await one.overlays.sync(specs)

        assert (refused, await one.overlays.compare(specs)) == (refused, {NETWORK: [], "net2": []})
        await one.overlays.sync(())


async def test_a_daemon_killed_half_way_resumes_after_its_restart(
    bare: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = bare.nodes["one"]
    for after in range(16):
        with monkeypatch.context() as broken:
            broken.setattr(RouteSocket, "apply", _refusing(after, and_all_after=True))
            with suppress(OverlayFailed):
                await bare.sync("one")
                await one.overlays.attach(NETWORK, A.mac)
        await one.overlays.close()
        one.restart()

        await bare.sync("one")
        name = await one.overlays.attach(NETWORK, A.mac)

        assert (after, await one.overlays.compare([bare.spec("one")])) == (after, {NETWORK: []})
        assert name in list_links(one.host)
        await one.overlays.sync(())
        assert list_links(one.host) == ["lo", "eth0"]


async def test_a_sync_keeps_interfaces_that_are_attached_concurrently(bare: Cluster) -> None:
    one = bare.nodes["one"]
    others = [Container("one", number) for number in range(20, 30)]
    nobody: frozenset[str] = frozenset()
    await bare.sync("one", attachments=nobody)

    syncs = [bare.sync("one", attachments=nobody, verify=turn % 2 == 0) for turn in range(10)]
    attached = [one.overlays.attach(NETWORK, each.mac) for each in others]
    results = await asyncio.gather(*syncs, *attached)

    names = {name for name in results if isinstance(name, str)}
    assert len(names) == len(others)
    assert names <= set(list_links(one.host))


async def test_two_addresses_of_one_container_are_two_peers_of_one_mac() -> None:
    async with cluster(A, B) as made:
        await made.start()
        second = Container("two", 16)
        peer = made.peer(second)
        peers = made.spec("one").peers | {type(peer)(peer.address, B.mac, peer.vtep)}
        inside = made.nodes["two"].containers[B.address].namespace.path.name
        ip("-n", inside, "addr", "add", f"{second.address}/24", "dev", "eth0")

        await made.sync("one", peers=peers, verify=False)

        assert reaches(made, A, B, second)


async def test_the_overlay_support_check_passes_on_this_machine() -> None:
    assert await can_overlay() == ""


@pytest.mark.skipif(shutil.which("setpriv") is None, reason="setpriv is not installed")
@pytest.mark.parametrize("missing", ["net_admin", "sys_admin"])
async def test_without_root_the_overlay_support_check_reports_what_is_missing(missing: str) -> None:
    script = (
        "import asyncio\n"
        "from swarmlet.network.overlay.overlays import Overlays, can_overlay\n"
        "from swarmlet.network.overlay_spec import OverlaySpec\n"
        "print(asyncio.run(can_overlay()))\n"
        "asyncio.run(Overlays('nobody').sync([OverlaySpec('net1', 4999)]))\n"
    )
    without = ["setpriv", "--bounding-set", f"-{missing}", "--inh-caps", f"-{missing}"]

    done = await asyncio.to_thread(
        subprocess.run, [*without, sys.executable, "-c", script], capture_output=True, text=True, check=False
    )
    with_root = Overlays("nobody")
    await with_root.sync(())
    await with_root.close()

    assert "need root (CAP_NET_ADMIN" in done.stdout
    assert OverlayUnsupported.__name__ in done.stderr.splitlines()[-1]


def _mtu(host: Host) -> int:
    words = ["ip", "-n", host.namespace.path.name, "-o", "link", "show", "eth0"]
    shown = subprocess.run(words, capture_output=True, text=True, check=True).stdout.split()
    return int(shown[shown.index("mtu") + 1])


def _send_datagram(address: str) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        sender.sendto(b"payload", (address, PORT))


def _payloads_until(listening: socket.socket, last: str) -> list[str]:
    """Destinations of the datagrams in the VXLAN packets that arrive, up to one."""
    listening.settimeout(10)
    seen: list[str] = []
    while last not in seen:
        frame = listening.recv(2048)
        inner = frame[14 + 20 + 8 + 8 :]
        if frame[36:38] == (4789).to_bytes(2, "big"):
            seen.append(socket.inet_ntoa(inner[30:34]) if inner[12:14] == b"\x08\x00" else inner[:12].hex())
    return seen


def _refused_size(datagrams: socket.socket, size: int) -> bool:
    """Whether the sender's kernel comes to know that this is too large; packets by themselves are lost."""
    deadline = time.monotonic() + 10
    while time.monotonic() < deadline:
        try:
            datagrams.send(bytes(size))
        except ConnectionRefusedError:
            continue
        except OSError as error:
            return error.errno == errno.EMSGSIZE
        time.sleep(0.05)
    return False


def _read(connection: socket.socket, size: int) -> int:
    got = 0
    while got < size:
        data = connection.recv(65536)
        if not data:
            break
        got += len(data)
    return got


def _refusing(
    number: int, *, and_all_after: bool = False
) -> Callable[[RouteSocket, Sequence[NetlinkRequest]], list[Refusal]]:
    """`RouteSocket.apply` that refuses the change with this number, and does the others."""
    seen = 0
    real = RouteSocket.apply

    def apply(self: RouteSocket, changes: Sequence[NetlinkRequest]) -> list[Refusal]:
        nonlocal seen
        refusals: list[Refusal] = []
        for change in changes:
            if seen == number or (and_all_after and seen > number):
                refusals.append(Refusal(change, 105, "No buffer space available"))
            else:
                refusals += real(self, [change])
            seen += 1
        return refusals

    return apply
