"""Who must answer a connection, by the specs alone: what Docker Swarm and the manual allow, and nothing else.

It imports nothing of Swarmlet, whose faults it would share. It is told only who has which address.
"""

from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import NamedTuple

SERVER_PORTS = (7000, 7001, 7002)
"""Every task listens on these, over TCP and UDP. No spec publishes the last."""
MANAGER_PORTS = (2377, 2378, 7946)
NOTICE_PORT = 2379
"""A node without a leader listens there, at its address in `INGRESS`. No task or host may reach it."""
RELAY_PORTS = range(23000, 24000)
INGRESS = ip_network("10.255.0.0/16")
MESH_ADDRESS = ip_address("169.254.74.2")
"""Where each node forwards its published ports, in a namespace of its own."""

NOTHING = "nothing"
HANDSHAKE = "a handshake"
"""A TCP connection opens, but no task answers."""
DENIED = frozenset({NOTHING})
REFUSED = frozenset({NOTHING, HANDSHAKE})
"""Denied by a daemon, which learns of a client only after the handshake."""


class Endpoint(NamedTuple):
    """A host, or a service's task on it."""

    host: str
    service: str = ""

    def __str__(self):
        return f"{self.service}@{self.host}" if self.service else self.host


OUTSIDE = Endpoint("outside")
"""A machine on the nodes' link. It sends what is for other networks, even 127.0.0.1, to one of the nodes."""


class Probe(NamedTuple):
    source: Endpoint
    address: object
    port: int
    protocol: str


@dataclass(frozen=True)
class Network:
    name: str
    subnets: tuple
    is_internal: bool = False


NO_NETWORK = Network("none", (), is_internal=True)


@dataclass(frozen=True)
class Port:
    published: int
    target: int
    protocol: str = "tcp"
    host_ip: str = ""
    mode: str = "ingress"
    source: str = ""


@dataclass(frozen=True)
class Service:
    """A service with one task on each of `nodes`, or a standalone container."""

    name: str
    nodes: tuple
    networks: tuple = ()
    ports: tuple = ()

    @property
    def has_overlay(self):
        return bool(self.networks) or any(port.mode == "ingress" for port in self.ports)

    @property
    def has_gateway(self):
        return bool(self.ports) or not self.networks or not all(net.is_internal for net in self.networks)


@dataclass
class Node:
    link_addresses: tuple
    """IPv4 first."""
    is_manager: bool
    has_overlays: bool = True
    is_member: bool = True
    has_daemon: bool = True
    drops_outside: bool = False
    """Whether a rule in DOCKER-USER drops the packets of `OUTSIDE`, in both families."""


@dataclass
class Addresses:
    """Who has which address at the moment."""

    by_endpoint: dict = field(default_factory=dict)
    services_by_virtual_ip: dict = field(default_factory=dict)
    listeners: set = field(default_factory=set)
    """The node, protocol and port of each listening socket."""


@dataclass
class Swarm:
    nodes: dict
    gateway: str
    """The node to which `OUTSIDE` has its default route."""
    is_engine_before_28: bool
    services: dict = field(default_factory=dict)
    addresses: Addresses = field(default_factory=Addresses)

    def tasks(self):
        return {Endpoint(node, name) for name, service in self.services.items() for node in service.nodes}

    def published_ports(self):
        return [(service, port) for service in self.services.values() for port in service.ports]

    def outcomes(self, probe):
        """Returns a probe's right outcomes: NOTHING, HANDSHAKE, or answers such as "web@worker1:7000"."""
        source, address = probe.source, probe.address
        caller = self.services.get(source.service)
        if caller and any(address in subnet for network in caller.networks for subnet in network.subnets):
            return self._on_overlay(probe)
        # Containers have no route for IPv6 beyond their overlays.
        if caller and not (caller.has_gateway and address.version == 4):
            return DENIED
        return self._from_host(probe)

    def _on_overlay(self, probe):
        """All ports are open between the members of a network."""
        service = self.addresses.services_by_virtual_ip.get(probe.address)
        tasks = [task for task in self.tasks() if task.service == service or self._has(task, probe.address)]
        members = [task for task in tasks if self._is_member(task, probe.address)]
        return _answers(members, probe.port)

    def _from_host(self, probe):
        """Follows a packet that a host sends, or forwards for a container or for `OUTSIDE`."""
        source, address = probe.source, probe.address
        if self._has(OUTSIDE, address):
            return _answers([OUTSIDE], probe.port)
        for name, node in self.nodes.items():
            if address in node.link_addresses:
                return self._at_node(name, probe)
        # All other addresses mean something on one host only.
        host = self.gateway if source == OUTSIDE else source.host
        if address in INGRESS:
            return DENIED
        if address.is_loopback and source == OUTSIDE:
            return self._at_loopback_from_outside(probe)
        for task in self.tasks():
            is_local = task.host == host and self._has(task, address) and not self._is_member(task, address)
            if is_local and probe.port in SERVER_PORTS:
                return self._at_local_address(task, probe)
        if address.is_loopback or self._has(Endpoint(host), address):
            return self._at_node(host, probe)
        # As in Docker, a host gets its published ports at the address to which it forwards them.
        if source == Endpoint(host) and address == MESH_ADDRESS:
            return self._through_mesh(host, probe)
        return DENIED

    def _at_loopback_from_outside(self, probe):
        """A node discards such packets, unless the engine has the port on its default bridge."""
        service, port = self._published_at(probe)
        if not port or service.has_overlay or probe.address.version != 4:
            return DENIED
        # SECURITY.md names this fault of older engines.
        if port.host_ip and not self.is_engine_before_28:
            return DENIED
        return self._at_published_port(self.gateway, probe)

    def _at_local_address(self, task, probe):
        """Only its host reaches a container's address on a bridge, or a process's on the loopback."""
        service = self.services[task.service]
        # The bridges have no IPv6.
        if probe.address.version == 6:
            return DENIED
        if probe.source == Endpoint(task.host) and service.has_gateway:
            return _answers([task], probe.port)
        # Older engines also let a routed packet pass to the target of a port on their default bridge.
        targets = {(port.target, port.protocol) for port in service.ports if port.mode == "host"}
        is_routed = probe.source == OUTSIDE and not self.nodes[task.host].drops_outside
        if (
            self.is_engine_before_28
            and not service.has_overlay
            and is_routed
            and (probe.port, probe.protocol) in targets
        ):
            return _answers([task], probe.port)
        return DENIED

    def _at_node(self, name, probe):
        node = self.nodes[name]
        if not node.is_member:
            return DENIED
        if probe.port in MANAGER_PORTS:
            is_open = (node.is_manager or probe.port == 2378) and node.has_daemon and probe.protocol == "tcp"
            # As in Docker, the default `--listen-addr 0.0.0.0:2377` includes IPv6 for that port.
            return {HANDSHAKE} if is_open and (probe.address.version == 4 or probe.port == 2377) else DENIED
        if probe.port in RELAY_PORTS:
            return self._at_relay(name, probe) if probe.address == node.link_addresses[0] else DENIED
        return self._at_published_port(name, probe)

    def _at_published_port(self, name, probe):
        node = self.nodes[name]
        service, port = self._published_at(probe)
        if not port or port.host_ip not in ("", str(probe.address)):
            return DENIED
        if node.drops_outside and probe.source == OUTSIDE:
            return DENIED
        # The kernel forwards IPv4 over overlays. The daemon passes on the rest.
        has_overlays = all(self.nodes[host].has_overlays for host in (name, *service.nodes))
        is_forwarded = has_overlays and probe.address.version == 4
        if not is_forwarded and not node.has_daemon:
            return DENIED
        if not is_forwarded and not service.nodes:
            return REFUSED
        hosts = [host for host in service.nodes if port.mode == "ingress" or host == name]
        return _answers([Endpoint(host, service.name) for host in hosts], port.target)

    def _through_mesh(self, name, probe):
        service, port = self._published_at(probe)
        if not port or port.mode != "ingress" or not self.nodes[name].is_member:
            return DENIED
        # Otherwise the daemon has the port, at the node's addresses only.
        if not all(self.nodes[host].has_overlays for host in (name, *service.nodes)):
            return DENIED
        return _answers([Endpoint(host, service.name) for host in service.nodes], port.target)

    def _at_relay(self, name, probe):
        """Relays lead nodes to the published ports of tasks, and exist only while a node lacks overlays."""
        is_needed = any(node.is_member and not node.has_overlays for node in self.nodes.values())
        if not is_needed or (name, probe.protocol, probe.port) not in self.addresses.listeners:
            return DENIED
        targets = {
            f"{Endpoint(name, service.name)}:{port.target}"
            for service, port in self.published_ports()
            if name in service.nodes and (port.protocol, port.mode) == (probe.protocol, "ingress")
        }
        source = probe.source
        if not source.service and source.host in self.nodes and self.nodes[source.host].is_member:
            return targets or DENIED
        return REFUSED

    def _published_at(self, probe):
        """Returns the service and its port with the probe's number and protocol, or two None."""
        for service, port in self.published_ports():
            if (port.published, port.protocol) == (probe.port, probe.protocol):
                return service, port
        return None, None

    def _has(self, endpoint, address):
        return address in self.addresses.by_endpoint.get(endpoint, ())

    def _is_member(self, task, address):
        """Whether the task's spec names the overlay that has this address."""
        networks = self.services[task.service].networks
        return any(address in subnet for network in networks for subnet in network.subnets)


def _answers(endpoints, port):
    """Returns the answers of these servers at a port, any of which is right."""
    return {f"{endpoint}:{port}" for endpoint in endpoints if port in SERVER_PORTS} or DENIED
