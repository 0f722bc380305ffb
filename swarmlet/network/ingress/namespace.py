"""The node's ingress namespace, in which published ports are balanced, and the link to it.

    host                         ingress namespace
    swi-XXXXXXXX  ---- veth ---- host0      169.254.74.0/30
                                 ingress0   on the ingress network

The rules are elsewhere (`backend`). Everything blocks: `HostSide` runs in a thread in the host's
namespace, `NamespaceSide` in one in the ingress namespace.
"""

import hashlib
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from ipaddress import IPv4Interface
from pathlib import Path

from pyroute2 import IPRoute

from swarmlet.api.networks import GATEWAY_BRIDGE
from swarmlet.network.ingress.host_firewall import DockersAddress
from swarmlet.network.netfilter.iptables import USERS_CHAIN, Iptables, Rules, has_iptables
from swarmlet.network.netlink import namespaces
from swarmlet.network.netlink.errors import netlink
from swarmlet.network.netlink.links import Link, find_link
from swarmlet.network.netlink.rtnetlink import RouteSocket
from swarmlet.network.virtual_services import BalancerFailed

HOST_END = IPv4Interface("169.254.74.1/30")
INNER_END = IPv4Interface("169.254.74.2/30")
LINK_INSIDE, INGRESS_INSIDE = "host0", "ingress0"
ETHERNET_MTU = 1500
_ACTION = "a change of the ingress"
_CHAIN = "SWARMLET-INGRESS"
_ISOLATING_CHAINS = ("DOCKER-ISOLATION-STAGE-1", "DOCKER-FORWARD")
"""The engine puts them in front at its start and for a new bridge. They would preempt `_host_mode_rules`."""
_ENGINE_BRIDGES = ("docker0", "br-+")
_ROUTED_FROM_OUTSIDE = (
    f"-o {GATEWAY_BRIDGE} -m conntrack --ctorigdst 127.0.0.0/8 --ctdir ORIGINAL -j DROP",
    f"! -i {GATEWAY_BRIDGE} -o {GATEWAY_BRIDGE} -m conntrack ! --ctstate DNAT,RELATED,ESTABLISHED -j DROP",
)
"""Engines before 28 let a neighbour that routes through this host reach host-mode ports on any address."""
_NAMESPACES = Path("/run/netns")
_SYSCTL = Path("/proc/sys/net/ipv4")
_OWN_NAMESPACE = Path("/proc/thread-self/ns/net")
_LOOSE = "2"
"""rp_filter: a sender must be reachable, but through any interface."""
_TIME_WAIT = "../netfilter/nf_conntrack_tcp_timeout_time_wait"
_TIME_WAIT_SECONDS = 65
"""How long a closed connection keeps its source port, of which all clients of a task share one range.

The default is 120. Less than the server's own TIME_WAIT (60 s and its timer's slack) would give the port to
a client whose SYN the server takes for an old duplicate. Random ports have the same effect on a busy proxy.
"""
INNER_SETTINGS = tuple(
    str(_SYSCTL / name) for name in (_TIME_WAIT, "conf/all/send_redirects", "icmp_ratelimit")
)
"""The sysctls of the ingress namespace whose changes cause no netlink event."""
_NAME_BYTES = 8
_FORWARDING_WAS_OFF = "forwarding was off"
"""Kept as the link's alias, so that forwarding can be turned off again when the link is removed."""


@dataclass(frozen=True)
class Names:
    """The names of a node's ingress namespace and of its link in the kernel."""

    link: str
    namespace: Path

    @property
    def host_settings(self) -> tuple[str, ...]:
        """The sysctls of the host whose changes cause no netlink event."""
        return (str(_SYSCTL / f"conf/{self.link}/route_localnet"),)

    @staticmethod
    def of(owner: str) -> Names:
        """Returns the link name and namespace path for the node with the id `owner`."""
        short = hashlib.sha256(owner.encode()).hexdigest()[:_NAME_BYTES]
        return Names(f"swi-{short}", _NAMESPACES / f"swl-{owner}-ingress")


def owners_here() -> list[str]:
    """Returns the ids of the nodes whose ingress is linked to the calling thread's namespace. Blocking."""
    named = (
        path.name.removeprefix("swl-").removesuffix("-ingress") for path in _NAMESPACES.glob("swl-*-ingress")
    )
    return [owner for owner in named if _index(Names.of(owner).link) is not None]


class HostSide:
    """The host's end of the link to the ingress namespace, with its sysctls and firewall rules."""

    def __init__(self, names: Names) -> None:
        self._names = names
        self._iptables = Iptables(_CHAIN, "FORWARD", behind=USERS_CHAIN, ahead_of=_ISOLATING_CHAINS)
        self._dockers_address = DockersAddress(names.link, INNER_END.ip)
        self._forwarding_was_off = False

    def exists(self) -> bool:
        """Whether there is a namespace, and a link to it from here."""
        return namespaces.is_sandbox(self._names.namespace) and _index(self._names.link) is not None

    def make(self) -> None:
        """Recreates the ingress namespace and its link, losing their connections. Raises BalancerFailed."""
        with netlink(_ACTION) as kernel:
            _delete_link(kernel, self._names.link)
            try:
                namespaces.release(self._names.namespace)
                namespaces.make(self._names.namespace)
            except OSError as error:
                raise BalancerFailed(f"the ingress namespace cannot be made: {error}") from error
            with _namespace_fd(self._names.namespace) as namespace:
                peer = {"ifname": LINK_INSIDE, "net_ns_fd": namespace}
                kernel.link("add", ifname=self._names.link, kind="veth", peer=peer)

    def settle(self) -> int:
        """Sets the link's address, sysctls and firewall rules. Returns the number of repairs."""
        link = _link(self._names.link)
        if link is None:
            raise BalancerFailed(f"{self._names.link} was removed meanwhile")
        has_alias = link.alias == _FORWARDING_WAS_OFF
        self._forwarding_was_off |= has_alias or (_SYSCTL / "ip_forward").read_text().strip() != "1"
        with netlink(_ACTION) as kernel:
            if self._forwarding_was_off and not has_alias:
                kernel.link("set", index=link.index, IFLA_IFALIAS=_FORWARDING_WAS_OFF)
            missing = _ensure_address(kernel, link.index, HOST_END) + self._dockers_address.settle(kernel)
        missing += _write_sysctls(
            {
                "ip_forward": "1",
                f"conf/{self._names.link}/route_localnet": "1",
                f"conf/{self._names.link}/rp_filter": _LOOSE,
            }
        )
        return missing + self._allow_forwarding()

    def plug(self, interface: str) -> None:
        """Moves an interface into the ingress namespace, in place of the present one."""
        with netlink(_ACTION) as kernel, _namespace_fd(self._names.namespace) as namespace:
            index = _index(interface)
            if index is None:
                raise BalancerFailed(
                    f"cannot connect the ingress namespace: interface {interface} does not exist"
                )
            kernel.link("set", index=index, state="down")
            kernel.link("set", index=index, ifname=INGRESS_INSIDE, net_ns_fd=namespace)

    def remove(self) -> None:
        """Removes the rules, link and namespace. Turns IP forwarding off again if only they needed it."""
        if has_iptables():
            self._iptables.remove(["filter", "filter OUTPUT"])
        self._dockers_address.remove()
        link = _link(self._names.link)
        self._forwarding_was_off |= link is not None and link.alias == _FORWARDING_WAS_OFF
        with netlink(_ACTION) as kernel:
            _delete_link(kernel, self._names.link)
            # If there is a bridge, other programs need forwarding by now.
            forwards = not self._forwarding_was_off or bool(kernel.link_lookup(kind="bridge"))
        try:
            namespaces.release(self._names.namespace)
        except OSError as error:
            raise BalancerFailed(f"the ingress namespace cannot be removed: {error}") from error
        if not forwards:
            _write_sysctls({"ip_forward": "0"})
        self._forwarding_was_off = False

    def _allow_forwarding(self) -> int:
        """Writes iptables rules that accept the link's packets. Returns 1 if they were damaged, else 0.

        The engine makes FORWARD drop all packets that it does not know.
        """
        if not has_iptables():
            return 0
        link = self._names.link
        accept = [f"-i {link} -j ACCEPT", f"-o {link} -j ACCEPT", *_host_mode_rules(), *_ROUTED_FROM_OUTSIDE]
        # Oracle Cloud's images reject all packets to link-local addresses in OUTPUT. The match is by address:
        # there a translated packet still has the interface that was chosen for its former destination.
        output_rules = {
            "filter OUTPUT": Rules(f"-d {INNER_END.ip}/32", ["-m conntrack --ctstate DNAT -j ACCEPT"])
        }
        broken = self._iptables.settle({"filter": Rules("", accept), **output_rules})
        return int(broken > 0)


class NamespaceSide:
    """The ingress namespace's end of the link to the host, and its overlay interface."""

    def __init__(self, names: Names) -> None:
        self._names = names

    def settle(self) -> int:
        """Sets up this end of the link, its default route and sysctls. Returns the number of repairs."""
        with netlink(_ACTION) as kernel:
            index = _index(LINK_INSIDE)
            if index is None:
                raise BalancerFailed(f"{LINK_INSIDE} was removed from the ingress namespace meanwhile")
            missing = _ensure_address(kernel, 1, None) + _ensure_address(kernel, index, INNER_END)
            default = kernel.get_default_routes(family=2)
            if [route.get_attr("RTA_GATEWAY") for route in default] != [str(HOST_END.ip)]:
                kernel.route("replace", dst="0.0.0.0/0", gateway=str(HOST_END.ip), oif=index)
                missing += 1
        if (_SYSCTL / _TIME_WAIT).exists():
            missing += _write_sysctls({_TIME_WAIT: str(_TIME_WAIT_SECONDS)})
        # With a default route every sender is reachable, so rp_filter would only cost a lookup per packet.
        unfiltered = {f"conf/{name}/rp_filter": "0" for name in (LINK_INSIDE, "default", "all")}
        return missing + _write_sysctls({"ip_forward": "1", **unfiltered, "conf/all/send_redirects": "0"})

    def has_link(self) -> bool:
        """Whether the veth link to the host exists in the namespace."""
        return _index(LINK_INSIDE) is not None

    def hold(self) -> int:
        """Bind-mounts the namespace on its file again if needed. Returns 1 if it was needed, else 0."""
        with _namespace_fd(_OWN_NAMESPACE) as namespace:
            if namespaces.holds(self._names.namespace, namespace):
                return 0
        namespaces.hold(_OWN_NAMESPACE, self._names.namespace)
        return 1

    def is_plugged_into(self, network_id: str, mac: str) -> bool:
        """Whether the namespace has an interface on this network, with this MAC address.

        The overlay forwards only the address that the interface was made for, so another one needs a new one.
        """
        link = _link(INGRESS_INSIDE)
        return link is not None and (link.alias, link.mac.hex(":")) == (network_id, mac)

    def unplug(self) -> None:
        """Deletes the namespace's interface on the ingress network, if it has one."""
        with netlink(_ACTION) as kernel:
            _delete_link(kernel, INGRESS_INSIDE)

    def settle_network(self, network_id: str, node_address: IPv4Interface) -> int:
        """Gives the overlay interface its address and brings it up. Returns the number of repairs."""
        link = _link(INGRESS_INSIDE)
        if link is None:
            raise BalancerFailed(f"{INGRESS_INSIDE} was removed from the ingress namespace meanwhile")
        with netlink(_ACTION) as kernel:
            if link.alias != network_id:
                kernel.link("set", index=link.index, IFLA_IFALIAS=network_id)
            return _ensure_address(kernel, link.index, node_address)

    def mtu(self) -> int:
        """The smaller MTU of the ingress network and of the link to the host, which has Ethernet's."""
        link = _link(INGRESS_INSIDE)
        return ETHERNET_MTU if link is None else min(link.mtu, ETHERNET_MTU)


def _host_mode_rules() -> list[str]:
    """Returns rules that let containers reach the host-mode ports of their own node, such as the router's.

    Without its userland proxy, the engine translates such a connection to a container's address, and then
    drops it as traffic within the gateway bridge, or between two bridges.
    """
    accept = "-m conntrack --ctstate DNAT ! --ctorigdst 127.0.0.0/8 -j ACCEPT"
    pairs = [(GATEWAY_BRIDGE, GATEWAY_BRIDGE)]
    for other in _ENGINE_BRIDGES:
        pairs += [(other, GATEWAY_BRIDGE), (GATEWAY_BRIDGE, other)]
    return [f"-i {source} -o {destination} {accept}" for source, destination in pairs]


@contextmanager
def _namespace_fd(namespace: Path) -> Iterator[int]:
    fd = os.open(namespace, os.O_RDONLY | os.O_CLOEXEC)
    try:
        yield fd
    finally:
        os.close(fd)


def _link(name: str) -> Link | None:
    with RouteSocket() as kernel:
        return find_link(kernel, name=name)


def _index(name: str) -> int | None:
    """Returns the index of an interface in the thread's namespace, or None.

    Uses no netlink socket, which would take milliseconds to open.
    """
    try:
        return socket.if_nametoindex(name)
    except OSError:
        return None


def _delete_link(kernel: IPRoute, name: str) -> None:
    index = _index(name)
    if index is not None:
        kernel.link("del", index=index)


def _ensure_address(kernel: IPRoute, index: int, desired: IPv4Interface | None) -> int:
    """Gives an interface only this address, and brings it up. Returns the number of repairs."""
    missing = 0
    if desired is not None:
        addresses = [
            f"{message.get_attr('IFA_LOCAL')}/{message['prefixlen']}"
            for message in kernel.get_addr(family=2, index=index)
        ]
        for other in addresses:
            if other != str(desired):
                address = IPv4Interface(other)
                kernel.addr("del", index=index, address=str(address.ip), prefixlen=address.network.prefixlen)
                missing += 1
        if str(desired) not in addresses:
            kernel.addr("add", index=index, address=str(desired.ip), prefixlen=desired.network.prefixlen)
            missing += 1
    if not kernel.get_links(index)[0]["flags"] & 1:
        kernel.link("set", index=index, state="up")
        missing += 1
    return missing


def _write_sysctls(values: dict[str, str]) -> int:
    """Writes settings under net.ipv4 of the thread's namespace. Returns how many were different."""
    different = 0
    try:
        for name, value in values.items():
            if (_SYSCTL / name).read_text().strip() != value:
                (_SYSCTL / name).write_text(value)
                different += 1
    except OSError as error:
        raise BalancerFailed(f"cannot change a setting of the ingress namespace: {error}") from error
    return different
