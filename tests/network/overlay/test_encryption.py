"""Encrypted overlays on a kernel that may lack ESP: the reason is reported, and nothing is sent."""

import socket
import subprocess
from ipaddress import IPv4Address
from pathlib import Path
from unittest.mock import Mock

import pytest

from swarmlet.api.networks import WITHOUT_ENCRYPTION
from swarmlet.network.netlink import namespaces, xfrm
from swarmlet.network.netlink.rtnetlink import RouteSocket
from swarmlet.network.netlink.xfrm import NETLINK_XFRM, Policy
from swarmlet.network.overlay.encryption import can_encrypt
from swarmlet.network.overlay_spec import EncryptionKeys, OverlayFailed
from tests.network.namespace_hosts import can_make_namespaces
from tests.network.overlaying import NETWORK, Container, cluster, has_esp

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="network namespaces need root"),
]

PORT = 4793
A, B = Container("one", 5), Container("two", 6)
KEYS = EncryptionKeys(1, {1: bytes(32), 2: bytes([2]) * 32})


def test_ip_xfrm_lists_the_installed_policies() -> None:
    shown: list[str] = []

    def make_and_show() -> None:
        with RouteSocket(NETLINK_XFRM) as kernel:
            policies = [Policy(outgoing=True, port=PORT), Policy(outgoing=False, port=PORT)]
            assert kernel.apply([xfrm.set_policy(each) for each in policies]) == []
            shown.append(subprocess.check_output(["ip", "xfrm", "policy"], text=True))
            assert sorted(xfrm.list_policies(kernel), key=str) == [
                (each, True) for each in reversed(policies)
            ]
            # Set again it is the same one, and removed again it is no error.
            assert kernel.apply([xfrm.set_policy(policies[0])] + 2 * [xfrm.remove_policy(policies[0])]) == []
            shown.append(subprocess.check_output(["ip", "xfrm", "policy"], text=True))

    namespaces.scratch(make_and_show)

    for direction in ("in", "out"):
        lines = (
            f"src 0.0.0.0/0 dst 0.0.0.0/0 proto udp dport {PORT} ",
            f"\tdir {direction} priority 1000 ptype main ",
            "\ttmpl src 0.0.0.0 dst 0.0.0.0",
            "\t\tproto esp reqid 7567212 mode transport",
        )
        assert "\n".join(lines) in shown[0]
    assert shown[1].count("dir in") == 1
    assert "dir out" not in shown[1]


@pytest.mark.skipif(has_esp(), reason="this kernel has ESP")
async def test_a_kernel_without_esp_support_is_reported() -> None:
    reason = await can_encrypt()

    assert reason.startswith(
        f"{WITHOUT_ENCRYPTION}: the kernel has no ESP with AES-GCM (modules esp4 and gcm): "
    )


@pytest.mark.skipif(has_esp(), reason="this kernel has ESP")
async def test_an_encrypted_network_that_cannot_encrypt_sends_nothing() -> None:
    async with cluster(A, B) as made:
        for name, node in made.nodes.items():
            spec, own = made.spec(name, encrypted=True), IPv4Address(node.host.address)
            with pytest.raises(OverlayFailed, match=r"adding the key for 10\.99\.0\.."):
                await node.overlays.sync([spec], underlay=own, keys=KEYS)
        end = await made.nodes["one"].start(A)
        host = made.nodes["one"].host

        with host.run(_listen) as wire:
            end.run(_send)
            host.run(_end)
            assert _last(wire)

        found = await made.nodes["one"].overlays.compare([made.spec("one", encrypted=True)])
        assert {each.kind for each in found[NETWORK]} == {"xfrm_state"}


@pytest.mark.skipif(has_esp(), reason="this kernel has ESP")
async def test_an_encrypted_network_is_shut_off_or_not_made_while_its_policies_cannot_be_written() -> None:
    async with cluster(A, B) as made:
        one = made.nodes["one"]
        spec = made.spec("one", encrypted=True)
        with pytest.raises(OverlayFailed, match="adding the key"):
            await one.overlays.sync([spec], underlay=IPv4Address(one.host.address), keys=KEYS)
        one.overlays._encryption.require = Mock(side_effect=OverlayFailed("no policies"))

        with pytest.raises(OverlayFailed, match="no policies"):
            await one.overlays.sync([spec], underlay=IPv4Address(one.host.address), keys=KEYS)
        with pytest.raises(OverlayFailed, match="need the node's own address"):
            await made.sync("two", encrypted=True)

        assert {name: is_up for name, is_up, *_ in one.tables()["links"]}["vxlan0"] is False
        assert not Path("/run/netns", made.nodes["two"].namespace).exists()


def _listen() -> socket.socket:
    listening = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
    listening.bind(("eth0", 3))
    listening.settimeout(10)
    return listening


def _send() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        for _ in range(3):
            sender.sendto(b"canary", (B.address, 7777))


def _end() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.sendto(b"the end", ("10.99.0.2", 7777))


def _last(wire: socket.socket) -> bool:
    """Reads until the end; whether nothing of the containers' came before."""
    while True:
        frame = wire.recv(2048)
        if b"canary" in frame or frame[36:38] == PORT.to_bytes(2, "big"):
            return False
        if b"the end" in frame:
            return True
