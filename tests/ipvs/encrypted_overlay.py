"""An encrypted overlay between two hosts, and its keys."""

import socket
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from ipaddress import IPv4Address

from swarmlet.network.overlay_spec import EncryptionKeys, Repairs
from tests.network.namespace_hosts import Client, Host
from tests.network.overlaying import Cluster, Container, Node

A, B = Container("one", 5), Container("two", 6)
CANARY = b"the canary sings in clear text"
SECRETS = {clock: bytes([clock]) * 32 for clock in range(1, 9)}
ETH_P_ALL, IP_MTU_DISCOVER, IP_PMTUDISC_DO = 3, 10, 2
ESP = 50


def generation(number: int) -> EncryptionKeys:
    """Returns the key ring with key `number` as the primary, plus the previous and the next key."""
    return EncryptionKeys(
        number, {clock: SECRETS[clock] for clock in (number - 1, number, number + 1) if clock}
    )


@dataclass
class Wire:
    """A packet capture on the underlay interface of host one."""

    listening: socket.socket
    frames: list[bytes] = field(default_factory=list)

    def read(self) -> list[bytes]:
        """Returns the IPv4 packets captured so far."""
        self.listening.setblocking(False)
        while True:
            try:
                frame = self.listening.recv(65536)
            except BlockingIOError:
                return [captured[14:] for captured in self.frames if captured[12:14] == b"\x08\x00"]
            self.frames.append(frame)

    def protocols(self) -> set[int]:
        return {packet[9] for packet in self.read()}

    def has_canary(self) -> bool:
        return any(CANARY in packet for packet in self.read())


class Encrypted:
    """An encrypted overlay between two hosts, with one container on each."""

    def __init__(self, made: Cluster) -> None:
        self.made = made
        self.ends: Mapping[str, Host] = {}

    async def sync(
        self, name: str, keys: EncryptionKeys | None, *, verify: bool = True, encrypted: bool = True
    ) -> Repairs:
        node = self.made.nodes[name]
        spec = self.made.spec(name, encrypted=encrypted)
        own = IPv4Address(node.host.address)
        return await node.overlays.sync([spec], underlay=own, keys=keys, verify=verify)

    async def start(self, keys: EncryptionKeys | None) -> None:
        for name in ("one", "two"):
            await self.sync(name, keys)
        self.ends = {
            container.node: await self.made.nodes[container.node].start(container) for container in (A, B)
        }

    def pings(self) -> bool:
        return Client(self.ends["one"]).pings(B.address) and Client(self.ends["two"]).pings(A.address)

    def send_canary(self) -> None:
        """Sends CANARY over UDP from each container to the other."""

        def send(to: str) -> None:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
                for _ in range(5):
                    sender.sendto(CANARY, (to, 7777))

        self.ends["one"].run(lambda: send(B.address))
        self.ends["two"].run(lambda: send(A.address))

    def node(self, name: str) -> Node:
        return self.made.nodes[name]

    def on(self, name: str, *words: str) -> str:
        """Runs `ip` in the host's namespace, and returns its output."""
        command = ["ip", "-n", self.node(name).host.namespace.path.name, *words]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def firewall(self, *words: str) -> str:
        """Runs a firewall command on host one, and returns its output."""
        return self.node("one").host.run(lambda: subprocess.check_output(words, text=True))

    @contextmanager
    def wire(self) -> Iterator[Wire]:
        def listen() -> socket.socket:
            listening = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
            listening.bind(("eth0", ETH_P_ALL))
            return listening

        with self.node("one").host.run(listen) as listening:
            yield Wire(listening)
