"""Lets only the kernels of nodes put VXLAN frames into the overlays, by an nftables table on the host.

    output    programs of this host cannot send to the VXLAN ports of any node
    forward   nor can its containers, whose packets would leave with the host's address
    input     nor to those of this node; and frames for its overlays must come from a node's address

Only the last rule can be turned off, and then it still counts. Only that one looks at the VXLAN id. A node
does not know the ids of all networks, and a local sender can pass many frames as one packet (UDP_SEGMENT), of
which rules see the first. The VXLAN devices of other programs send from the kernel and have other ids, so no
rule affects them.

The table is the same with both balancers. It changes with nodes and networks, and not with tasks.
"""

import re
import socket
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.networks import ENCRYPTED_DATA_PATH_PORT, HOST_ADDRESSES_MAX, VXLAN_PORT
from swarmlet.network.netfilter.libnftables import Nft
from swarmlet.network.netfilter.ruletable import ElementKey, RuleTable, Word, address
from swarmlet.network.netlink.links import VxlanSettings

_ENGINE_BRIDGE = re.compile(r"docker0|docker_gwbridge|br-[0-9a-f]{12}")
_BRIDGE_PREFIXES = ("docker", "br-")
"""Rules match names by prefix, so that they also cover the bridges that the engine creates later."""
_SET_SIZE_MIN = 1024
_VNI = "@th,96,24"

log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class Senders:
    """The hosts that may send frames to this node."""

    nodes: frozenset[IPv4Address]
    """All known addresses of all nodes."""
    only_nodes: bool

    @classmethod
    def of(cls, nodes: Collection[pb.NodeAddress], *, only_nodes: bool) -> Senders:
        """Collects the nodes' IPv4 addresses. A node that knows of none, as after a reboot, admits nobody."""
        node_addresses = set()
        for node in nodes:
            for text in (node.address, *node.other_addresses):
                with suppress(ValueError):
                    node_addresses.add(IPv4Address(text))
        return cls(frozenset(node_addresses), only_nodes or not nodes)


def source_addresses(
    interfaces: Mapping[IPv4Address, str], route_sources: Collection[IPv4Address] = ()
) -> list[str]:
    """Returns those of a host's addresses, given with their interfaces, that its frames may come from.

    Other hosts have the same link-local addresses and engine's bridges. So these count only if they are among
    `route_sources`, the addresses that the routes to other nodes choose.
    """
    usable_addresses = (
        str(ip)
        for ip, name in interfaces.items()
        if ip in route_sources or not (ip.is_loopback or ip.is_link_local or _ENGINE_BRIDGE.fullmatch(name))
    )
    return list(usable_addresses)[:HOST_ADDRESSES_MAX]


class FrameFilter:
    """One node's table. Blocking: every method runs in a thread in the host's namespace."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._table: RuleTable[ElementKey, ElementKey] | None = None
        self._written: tuple[Senders, frozenset[VxlanSettings]] | None = None
        self._elements: dict[ElementKey, ElementKey] = {}
        self.error = ""
        """Why the host has no filter at the moment. Its overlays work all the same."""

    def write(
        self,
        senders: Senders,
        devices: frozenset[VxlanSettings],
        interfaces: Mapping[IPv4Address, str],
        node_address: IPv4Address | None,
    ) -> int:
        """Protects these VXLAN devices, and returns the number of repairs.

        `interfaces`: the host's, by address. `node_address`: the node's address for VXLAN packets.
        """
        # IPsec authenticates the senders of the others.
        plain = [device for device in devices if device.port != ENCRYPTED_DATA_PATH_PORT]
        if (senders, devices) != self._written:
            keys = [ElementKey("nodes", (address(ip),)) for ip in senders.nodes]
            keys += [ElementKey("vnis", (Word(str(vni), vni.to_bytes(3)),)) for vni, *_ in plain]
            self._written, self._elements = (senders, devices), {key: key for key in keys}
        ports = sorted({device.port for device in plain}) or [VXLAN_PORT]
        rules = _rules(senders, ports, _own_bridges(), _uplink(interfaces, node_address))
        try:
            rules = rules.replace(" ip TABLE ", f" ip {self._name} ")
            repaired = self._rule_table().write(rules, self._elements, verify=True)
        except FailedPrecondition as error:
            if not self.error:
                log.warning("cannot filter the packets that are sent into overlays", reason=str(error))
            self.error = str(error)
            return 0
        self.error = ""
        return min(repaired, 1)

    def foreign_frames(self) -> int:
        """Returns how many frames came from addresses of no node since the table was created."""
        with suppress(FailedPrecondition):
            for entry in Nft().listed(f"list counter ip {self._name} from_outside") or ():
                if "counter" in entry:
                    return int(entry["counter"]["packets"])
        return 0

    def remove(self) -> None:
        """Removes the table. Idempotent."""
        # A host without nftables has none.
        with suppress(FailedPrecondition):
            self._rule_table().remove()

    def _rule_table(self) -> RuleTable[ElementKey, ElementKey]:
        if self._table is None:
            self._table = RuleTable(self._name, lambda keys: dict.fromkeys(keys, ()))
        return self._table


def _own_bridges() -> list[str]:
    """Returns the interfaces whose names only begin like those of an engine's bridges, such as br-lan.

    Those without an address count too: with br_netfilter, the rules also see the packets that they bridge.
    """
    similar = (name for _, name in socket.if_nameindex() if name.startswith(_BRIDGE_PREFIXES))
    return sorted(name for name in similar if not _ENGINE_BRIDGE.fullmatch(name))


def _uplink(interfaces: Mapping[IPv4Address, str], node_address: IPv4Address | None) -> str:
    """Returns the interface at which frames usually arrive, and never an engine's bridge. Only for speed."""
    sources = list(map(IPv4Address, source_addresses(interfaces)))
    return (
        interfaces[node_address if node_address and node_address in sources else sources[0]]
        if sources
        else "lo"
    )


def _rules(senders: Senders, ports: Collection[int], own_bridges: Iterable[str], uplink: str) -> str:
    """Returns the table's nft commands. Each hook begins with the cheapest rule that lets requests pass."""
    to_vxlan = f"udp dport {{ {', '.join(map(str, (*ports, ENCRYPTED_DATA_PATH_PORT)))} }}"
    drop_local = 'counter name "from_this_host" drop'
    from_bridges = [f'iifname "{prefix}*" jump container' for prefix in _BRIDGE_PREFIXES]
    from_outside = f'ip saddr != @nodes {_VNI} @vnis counter name "from_outside"'
    chains = {
        "container": [
            *(f'iifname "{name}" return' for name in own_bridges),
            # A node may itself run in a container. The route tells it from a task that forges its address.
            "ip saddr @nodes fib saddr . iif oif exists return",
            drop_local,
        ],
        "program": [
            # A VXLAN device in this namespace keeps the user of the frame that it wraps, but also its
            # link-layer header. What a program sends by itself has none yet.
            "@ll,0,8 >= 0 return",
            f"ip daddr @nodes {drop_local}",
            f"fib daddr type != unicast {drop_local}",
        ],
        # The responses of published ports come over the link to the ingress namespace.
        "passing": [*from_bridges, f'iifname "swi-*" {drop_local}'],
        "arriving": [*from_bridges, f"{from_outside} drop" if senders.only_nodes else from_outside],
    }
    hooks = {
        # A packet has a user only in the namespace of its socket, so those of overlays have none here.
        "output": [f"meta skuid >= 0 {to_vxlan} goto program"],
        "forward": [f"{to_vxlan} ip daddr @nodes goto passing"],
        "input": [
            # With `iif`, a saved ruleset would not load at boot, while the interface does not exist yet.
            f'iifname "{uplink}" ip saddr @nodes accept',
            *(f"udp dport {port} goto arriving" for port in ports),
        ],
    }
    # A set of a fixed size has the fastest lookup. While it changes, it holds old and new addresses.
    size = max(_SET_SIZE_MIN, 2 << len(senders.nodes).bit_length())
    commands = [
        f"add set ip TABLE nodes {{ type ipv4_addr; size {size}; }}",
        f"add set ip TABLE vnis {{ typeof {_VNI}; }}",
        "add counter ip TABLE from_this_host",
        "add counter ip TABLE from_outside",
        *(f"add chain ip TABLE {name}" for name in chains),
        *(f"add chain ip TABLE {hook} {{ type filter hook {hook} priority -10; }}" for hook in hooks),
        *(f"add rule ip TABLE {name} {rule}" for name, rules in (chains | hooks).items() for rule in rules),
    ]
    return "\n".join(commands)
