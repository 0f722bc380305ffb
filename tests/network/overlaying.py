"""Hosts with overlays between them, and namespaces as containers on those. Needs root."""

import gzip
import json
import os
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from ipaddress import IPv4Address, ip_interface
from itertools import count
from pathlib import Path
from typing import Any

from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.overlay.overlays import Overlays
from swarmlet.network.overlay_spec import OverlayPeer, OverlaySpec, Repairs
from tests.network.namespace_hosts import Client, Host, Segment, ip, segment

NETWORK = "net1"
VNI = 4100
_numbers = count(1)


def has_esp() -> bool:
    """Returns whether this kernel is built with ESP, or True if its configuration is unreadable."""
    try:
        config = gzip.decompress(Path("/proc/config.gz").read_bytes()).decode()
    except OSError:
        return True
    return "\nCONFIG_INET_ESP=" in config


@dataclass(frozen=True)
class Container:
    """A container on the test network, with the address 10.0.1.NUMBER."""

    node: str
    number: int

    @property
    def address(self) -> str:
        return f"10.0.1.{self.number}"

    @property
    def mac(self) -> str:
        return f"02:42:0a:00:01:{self.number:02x}"


@dataclass
class Node:
    """A host with a daemon's overlays, and the containers that it started."""

    host: Host
    owner: str
    overlays: Overlays
    stack: ExitStack
    containers: dict[str, Host] = field(default_factory=dict)

    @property
    def namespace(self) -> str:
        """The name of the overlay's network namespace."""
        return self.overlays.namespace_name(VNI)

    def restart(self) -> None:
        """Simulates a daemon restart: a new `Overlays` finds the kernel's state unchanged."""
        self.overlays = Overlays(self.owner, host=self.host.namespace.path)

    async def start(self, container: Container) -> Host:
        """Attaches a new namespace to the overlay, as an engine does for a container, and returns it."""
        name = await self.overlays.attach(NETWORK, container.mac)
        holder = self.stack.enter_context(_namespace())
        ip("-n", self.host.namespace.path.name, "link", "set", name, "netns", holder, "name", "eth0")
        ip("-n", holder, "addr", "add", f"{container.address}/24", "dev", "eth0")
        ip("-n", holder, "link", "set", "eth0", "up")
        namespace = Namespace(Path("/run/netns") / holder)
        self.stack.callback(namespace.close)
        self.containers[container.address] = Host(container.address, container.address, namespace)
        return self.containers[container.address]

    def run(self, tool: str, *words: str, strict: bool = True) -> None:
        """`ip` or `bridge` in the overlay's namespace."""
        done = subprocess.run(
            [tool, "-n", self.namespace, *words], capture_output=True, text=True, check=False
        )
        assert done.returncode == 0 or not strict, f"{tool} {' '.join(words)}: {done.stderr}"

    def tables(self) -> dict[str, list[Any]]:
        """Everything that decides where packets go, as standard tools show it."""
        links = _shown("ip", "-d", "-n", self.namespace, "link")
        return {
            "links": sorted(
                (entry["ifname"], "UP" in entry["flags"], entry["mtu"], entry.get("master"))
                for entry in links
            ),
            "ports": sorted(
                (entry["ifname"], data.get("learning"), data.get("flood"))
                for entry in links
                for data in [entry.get("linkinfo", {}).get("info_slave_data", {})]
            ),
            "vxlan": [entry["linkinfo"]["info_data"] for entry in links if entry["ifname"] == "vxlan0"],
            "fdb": sorted(
                (entry["mac"], entry.get("dst", entry["ifname"]), entry["state"])
                for entry in _shown("bridge", "-n", self.namespace, "fdb")
                if "dst" in entry or entry["state"] == "static"
            ),
            "neighbours": sorted(
                (entry["dst"], entry["lladdr"], entry["state"][0])
                for entry in _shown("ip", "-n", self.namespace, "neigh")
            ),
            "addresses": sorted(
                (address["local"], address["prefixlen"])
                for entry in _shown("ip", "-n", self.namespace, "addr", "show", "dev", "br0")
                for address in entry.get("addr_info", ())
            ),
        }


@dataclass
class Cluster:
    segment: Segment
    nodes: dict[str, Node]
    containers: list[Container]

    def spec(self, node: str, **changes: Any) -> OverlaySpec:
        """Returns the node's desired overlay, with `changes` applied."""
        values: dict[str, Any] = {
            "network_id": NETWORK,
            "vni": VNI,
            "gateways": frozenset([ip_interface("10.0.1.1/24")]),
            "peers": frozenset(
                self.peer(container) for container in self.containers if container.node != node
            ),
            "attachments": self.attachments(node),
        }
        return OverlaySpec(**(values | changes))

    def peer(self, container: Container, vtep: str = "") -> OverlayPeer:
        where = vtep or self.segment.hosts[container.node].address
        return OverlayPeer(IPv4Address(container.address), container.mac, IPv4Address(where))

    def attachments(self, node: str) -> frozenset[str]:
        """Returns the MAC addresses of the node's started containers."""
        started = self.nodes[node].containers
        return frozenset(
            container.mac
            for container in self.containers
            if container.node == node and container.address in started
        )

    async def sync(self, node: str, *, verify: bool = True, **changes: Any) -> Repairs:
        return await self.nodes[node].overlays.sync([self.spec(node, **changes)], verify=verify)

    async def start(self) -> list[Host]:
        """Syncs every node's overlay, then starts and returns all containers."""
        for name in self.nodes:
            await self.sync(name)
        return [await self.nodes[container.node].start(container) for container in self.containers]


@asynccontextmanager
async def cluster(*containers: Container, nodes: tuple[str, ...] = ("one", "two")) -> AsyncIterator[Cluster]:
    prefix = f"overlay-test-{os.getpid()}-{next(_numbers)}"
    async with AsyncExitStack() as stack:
        made = stack.enter_context(segment(*nodes))
        running: dict[str, Node] = {}
        for name in nodes:
            host = made.hosts[name]
            holders = stack.enter_context(ExitStack())
            owner = f"{prefix}-{name}"
            running[name] = Node(host, owner, Overlays(owner, host=host.namespace.path), holders)
            stack.push_async_callback(_remove, running[name])
        yield Cluster(made, running, list(containers))


A, B, C = Container("one", 5), Container("two", 6), Container("two", 7)
NOBODY = "02:42:0a:00:01:99"


def container(made: Cluster, which: Container) -> Client:
    return Client(made.nodes[which.node].containers[which.address])


def reaches(made: Cluster, sender: Container, *receivers: Container) -> bool:
    return all(container(made, sender).pings(receiver.address) for receiver in receivers)


async def port_of(made: Cluster) -> str:
    """The name of A's port in its network's bridge."""
    (name,) = (name for name, *_ in made.nodes["one"].tables()["links"] if name.startswith("swl"))
    return str(name)


async def _remove(node: Node) -> None:
    try:
        await node.overlays.sync(())
    finally:
        await node.overlays.close()


@contextmanager
def _namespace() -> Iterator[str]:
    name = f"swt{os.getpid()}-c{next(_numbers)}"
    ip("netns", "add", name)
    try:
        yield name
    finally:
        ip("netns", "del", name)


def _shown(tool: str, *words: str) -> list[Any]:
    done = subprocess.run([tool, "-j", *words], capture_output=True, text=True, check=True)
    return list(json.loads(done.stdout or "[]"))
