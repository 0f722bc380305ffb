"""IPv6 on a task's ingress interface, so that it sees the addresses of IPv6 clients (source=preserve).

The ingress network has no IPv6 subnet of its own: every member's address follows from its IPv4 address, and
neighbours are permanent entries. Answers go back to the node that a connection came through, as in
`policy_routing`, and the task is isolated as in `isolation`.

The task gets no default route, which would make its programs try IPv6 for the internet. Only its answers find
one, in a table that is used after the main one.

Everything blocks, and runs in a thread in the namespace concerned. The rules are nftables' with both
balancers.
"""

import socket
from collections.abc import Collection, Iterable
from ipaddress import IPv4Address, IPv6Address, IPv6Interface, IPv6Network
from pathlib import Path
from socket import AF_INET6

from pyroute2 import IPRoute
from pyroute2.netlink.rtnl import RTM_GETROUTE, RTM_GETRULE
from pyroute2.netlink.rtnl.fibmsg import fibmsg
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from swarmlet.api.networks import IPV6_MTU_MIN
from swarmlet.network.ingress.ipv6_sockets import OWN_ADDRESSES
from swarmlet.network.ingress.isolation import TargetPort, target_elements
from swarmlet.network.ingress.policy_routing import (
    PROTOCOL,
    RETURNS_TABLE,
    marking_rules,
    return_elements,
    write_routes,
    write_setting,
)
from swarmlet.network.netfilter.ruletable import Elements, RuleTable
from swarmlet.network.netlink import fdb
from swarmlet.network.netlink.errors import netlink
from swarmlet.network.netlink.links import Link, list_links
from swarmlet.network.netlink.rtnetlink import Call, NetlinkRequest, RouteSocket, encode
from swarmlet.network.overlay_spec import mac_of
from swarmlet.network.virtual_services import BalancerFailed

SUBNET = IPv6Network((OWN_ADDRESSES.network_address, 96))
_SETTINGS = Path("/proc/sys/net/ipv6")
_ANSWERS_TABLE = PROTOCOL
_AFTER_MAIN = 32800
_MAIN_TABLE = 254
_PROTOCOLS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP}
_DUMPS = {RTM_GETRULE: encode(fibmsg, family=AF_INET6), RTM_GETROUTE: encode(rtmsg, family=AF_INET6)}


def ipv6_of(address: IPv4Address) -> IPv6Address:
    """Derives the IPv6 address of a node or task from its IPv4 address on the ingress network."""
    return SUBNET[int(address)]


def has_ipv6() -> bool:
    """Whether the kernel has IPv6. Other namespaces can use it even if the host's interfaces do not."""
    return _SETTINGS.exists()


def settle_interface(
    kernel: RouteSocket, link: Link, local_address: IPv4Address, peers: Iterable[IPv4Address]
) -> int:
    """Gives an interface on the ingress network its IPv6 address and these neighbours, and no others.

    Returns how much was missing. Raises BalancerFailed, OSError.
    """
    settings = {"accept_ra": "0", "addr_gen_mode": "1", "disable_ipv6": "0"}
    missing = sum(
        write_setting(_SETTINGS / "conf" / link.name / name, value) for name, value in settings.items()
    )
    address = IPv6Interface((ipv6_of(local_address), SUBNET.prefixlen))
    changes: list[NetlinkRequest | Call] = []
    if address not in fdb.list_addresses(kernel, link.index):
        changes.append(fdb.add_address(link.index, address))
    desired = {ipv6_of(peer).packed: peer for peer in peers}
    entries = fdb.list_neighbours(kernel, link.index)
    neighbours = {
        entry.address for entry in entries if entry.state == fdb.PERMANENT and len(entry.address) > 4
    }
    changes += [fdb.remove_neighbour(link.index, ip) for ip in neighbours - desired.keys()]
    for ip in desired.keys() - neighbours:
        mac = bytes.fromhex(mac_of(desired[ip]).replace(":", ""))
        changes.append(fdb.add_neighbour(link.index, ip, mac))
    if refusals := kernel.apply(changes):
        raise BalancerFailed(f"the kernel refused IPv6 on the ingress network: {refusals[0].text}")
    return missing + len(changes)


class Ipv6ReturnPaths:
    """One task's IPv6 address, filter and return routes. They stay until its namespace ends."""

    def __init__(self, address: IPv4Address) -> None:
        """Prepares the return paths. `address` is the task's address on the ingress network."""
        self._address = address
        self._table = RuleTable[object, IPv4Address | TargetPort](RETURNS_TABLE, _elements, family="ip6")
        self._written_state: tuple[frozenset[IPv4Address], frozenset[TargetPort]] | None = None
        self._verified_dump: frozenset[bytes] = frozenset()
        """The kernel's rules and routes when they were last found complete."""
        self._default_source = ""

    def sync(self, nodes: Iterable[IPv4Address], ports: Iterable[TargetPort], *, verify: bool = False) -> int:
        """Opens these ports over IPv6, and routes replies back through these nodes.

        Returns the number of repairs. Raises BalancerFailed.
        """
        previous_state, desired = self._written_state, (frozenset(nodes), frozenset(ports))
        if desired == previous_state and not verify:
            return 0
        self._written_state = None
        try:
            with RouteSocket() as kernel:
                repaired = self._write(kernel, *desired, is_changed=desired != previous_state)
        except OSError as error:
            raise BalancerFailed(f"cannot give the task IPv6 on the ingress network: {error}") from error
        self._written_state = desired
        return repaired if desired == previous_state else 0

    def _write(
        self,
        kernel: RouteSocket,
        nodes: frozenset[IPv4Address],
        ports: frozenset[TargetPort],
        *,
        is_changed: bool,
    ) -> int:
        """Writes the task's IPv6 filter, address, neighbours and routes. Returns the number of changes."""
        mac = mac_of(self._address)
        link = next((link for link in list_links(kernel).values() if link.mac.hex(":") == mac), None)
        # The engine turns IPv6 off before it sets the interface up.
        if link is None or not link.up:
            raise BalancerFailed(f"the task has no interface with the address {self._address}")
        if link.mtu < IPV6_MTU_MIN:
            return 0
        local_address = ipv6_of(self._address)
        elements: dict[object, IPv4Address | TargetPort] = {value: value for value in nodes | ports}
        # The filter must exist before the interface has an address.
        repaired = self._table.write(
            _rules(link.name, local_address, self._default_source), elements, verify=True
        )
        # Nodes learn from a refusal that a UDP server listens on IPv4 only.
        repaired += write_setting(_SETTINGS / "icmp/ratelimit", "0")
        repaired += settle_interface(kernel, link, self._address, nodes)
        dump = _dump_rules_and_routes(kernel)
        if is_changed or dump != self._verified_dump:
            with netlink("a return route to IPv6 clients") as routes:
                repaired += write_routes(routes, link.index, nodes, nodes, AF_INET6, ipv6_of)
                repaired += _write_first_routes(routes, link.index, local_address, ports)
                self._default_source = _default_source(routes)
            self._table.write(_rules(link.name, local_address, self._default_source), elements)
            self._verified_dump = dump
        return repaired


def _rules(interface: str, local_address: IPv6Address, default_source: str) -> str:
    """Returns the nft commands that mark IPv6 connections for their return path, and isolate the task."""
    arriving, opening = f'iifname "{interface}"', 'oifname != "lo" ct direction original'
    commands = [
        *(command.replace(" ip TABLE ", " ip6 TABLE ") for command in marking_rules(interface, "")),
        "add set ip6 TABLE targets { type inet_proto . inet_service; }",
        "add chain ip6 TABLE admit { type filter hook prerouting priority -140; }",
        f"add rule ip6 TABLE admit {arriving} ct state established,related accept",
        f"add rule ip6 TABLE admit {arriving} ip6 daddr {local_address} "
        "meta l4proto . th dport @targets accept",
        f"add rule ip6 TABLE admit {arriving} drop",
        "add chain ip6 TABLE leaving { type filter hook output priority 0; }",
        f"add rule ip6 TABLE leaving ip6 daddr {SUBNET} {opening} reject",
        f"add rule ip6 TABLE leaving ip6 saddr {local_address} {opening} reject",
    ]
    if default_source:
        # As `TaskEnd.own`.
        commands += [
            "add chain ip6 TABLE own { type nat hook prerouting priority -100; }",
            f"add rule ip6 TABLE own {arriving} meta l4proto udp dnat to {default_source}",
        ]
    return "\n".join(commands).replace(" ip6 TABLE ", f" ip6 {RETURNS_TABLE} ")


def _elements(values: Iterable[IPv4Address | TargetPort]) -> Elements:
    """Returns the nftables elements for the nodes' return paths and for the target ports."""
    all_values = list(values)
    return {
        **return_elements(value for value in all_values if isinstance(value, IPv4Address)),
        **target_elements(value for value in all_values if isinstance(value, TargetPort)),
    }


def _write_first_routes(
    kernel: IPRoute, index: int, local_address: IPv6Address, ports: Collection[TargetPort]
) -> int:
    """Writes the route that an answer needs before its mark can choose the right one.

    Returns the number of changes. Answers are matched by source port. A rule for the source address would
    also match the task's own connections, since the kernel gives them that address if it finds no other.
    """
    table = {"family": AF_INET6, "table": _ANSWERS_TABLE}
    missing = not list(kernel.get_routes(**table))
    kernel.route("replace", dst="::/0", oif=index, prefsrc=str(local_address), proto=PROTOCOL, **table)
    desired: set[tuple[int, str | None]] = {(socket.IPPROTO_ICMPV6, None)}
    desired |= {(_PROTOCOLS[name], f"{number}:{number}") for name, number in ports if name in _PROTOCOLS}
    actual_ranges = {
        (rule.get_attr("FRA_IP_PROTO"), rule.get_attr("FRA_SPORT_RANGE"))
        for rule in kernel.get_rules(family=AF_INET6)
        if (rule.get_attr("FRA_PROTOCOL"), rule.get_attr("FRA_PRIORITY")) == (PROTOCOL, _AFTER_MAIN)
    }
    for protocol, numbers in desired ^ actual_ranges:
        selector = {"FRA_IP_PROTO": protocol} | ({"FRA_SPORT_RANGE": numbers} if numbers else {})
        command = "add" if (protocol, numbers) in desired else "del"
        kernel.rule(command, priority=_AFTER_MAIN, FRA_PROTOCOL=PROTOCOL, **table, **selector)
    return missing + len(desired ^ actual_ranges)


def _default_source(kernel: IPRoute) -> str:
    """The source address of packets that take the task's own default route; empty if it has none."""
    if not any(route["dst_len"] == 0 for route in kernel.get_routes(family=AF_INET6, table=_MAIN_TABLE)):
        return ""
    # From the network for documentation (RFC 3849). Nothing is sent.
    return str(kernel.route("get", dst="2001:db8::1", family=AF_INET6)[0].get_attr("RTA_PREFSRC") or "")


def _dump_rules_and_routes(kernel: RouteSocket) -> frozenset[bytes]:
    return frozenset(message for kind, request in _DUMPS.items() for message in kernel.dump(kind, request))
