"""Encrypted overlays: what is on the wire between the nodes, and what never is. Needs ESP in the kernel."""

import asyncio
import json
import re
import socket
import subprocess
import threading
from collections.abc import AsyncIterator
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path

import pytest
import pytest_asyncio
import yaml

from swarmlet.api.networks import ENCRYPTION_OVERHEAD
from swarmlet.network.netlink import xfrm
from swarmlet.network.netlink.rtnetlink import RouteSocket
from swarmlet.network.overlay.encryption import can_encrypt, spi_of
from swarmlet.network.overlay_spec import KeyUse, Repairs
from tests.ipvs.encrypted_overlay import (
    CANARY,
    ESP,
    ETH_P_ALL,
    IP_MTU_DISCOVER,
    IP_PMTUDISC_DO,
    A,
    B,
    Encrypted,
    Wire,
    generation,
)
from tests.network.namespace_hosts import RESPONSE_TIMEOUT_SECONDS, UDP, echo_request
from tests.network.overlaying import VNI, cluster

pytestmark = [pytest.mark.root, pytest.mark.asyncio(loop_scope="module")]
PORT = 4793
ROLE = Path(__file__).parents[2] / "ansible/roles/swarmlet/vars/main.yml"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def encrypted() -> AsyncIterator[Encrypted]:
    """Three hosts, of which two have the network."""
    async with cluster(A, B, nodes=("one", "two", "three")) as made:
        pair = Encrypted(made)
        await pair.start(generation(1))
        yield pair


@pytest_asyncio.fixture(loop_scope="module")
async def pair(encrypted: Encrypted) -> Encrypted:
    """As it was at first."""
    for name in ("one", "two"):
        await encrypted.sync(name, generation(1))
    assert encrypted.pings()
    return encrypted


async def test_this_kernel_can_encrypt() -> None:
    assert await can_encrypt() == ""


async def test_container_traffic_is_only_esp_on_the_underlay(pair: Encrypted) -> None:
    with pair.wire() as wire:
        assert pair.pings()
        pair.send_canary()
        _fill_the_mtu(pair)

        assert wire.protocols() == {ESP}
        assert not wire.has_canary()
        assert max(len(packet) for packet in wire.read()) <= 1500

    await pair.sync("one", generation(1))
    assert pair.node("one").overlays.key_use() == KeyUse(2, 0)
    with pair.node("one").host.run(lambda: RouteSocket(xfrm.NETLINK_XFRM)) as kernel:
        sent = {
            state.spi: state.sent for state in xfrm.list_states(kernel) if str(state.source) == "10.99.0.1"
        }
    assert sent[spi_of(IPv4Address("10.99.0.1"), 1)] > 10
    shown = pair.on("one", "xfrm", "state")
    assert len(re.findall("^src ", shown, re.M)) == 3
    assert f"spi {spi_of(IPv4Address('10.99.0.1'), 1):#010x} reqid {xfrm.REQUEST_ID}" in shown
    assert (
        "mode transport" in shown
        and "aead rfc4106(gcm(aes))" in shown
        and re.search(r"0x\w+ 128$", shown, re.M)
    )


async def test_no_plaintext_is_sent_while_keys_or_policies_are_missing(pair: Encrypted) -> None:
    for name in ("one", "two"):
        pair.on(name, "xfrm", "state", "flush")
        pair.node(name).restart()
        await pair.sync(name, None)
    with pair.wire() as wire:
        pair.send_canary()
        assert not wire.has_canary()
        assert UDP not in wire.protocols()
    for name in ("one", "two"):
        assert await pair.sync(name, generation(1), verify=False) == Repairs(changed=3)
    assert pair.pings()

    pair.on("one", "xfrm", "state", "flush")
    with pair.wire() as wire:
        pair.send_canary()
        assert not wire.has_canary()

    assert await pair.sync("one", generation(1)) == Repairs(drift={"xfrm_state": 3})
    assert pair.pings()
    for name in ("one", "two"):
        pair.on(name, "xfrm", "policy", "flush")
    with pair.wire() as wire:
        pair.send_canary()
        assert not wire.has_canary()
    for name in ("one", "two"):
        assert await pair.sync(name, generation(1)) == Repairs(drift={"xfrm_policy": 2})

    pair.firewall("iptables", "-F")
    assert await pair.sync("one", generation(1)) == Repairs(drift={"firewall": 1})
    with pair.wire() as wire:
        assert pair.pings()
        assert wire.protocols() == {ESP}
    assert await pair.sync("one", generation(1)) == Repairs()


async def test_unencrypted_incoming_packets_are_dropped(pair: Encrypted) -> None:
    mac = bytes.fromhex(B.mac.replace(":", ""))

    def receive() -> socket.socket:
        heard = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
        heard.bind(("eth0", ETH_P_ALL))
        return heard

    def send() -> None:
        frame = mac + bytes.fromhex("020000000001") + b"\x88\xb5" + CANARY
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            for port in (PORT, 4789):
                packet = b"\x08\0\0\0" + VNI.to_bytes(3, "big") + b"\0" + frame
                sender.sendto(packet, (pair.node("two").host.address, port))

    with pair.ends["two"].run(receive) as heard:
        pair.node("three").host.run(send)
        assert pair.pings()
        wire = Wire(heard)
        assert not wire.has_canary() and not any(CANARY in frame for frame in wire.frames)


async def test_a_firewall_that_the_ansible_role_opened_lets_encrypted_packets_in(pair):
    """They pass it twice: as ESP, and as what was inside of it."""
    openings = yaml.safe_load(ROLE.read_text())["swarmlet_ports"]
    rules = [
        ["iptables", "-A", "INPUT", "-j", "ACCEPT", "-p", each["protocol"], *to_port(each)]
        for each in openings
        # That of networks in clear text, which is the inventory's to choose.
        if "{{" not in each.get("port", "")
    ]
    pair.firewall("iptables", "-P", "INPUT", "DROP")
    try:
        before = pair.pings()
        for rule in rules:
            pair.firewall(*rule)

        assert (before, pair.pings()) == (False, True)
    finally:
        pair.firewall("iptables", "-P", "INPUT", "ACCEPT")
        pair.firewall("iptables", "-F", "INPUT")


def to_port(opening):
    return ["--dport", opening["port"].replace("-", ":")] if "port" in opening else []


async def test_key_rotation_loses_no_packet_whichever_node_rotates_first(pair: Encrypted) -> None:
    lost: list[int] = []
    stop = threading.Event()
    stream = threading.Thread(target=lambda: pair.ends["one"].run(lambda: _count_lost(stop, lost)))
    stream.start()
    try:
        for number, order in enumerate((("one", "two"), ("two", "one"), ("two", "one")), 2):
            for name in order:
                await pair.sync(name, generation(number), verify=False)
                await asyncio.sleep(0.1)
            for name in order:
                await pair.sync(name, generation(number))
    finally:
        stop.set()
        stream.join()

    sent, missing = lost
    assert sent > 20
    assert missing == 0
    assert len(re.findall("^src ", pair.on("one", "xfrm", "state"), re.M)) == 4


async def test_removing_the_last_encrypted_network_leaves_no_encryption_state(pair: Encrypted) -> None:
    """The last one, since the network is gone then."""
    await pair.node("one").overlays.sync(())

    assert pair.on("one", "xfrm", "state") == pair.on("one", "xfrm", "policy") == ""
    assert "SWARMLET" not in pair.firewall("iptables-save")


def _count_lost(stop: threading.Event, lost: list[int]) -> None:
    """Asks for echoes until told to stop; notes how many were sent and how many are missing."""
    sent = 0
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as icmp:
        icmp.settimeout(RESPONSE_TIMEOUT_SECONDS)
        answered: set[bytes] = set()
        while not stop.is_set() or sent < 1:
            sent += 1
            icmp.sendto(echo_request(7, sent), (B.address, 0))
            stop.wait(0.01)
        icmp.settimeout(1.0)
        with suppress(TimeoutError):
            while len(answered) < sent:
                packet = icmp.recv(2048)
                if packet[20] == 0:
                    answered.add(packet[26:28])
    lost[:] = [sent, sent - len(answered)]


def _fill_the_mtu(pair: Encrypted) -> None:
    """The largest packets that the containers may send arrive whole."""
    end = pair.ends["one"].namespace.path.name
    words = ["ip", "-n", end, "-j", "link", "show", "eth0"]
    mtu = json.loads(subprocess.run(words, check=True, capture_output=True, text=True).stdout)[0]["mtu"]
    assert mtu == 1500 - 50 - ENCRYPTION_OVERHEAD

    def listen() -> socket.socket:
        listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        listener.bind(("0.0.0.0", 7778))
        listener.settimeout(RESPONSE_TIMEOUT_SECONDS)
        return listener

    def send() -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, IP_PMTUDISC_DO)
            for less in range(4):
                sender.sendto(bytes(mtu - 28 - less), (B.address, 7778))

    with pair.ends["two"].run(listen) as listener:
        pair.ends["one"].run(send)
        assert [len(listener.recv(65536)) for _ in range(4)] == [mtu - 28 - less for less in range(4)]
