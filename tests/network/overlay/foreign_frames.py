"""Two nodes with an overlay, and senders that wrap datagrams for one of its containers in VXLAN."""

import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.networks import ENCRYPTED_DATA_PATH_PORT, VXLAN_PORT
from swarmlet.network.diagnostics.probes import internet_checksum
from swarmlet.network.netfilter.libnftables import Nft
from swarmlet.network.overlay.frame_filter import Senders
from swarmlet.network.overlay_spec import EncryptionKeys
from tests.network.namespace_hosts import RESPONSE_TIMEOUT_SECONDS, Client, Host, ip_batch
from tests.network.overlaying import VNI, A, B, Cluster, cluster

NODES = ("one", "two")
_PORT = 7000
_UDP_SEGMENT = 103


@dataclass
class Scene:
    """A runs on node one and B on node two. "near" and "far" are other containers of these nodes."""

    made: Cluster
    port: int
    listener: socket.socket

    def host(self, name: str) -> Host:
        return self.made.segment.hosts[name]

    def ip(self, name: str, *lines: str) -> None:
        ip_batch(self.host(name).namespace.path.name, list(lines))

    def nft(self, name: str, commands: str) -> None:
        self.host(name).run(lambda: Nft().run(commands))

    def translate(self, name: str, rule: str) -> None:
        """Adds a source NAT rule to the host."""
        chain = "add chain ip test out { type nat hook postrouting priority 100; }"
        self.nft(name, f"add table ip test\n{chain}\nadd rule ip test out {rule}")

    def serve_over_other_vxlan(self, server: str) -> str:
        """Joins node one and this host by VXLAN devices of their own. Returns the address of its port 80."""
        for number, (name, peer) in enumerate((("one", server), (server, "one")), 1):
            device = f"type vxlan id {VNI + 1} dstport {VXLAN_PORT} remote {self.host(peer).address}"
            self.ip(name, f"link add other up {device}", f"addr add 10.77.0.{number}/24 dev other")
        self.made.segment.serve(self.host(server), 80)
        return "10.77.0.2"

    async def admit(self, *others: str, only_nodes: bool = True) -> None:
        """Gives both nodes the addresses that they report, and `others`, as the leader would."""
        entries = [pb.NodeAddress(other_addresses=others)]
        overlays = [self.made.nodes[name].overlays for name in NODES]
        for node in overlays:
            await node.sync_filter()
            entries.append(pb.NodeAddress(other_addresses=node.host_addresses))
        for node in overlays:
            await node.admit(Senders.of(entries, only_nodes=only_nodes))
            assert (await node.filter_status())[1] == ""

    def arrives(self, sender: str, to: str = "", *, source: str = "", is_hidden: bool = False) -> bool:
        """Whether A gets a frame that a program on this host sends to A's node.

        `is_hidden`: it follows a frame with another VXLAN id, in one packet that the kernel splits later.
        """
        frame = _frame(VNI)
        with self.host(sender).run(_udp_socket) as sock, suppress(PermissionError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            sock.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
            sock.bind((source, 0))
            if is_hidden:
                sock.setsockopt(socket.SOL_UDP, _UDP_SEGMENT, len(frame))
                frame = _frame(VNI + 1) + frame
            sock.sendto(frame, (to or self.host("one").address, self.port))
        # B's own datagram marks the end, and shows that the overlay works.
        with self.made.nodes["two"].containers[B.address].run(_udp_socket) as sock:
            sock.sendto(b"end", (A.address, _PORT))
        return bool(list(iter(lambda: self.listener.recv(99), b"end")))


@asynccontextmanager
async def scene_of(*, keys: EncryptionKeys | None = None) -> AsyncIterator[Scene]:
    """Yields the scene without a filter. With `keys`, the overlay is encrypted."""
    async with cluster(A, B, nodes=(*NODES, "stranger", "near", "far")) as made:
        for container in (A, B):
            node, spec = made.nodes[container.node], made.spec(container.node, encrypted=bool(keys))
            await node.overlays.sync([spec], underlay=IPv4Address(node.host.address), keys=keys)
            await node.start(container)
        with made.nodes["one"].containers[A.address].run(_udp_socket) as listener:
            listener.bind(("", _PORT))
            listener.settimeout(RESPONSE_TIMEOUT_SECONDS)
            scene = Scene(made, ENCRYPTED_DATA_PATH_PORT if keys else VXLAN_PORT, listener)
            _move_behind(scene, "near", "one", "br-0123456789ab")
            _move_behind(scene, "far", "two", "docker_gwbridge")
            yield scene


def _move_behind(scene: Scene, name: str, node: str, bridge: str) -> None:
    """Makes a host a container on one of the node's bridges, as an engine would."""
    scene.ip(
        node,
        f"link add {bridge} up type bridge",
        f"addr add 172.18.0.1/16 dev {bridge}",
        f"link add veth0 up master {bridge} type veth peer eth1 netns {scene.host(name).namespace.path.name}",
    )
    uplink = ("link set eth1 up", "addr add 172.18.0.2/16 dev eth1", "route add default via 172.18.0.1")
    scene.ip(name, "link set eth0 down", *uplink)
    scene.translate(node, "ip saddr 172.18.0.0/16 masquerade")
    for setting, value in (("ip_forward", "1"), ("conf/all/rp_filter", "2")):
        scene.host(node).run(partial(Path("/proc/sys/net/ipv4", setting).write_text, value))
    assert Client(scene.host(name)).pings(scene.host("one").address)


def _udp_socket() -> socket.socket:
    return socket.socket(type=socket.SOCK_DGRAM)


def _frame(vni: int) -> bytes:
    """Returns the payload of a VXLAN packet with a datagram from B to A."""
    udp = struct.pack("!HHHH", _PORT, _PORT, 8 + len(b"foreign"), 0) + b"foreign"
    start = struct.pack("!BBHHHBB", 0x45, 0, 20 + len(udp), 1, 0, 64, socket.IPPROTO_UDP)
    ends = socket.inet_aton(B.address) + socket.inet_aton(A.address)
    header = start + internet_checksum(start + ends).to_bytes(2) + ends
    ethernet = bytes.fromhex((A.mac + B.mac).replace(":", "") + "0800")
    return struct.pack("!II", 8 << 24, vni << 8) + ethernet + header + udp
