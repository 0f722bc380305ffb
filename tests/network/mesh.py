"""Two nodes with published ports, a client outside, tasks and other containers: all network namespaces.

    10.99.0.0/24   client and nodes
    10.98.0.0/24   the ingress network, a plain bridge: nodes and tasks
    172.18.0.0/24  on every node a bridge of its engine's: tasks' and containers' default route

The engine's firewall is there too: what it does not know is not forwarded. Needs root.
"""

import asyncio
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Interface
from itertools import count
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.network.desired_state import mac_of
from swarmlet.network.ingress.backend import Forward, PortBackend
from swarmlet.network.ingress.namespace import Names
from swarmlet.network.ingress.nftables import NFTABLES
from swarmlet.network.ingress.policy_routing import ReturnPaths
from swarmlet.network.ingress.routing_mesh import Ingress, IngressNetwork
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.virtual_services import BalancerFailed
from tests.network.namespace_hosts import (
    TCP,
    UDP,
    Client,
    Host,
    Segment,
    delete_namespaces,
    ip_batch,
    segment,
)

NODES = ("one", "two")
NETWORK_ID = "ingressnetwork"
TARGET = 8000
_numbers = count(1)

_FIREWALL = """
*filter
:FORWARD DROP [0:0]
:DOCKER-USER - [0:0]
-A FORWARD -j DOCKER-USER
-A FORWARD -o gw0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -i gw0 ! -o gw0 -j ACCEPT
-A DOCKER-USER -j RETURN
COMMIT
*nat
-A POSTROUTING -s 172.18.0.0/24 ! -o gw0 -j MASQUERADE
COMMIT
"""


@dataclass
class Node:
    host: Host
    ingress: Ingress
    address: IPv4Interface
    """On the ingress network."""
    gateway_addresses: Iterator[int] = field(default_factory=lambda: count(2))


@dataclass
class Task:
    host: Host
    paths: ReturnPaths | None

    @property
    def address(self) -> IPv4Address:
        return IPv4Address(self.host.address)


class Mesh:
    def __init__(self, made: Segment, stack: ExitStack, bridge: str, backend: PortBackend) -> None:
        self.segment = made
        self.client = Client(made.hosts["client"])
        self.nodes: dict[str, Node] = {}
        self.tasks: dict[str, Task] = {}
        self.attached: list[str] = []
        self.refusals = 0
        """The number of further attempts to attach that will fail."""
        self.iptables = ""
        """The variant that this kernel takes."""
        self._stack, self._bridge, self._backend = stack, bridge, backend
        self._plugged: dict[str, str] = {}
        """By MAC: the bridge's port."""

    def names(self, node: str) -> Names:
        """Returns the names of the kernel objects of a node's ingress."""
        return Names.of(self.nodes[node].host.namespace.path.name)

    def address_of(self, node: str) -> str:
        return self.nodes[node].host.address

    # ---- building

    def add_node(self, name: str, last: int) -> None:
        host = self.segment.hosts[name]
        namespace = host.namespace.path
        commands = ["link add gw0 type bridge", "addr add 172.18.0.1/24 dev gw0", "link set gw0 up"]
        ip_batch(namespace.name, commands)
        self.iptables = host.run(_install_firewall)
        host.run(lambda: Path("/proc/sys/net/ipv4/conf/all/rp_filter").write_text("1"))

        self.nodes[name] = Node(host, self._daemon(host), IPv4Interface(f"10.98.0.{last}/24"))
        self._stack.callback(self._take_down, self.nodes[name])

    def replace_daemon(self, node: str, backend: PortBackend | None = None) -> None:
        """Simulates a crash and restart of the node's daemon. Later daemons use `backend`, if given."""
        self._backend = backend or self._backend
        self.nodes[node].ingress.close()
        self.nodes[node].ingress = self._daemon(self.nodes[node].host)

    def _daemon(self, host: Host) -> Ingress:
        namespace = host.namespace.path

        async def attach(network_id: str, mac: str) -> str:
            if self.refusals:
                self.refusals -= 1
                raise BalancerFailed(f"{network_id} refuses {mac}")
            self.attached.append(network_id)
            return await asyncio.to_thread(self._plug, namespace.name, mac)

        return Ingress(namespace.name, attach, backend=self._backend, host=namespace)

    def _take_down(self, node: Node) -> None:
        try:
            asyncio.run(node.ingress.remove())
        finally:
            node.ingress.close()

    def add_task(self, name: str, node: str, last: int) -> Task:
        """A server, on the ingress network and with a default route by its node's bridge."""
        host = self._container(name, node, f"10.98.0.{last}")
        plug = self._plug(host.namespace.path.name, mac_of(IPv4Address(host.address)))
        commands = [
            f"link set {plug} name eth1",
            f"addr add {host.address}/24 dev eth1",
            "link set eth1 up",
        ]
        ip_batch(host.namespace.path.name, commands)
        task = self.tasks[name] = Task(host, None)
        return task

    def add_container(self, name: str, node: str) -> Client:
        return Client(self._container(name, node, ""))

    def _container(self, name: str, node: str, address: str) -> Host:
        number = next(self.nodes[node].gateway_addresses)
        outer = self.nodes[node].host.namespace.path.name
        full = f"{outer}-{name}"
        self._stack.callback(delete_namespaces, [full])
        ip_batch(None, [f"netns add {full}"])
        plug = f"c{next(_numbers)}"
        ip_batch(
            outer,
            [
                f"link add {plug} type veth peer eth0 netns {full}",
                f"link set {plug} master gw0",
                f"link set {plug} up",
            ],
        )
        own = f"172.18.0.{number}"
        commands = ["link set lo up", "link set eth0 up", f"addr add {own}/24 dev eth0"]
        ip_batch(full, [*commands, "route add default via 172.18.0.1"])
        namespace = Namespace(Path("/run/netns") / full)
        self._stack.callback(namespace.close)
        namespace.call(lambda: Path("/proc/sys/net/ipv4/conf/all/rp_filter").write_text("1"))
        return Host(name, address or own, namespace)

    def _plug(self, namespace: str, mac: str) -> str:
        """Replaces the former pair, as `Overlays.attach`: with two, connections break."""
        if (former := self._plugged.get(mac)) is not None:
            # It may have gone with its other end.
            subprocess.run(
                ["ip", "-n", self._bridge, "link", "del", former], capture_output=True, check=False
            )
        number = next(_numbers)
        self._plugged[mac] = f"p{number}"
        ip_batch(
            self._bridge,
            [
                f"link add p{number} type veth peer plug{number} address {mac} netns {namespace}",
                f"link set p{number} master br0",
                f"link set p{number} up",
            ],
        )
        return f"plug{number}"

    # ---- acting

    async def publish(self, *ports: Forward, verify: bool = False) -> dict[str, int]:
        """Publishes the ports on every node, with return paths where needed. Returns each node's repairs."""
        repaired = {}
        for name, node in self.nodes.items():
            network = IngressNetwork(NETWORK_ID, node.address)
            repaired[name] = await node.ingress.repair_host() if verify else 0
            repaired[name] += await node.ingress.sync(
                network, {str(port): port for port in ports}, verify=verify
            )
        preserving = {
            address
            for port in ports
            if port.preserves_source
            for address, _ in (*port.targets, *port.draining)
        }
        for task in self.tasks.values():
            if task.address in preserving:
                self.sync_return_paths(task)
        return repaired

    def sync_return_paths(self, task: Task, *, verify: bool = False) -> int:
        """Syncs the routes by which a task replies through the entry node. Returns the number of repairs."""
        if task.paths is None:
            task.paths = task.host.run(lambda: ReturnPaths(task.address))
        paths = task.paths
        nodes = [node.address.ip for node in self.nodes.values()]
        return task.host.run(lambda: paths.sync(nodes, verify=verify))

    def port(
        self,
        number: int,
        *tasks: str,
        protocol: pb.PortProtocol.ValueType = pb.PORT_PROTOCOL_TCP,
        draining: Sequence[str] = (),
        preserves_source: bool = False,
        host_address: str | None = None,
    ) -> Forward:
        return Forward(
            word_of(pb.PortProtocol, protocol),
            number,
            targets=tuple((self.tasks[name].address, TARGET) for name in tasks),
            draining=tuple((self.tasks[name].address, TARGET) for name in draining),
            host_address=None if host_address is None else IPv4Address(host_address),
            preserves_source=preserves_source,
        )


def _install_firewall() -> str:
    """Installs rules like Docker Engine's, and returns the variant of iptables that accepted them."""
    for variant in ("iptables", "iptables-legacy"):
        command = [f"{variant}-restore", "--noflush"]
        if not subprocess.run(command, input=_FIREWALL, text=True, capture_output=True).returncode:
            return variant
    raise AssertionError("this kernel takes no rules of iptables")


@contextmanager
def mesh(backend: PortBackend) -> Iterator[Mesh]:
    with segment("client", *NODES) as made, ExitStack() as stack:
        bridge = f"{made.hosts['client'].namespace.path.name}-ingress"
        stack.callback(delete_namespaces, [bridge])
        ip_batch(None, [f"netns add {bridge}"])
        ip_batch(bridge, ["link add br0 type bridge", "link set br0 up"])
        built = Mesh(made, stack, bridge, backend)
        for number, name in enumerate(NODES, 1):
            built.add_node(name, number)
        yield built


@contextmanager
def serving_mesh(backend: PortBackend = NFTABLES) -> Iterator[Mesh]:
    """Yields a mesh with the TCP and UDP servers `green` on node one and `red` on node two."""
    with mesh(backend) as built:
        for last, (name, node) in enumerate((("red", "two"), ("green", "one")), 11):
            task = built.add_task(name, node, last)
            for protocol in (TCP, UDP):
                built.segment.serve(task.host, TARGET, protocol)
        yield built
