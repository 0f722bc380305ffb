"""Policy routing for replies to clients whose source address is preserved (source=preserve).

Works in the task's namespace: an answer goes back to the node whose ingress the connection came through,
wherever the task's default route leads.

    arriving    the source MAC identifies the node, and sets the connection's mark
    answering   the packet gets the connection's mark, and the kernel routes it again
    rules       each mark has a routing table with that node as the default route

The first two are nftables rules if the kernel supports these, else iptables rules.

Mark and table are the node's address on the ingress network, as a number.
"""

import functools
from collections.abc import Callable, Collection, Iterable, Sequence
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path
from socket import AF_INET
from typing import NamedTuple

import structlog
from pyroute2 import IPRoute
from pyroute2.netlink.exceptions import NetlinkError
from pyroute2.netlink.rtnl import RTM_GETADDR, RTM_GETROUTE, RTM_GETRULE
from pyroute2.netlink.rtnl.fibmsg import fibmsg
from pyroute2.netlink.rtnl.ifaddrmsg import ifaddrmsg
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.netfilter.iptables import Iptables, Rules
from swarmlet.network.netfilter.ruletable import ElementKey, Elements, RuleTable, mac, number
from swarmlet.network.netlink import namespaces
from swarmlet.network.netlink.errors import netlink
from swarmlet.network.netlink.rtnetlink import RouteSocket, encode
from swarmlet.network.overlay_spec import mac_of
from swarmlet.network.virtual_services import BalancerFailed

_CHAIN = "SWARMLET-RETURNS"
RETURNS_TABLE = "swarmlet_returns"
_ZONES = 0xFFFF
"""Zone 0 is for all other connections. Two nodes that share a zone are merely not told apart."""
_ZONE_SEED = 0x53574D4C
"""Any number, but always the same: a connection stays in its zone."""
_PRIORITY = 1083
PROTOCOL = 83
"""Marks our rules and routes; no routing daemon has this number (linux/rtnetlink.h)."""
_ACTION = "a return route to clients"
_LAST_METRIC = 4_000_000
_EXTERNAL_ADDRESS = "192.0.2.1"
"""From a network for documentation (RFC 5737): packets there take the default route."""
_MAIN_TABLE = 254
_SETTINGS = Path("/proc/sys/net/ipv4/conf")
_DUMPS = {
    RTM_GETRULE: encode(fibmsg, family=AF_INET),
    RTM_GETROUTE: encode(rtmsg, family=AF_INET),
    RTM_GETADDR: encode(ifaddrmsg, family=AF_INET),
}
_EARLY_DEMUX = _SETTINGS.with_name("tcp_early_demux")
"""Off: older kernels, such as Debian 12's, would give a packet to the socket of its port from before NAT."""
_LOOSE = "2"
"""rp_filter: the task's own route to a client may lead through another interface."""

log = structlog.get_logger(__name__)


class TaskEnd(NamedTuple):
    """A task's interface on the ingress network."""

    interface: str
    address: IPv4Interface
    """Connections from its network have no source to preserve."""
    own: IPv4Address | None = None
    """The source address that the task's answers get by default, if it is another one.

    A UDP server that is not bound to an address answers from this one. Its answers belong to the flow only if
    the client's datagrams were sent to the same address.
    """


class ReturnPaths:
    """One task's return routes to clients. They stay until its namespace ends.

    Blocking: every method runs in a thread in that namespace.
    """

    def __init__(self, address: IPv4Address) -> None:
        """Prepares the return routes. `address` is the task's address on the ingress network."""
        self._address = address
        self._rules = NftablesReturns() if _nftables_works() else IptablesReturns()
        self._nodes: frozenset[IPv4Address] | None = None
        self._verified_dump: frozenset[bytes] = frozenset()
        """The kernel's state when it was last found complete, and did not change during the check."""
        self._end = TaskEnd("", IPv4Interface(address))

    def sync(self, nodes: Sequence[IPv4Address], *, verify: bool = False) -> int:
        """Syncs the return routes through these nodes' ingress addresses. Returns the number of repairs.

        `verify`: as for `Balancer.sync`. Raises BalancerFailed, also if the task has no interface with its
        address yet.
        """
        previous_nodes, desired = self._nodes, frozenset(nodes)
        if desired == previous_nodes and not verify:
            return 0
        self._nodes = None
        repaired = 0
        dump = _dump_routing_state()
        if desired != previous_nodes or dump != self._verified_dump:
            self._verified_dump = frozenset()
            with netlink(_ACTION) as kernel:
                index, name, address = self._find_interface(kernel)
                repaired = write_setting(_SETTINGS / name / "rp_filter", _LOOSE) + write_setting(
                    _EARLY_DEMUX, "0"
                )
                reply_source, added = self._reply_source(kernel, index, nodes)
                self._end = TaskEnd(name, address, reply_source)
                repaired += added + write_routes(kernel, index, desired, previous_nodes)
            if not repaired and _dump_routing_state() == dump:
                self._verified_dump = dump
        repaired += self._rules.write(self._end, desired, verify=verify)
        self._nodes = desired
        if previous_nodes is None:
            return 0
        if repaired:
            log.warning("repaired the return routes to clients", address=str(self._address), repairs=repaired)
        return repaired

    def _find_interface(self, kernel: IPRoute) -> tuple[int, str, IPv4Interface]:
        """Returns the index, name and address of the task's ingress interface. Raises BalancerFailed."""
        for message in kernel.get_addr(family=2):
            if message.get_attr("IFA_LOCAL") == str(self._address):
                name = kernel.get_links(message["index"])[0].get_attr("IFLA_IFNAME")
                return message["index"], name, IPv4Interface(f"{self._address}/{message['prefixlen']}")
        raise BalancerFailed(f"the task has no interface with the address {self._address}")

    def _reply_source(
        self, kernel: IPRoute, index: int, nodes: Sequence[IPv4Address]
    ) -> tuple[IPv4Address | None, int]:
        """Returns the default source address of replies, and 1 if a default route had to be added.

        The address is None if replies leave by the ingress interface. A task without a default route could
        not reply at all, so it gets one through one of the nodes.
        """
        try:
            route = kernel.route("get", dst=_EXTERNAL_ADDRESS)[0]
        except NetlinkError:
            if nodes:
                gateway = {"gateway": str(min(nodes)), "oif": index, "prefsrc": str(self._address)}
                kernel.route("replace", dst="0.0.0.0/0", proto=PROTOCOL, priority=_LAST_METRIC, **gateway)
            return None, int(bool(nodes))
        source = route.get_attr("RTA_PREFSRC")
        if route.get_attr("RTA_OIF") == index or source is None:
            return None, 0
        return IPv4Address(source), 0


def marking_rules(interface: str, from_clients: str) -> list[str]:
    """Returns the nft commands that mark a connection, and its replies, with the node it came through.

    `from_clients`: matches the packets whose source is preserved.

    To the task, two connections from the same port of a client through two nodes look the same, except for
    the node. So each node's incoming packets have a conntrack zone of their own. All answers share one zone,
    and conntrack gives the second connection another port there.
    """
    arriving = f'iifname "{interface}"'
    return [
        "add map ip TABLE nodes { type ether_addr : mark; }",
        # Before conntrack looks up the connection.
        "add chain ip TABLE zoned { type filter hook prerouting priority -300; }",
        f"add rule ip TABLE zoned {arriving} {from_clients} "
        f"ct original zone set jhash ether saddr mod {_ZONES} seed {_ZONE_SEED:#x} offset 1",
        # It needs no rules: conntrack only looks for a free port if such a chain exists.
        "add chain ip TABLE arrived { type nat hook input priority 100; }",
        "add chain ip TABLE arriving { type filter hook prerouting priority -150; }",
        # Not only for the first packet: a client that came before the rule is answered when it tries again.
        f"add rule ip TABLE arriving {arriving} ct direction original ct mark set ether saddr map @nodes",
        "add chain ip TABLE answering { type route hook output priority -150; }",
        "add rule ip TABLE answering ct direction reply ct mark != 0 meta mark set ct mark",
    ]


def return_rules(end: TaskEnd) -> str:
    """Returns the nft script that sends a task's replies back through the node they are for."""
    arriving = f'iifname "{end.interface}"'
    commands = marking_rules(end.interface, f"ip saddr != {end.address.network}")
    if end.own is not None:
        commands += [
            "add chain ip TABLE own { type nat hook prerouting priority -100; }",
            f"add rule ip TABLE own {arriving} ct mark != 0 meta l4proto udp "
            f'fib saddr oifname != "{end.interface}" dnat to {end.own}',
        ]
    return "\n".join(commands).replace(" ip TABLE ", f" ip {RETURNS_TABLE} ")


def return_elements(nodes: Iterable[IPv4Address]) -> Elements:
    """Returns the map elements from each node's MAC address to its connection mark."""
    return {ElementKey("nodes", (mac(mac_of(node)),)): (number(int(node)),) for node in nodes}


class NftablesReturns:
    """The rules that send answers back to the node that their connection came through."""

    def __init__(self) -> None:
        """Prepares the table. Raises FailedPrecondition if the nftables library is not installed."""
        self._table = RuleTable[IPv4Address, IPv4Address](RETURNS_TABLE, return_elements)

    def write(self, end: TaskEnd, nodes: Collection[IPv4Address], *, verify: bool = False) -> int:
        """Writes the rules that mark replies by node. Returns the repair count. Raises BalancerFailed."""
        return self._table.write(return_rules(end), {node: node for node in nodes}, verify=verify)


def self_test(make: Callable[[], NftablesReturns | IptablesReturns]) -> None:
    """Writes sample return rules in the thread's namespace. Raises FailedPrecondition if refused."""
    rules = make()
    sample = IPv4Interface("192.0.2.1/24")
    rules.write(TaskEnd("lo", sample, sample.ip), [sample.ip])


@functools.cache
def _nftables_works() -> bool:
    try:
        namespaces.scratch(lambda: self_test(NftablesReturns))
    except (FailedPrecondition, OSError) as error:
        log.info("return routes to clients use iptables", reason=str(error))
        return False
    return True


class IptablesReturns:
    """Like `NftablesReturns`, in iptables, with one rule per node, for connections that have no mark yet.

    It has no conntrack zones, which not every kernel's iptables supports; `marking_rules` says what they are
    for.
    """

    def __init__(self) -> None:
        self._iptables = Iptables(_CHAIN)

    def write(self, end: TaskEnd, nodes: Collection[IPv4Address], *, verify: bool = False) -> int:
        """Writes the rules that mark replies by node. Returns the repair count."""
        to_nodes = [
            f"-m mac --mac-source {mac_of(node)} -j CONNMARK --set-xmark {int(node):#x}/0xffffffff"
            for node in sorted(nodes)
        ]
        to_own = [] if end.own is None else [f"-j DNAT --to-destination {end.own}"]
        arriving = f"-i {end.interface}"
        rules = {
            # Not only for the first packet: earlier clients are answered when they try again.
            "mangle PREROUTING": Rules(
                f"{arriving} -m conntrack --ctdir ORIGINAL -m connmark --mark 0", to_nodes
            ),
            "mangle OUTPUT": Rules(
                "-m conntrack --ctdir REPLY -m connmark ! --mark 0", ["-j CONNMARK --restore-mark"]
            ),
            "nat PREROUTING": Rules(
                f"{arriving} ! -s {end.address.network} -p udp -m connmark ! --mark 0", to_own
            ),
        }
        return self._iptables.settle(rules, verify=verify)


def write_routes(
    kernel: IPRoute,
    index: int,
    desired: frozenset[IPv4Address],
    previous_nodes: frozenset[IPv4Address] | None,
    family: int = AF_INET,
    gateway_of: Callable[[IPv4Address], object] = lambda node: node,
) -> int:
    """Syncs one policy rule and routing table per node. Returns how many of `previous_nodes` had lost theirs.

    `gateway_of`: a node's address of that family.
    """
    ruled = {
        IPv4Address(rule.get_attr("FRA_FWMARK") or 0)
        for rule in kernel.get_rules(family=family)
        if (rule.get_attr("FRA_PROTOCOL"), rule.get_attr("FRA_PRIORITY")) == (PROTOCOL, _PRIORITY)
    }
    routed = {
        IPv4Address(route.get_attr("RTA_TABLE"))
        for route in kernel.get_routes(family=family)
        if route["proto"] == PROTOCOL
        and route.get_attr("RTA_TABLE") != _MAIN_TABLE
        and route.get_attr("RTA_GATEWAY") == str(gateway_of(IPv4Address(route.get_attr("RTA_TABLE"))))
        and index == route.get_attr("RTA_OIF")
    }
    for node in ruled - desired:
        kernel.rule("del", **_rule(node, family))
    for node in routed - desired:
        kernel.flush_routes(family=family, table=int(node))
    for node in desired - routed:
        kernel.route(
            "replace",
            family=family,
            dst="0.0.0.0/0" if family == AF_INET else "::/0",
            gateway=str(gateway_of(node)),
            oif=index,
            table=int(node),
            proto=PROTOCOL,
        )
    for node in desired - ruled:
        kernel.rule("add", **_rule(node, family))
    return len((previous_nodes or frozenset()) & desired - (ruled & routed))


def _rule(node: IPv4Address, family: int) -> dict[str, object]:
    """Returns pyroute2's arguments for the policy rule from a node's mark to its routing table."""
    return {
        "family": family,
        "priority": _PRIORITY,
        "fwmark": int(node),
        "fwmask": 0xFFFFFFFF,
        "table": int(node),
        "FRA_PROTOCOL": PROTOCOL,
    }


def _dump_routing_state() -> frozenset[bytes]:
    """Rules, routes, addresses and rp_filter as the kernel shows them: quick to read and to compare."""
    try:
        with RouteSocket() as kernel:
            dumped = [message for kind, request in _DUMPS.items() for message in kernel.dump(kind, request)]
        dumped += [f"{path}{path.read_text()}".encode() for path in _SETTINGS.glob("*/rp_filter")]
    except OSError as error:
        raise BalancerFailed(f"cannot read the return routes to clients: {error}") from error
    return frozenset(dumped)


def write_setting(setting: Path, value: str) -> int:
    """Writes a sysctl. Returns 1 if it had another value, else 0."""
    try:
        if setting.read_text().strip() == value:
            return 0
        setting.write_text(value)
    except OSError as error:
        raise BalancerFailed(f"{setting} cannot be set: {error}") from error
    return 1
