"""The ingress namespace's rules for published ports by nftables, for hosts without IPVS.

    ingress table  ports             published port -> its chain, which counts round-robin over its N backends
                   backends_N        published port and index (0..N-1) -> task and target port
                   preserved         ports whose server sees the client's own address
                   connections, received, sent    traffic of each port

Each backend is one element, never a rule. Only the first packet of a connection looks them up; conntrack
remembers the result. The counters see every packet.
"""

from collections.abc import Iterable, Mapping
from functools import partial
from ipaddress import IPv4Address

from swarmlet.api.networks import NOTICE_PORT
from swarmlet.network.ingress.backend import Forward, Forwards, PortBackend
from swarmlet.network.ingress.namespace import INGRESS_INSIDE, LINK_INSIDE
from swarmlet.network.ingress.policy_routing import NftablesReturns, self_test
from swarmlet.network.netfilter.libnftables import Nft
from swarmlet.network.netfilter.round_robin import Chain, RoundRobinChains
from swarmlet.network.netfilter.ruletable import (
    ElementKey,
    Elements,
    RuleTable,
    Word,
    address,
    goto,
    number,
    port,
    protocol,
)
from swarmlet.network.traffic import Traffic

TABLE = "swarmlet_ingress"
_TABLE_BESIDE_IPVS = "swarmlet_shared_targets"
_PRESERVED = "0x1"
PROTOCOLS = "{ tcp, udp, sctp }"
COUNTED = ("connections", "received", "sent")
"""Sets with a counting element for each port."""


def ingress_rules(link: str, interface: str, node_address: IPv4Address | None, segment_bytes_max: int) -> str:
    """Returns the ingress namespace's fixed nft commands. `InnerRules.write` describes the arguments."""
    commands = [
        *_balancing_commands(link),
        # No packets are meant for this namespace itself: those that still arrive have no backend.
        "add chain ip TABLE refuse { type filter hook input priority 0; }",
        # Except the answers to the daemon's own sockets here, which serve IPv6 clients.
        f'add rule ip TABLE refuse iifname "{interface}" ct direction reply accept',
        # And other nodes' notices of crashed tasks.
        f'add rule ip TABLE refuse iifname "{interface}" tcp dport {NOTICE_PORT} accept',
        # Other nodes answer our TCP probes with these.
        "add rule ip TABLE refuse tcp flags & rst == rst accept",
        'add rule ip TABLE refuse iifname != "lo" meta l4proto tcp reject with tcp reset',
        'add rule ip TABLE refuse iifname != "lo" meta l4proto != icmp reject',
        # Tasks can only answer through this namespace, not connect.
        "add chain ip TABLE pass { type filter hook forward priority 0; policy drop; }",
        f"add rule ip TABLE pass tcp flags syn tcp option maxseg size set {segment_bytes_max}",
        "add rule ip TABLE pass ct state established,related accept",
        f'add rule ip TABLE pass iifname "{link}" ct status dnat accept',
        # Tells a server that sees its client's own address that this node has dropped the client.
        f'add rule ip TABLE pass iifname "{interface}" ct state new tcp flags & syn == 0 '
        "reject with tcp reset",
    ]
    if node_address is not None:
        commands += [
            "add chain ip TABLE own { type nat hook postrouting priority 100; }",
            f'add rule ip TABLE own oifname "{interface}" ct mark != {_PRESERVED} snat to {node_address}',
        ]
    return in_table(*commands)


def _balancing_commands(link: str) -> list[str]:
    """Returns the nft commands that choose a task for each new connection, and count the traffic."""
    return [
        "add map ip TABLE ports { type inet_proto . inet_service : verdict; }",
        "add set ip TABLE preserved { type inet_proto . inet_service; }",
        *(f"add set ip TABLE {name} {{ type inet_proto . inet_service; counter; }}" for name in COUNTED),
        "add chain ip TABLE arriving { type nat hook prerouting priority -100; }",
        # Conntrack takes a connection that it has forgotten for a new one. Balanced again, it would live on
        # if round-robin chose the same task. This leaves it to `refuse`.
        "add rule ip TABLE arriving tcp flags & syn == 0 accept",
        f'add rule ip TABLE arriving iifname "{link}" meta l4proto . th dport @preserved '
        f"ct mark set {_PRESERVED}",
        f'add rule ip TABLE arriving iifname "{link}" meta l4proto . th dport @connections',
        f'add rule ip TABLE arriving iifname "{link}" meta l4proto {PROTOCOLS} '
        "meta l4proto . th dport vmap @ports",
        # Where packets have the published port: before DNAT, and after it was undone.
        "add chain ip TABLE incoming { type filter hook prerouting priority -150; }",
        f'add rule ip TABLE incoming iifname "{link}" meta l4proto . th dport @received',
        "add chain ip TABLE outgoing { type filter hook postrouting priority 110; }",
        f'add rule ip TABLE outgoing oifname "{link}" meta l4proto . th sport @sent',
    ]


def ingress_chains() -> RoundRobinChains[str, Forward]:
    """Returns a new allocator of round-robin chains. Append its commands to `ingress_rules`."""
    return RoundRobinChains(lambda forward: len(forward.targets), _map_command, _chain_commands)


def ingress_elements(forwards: Iterable[tuple[Forward, Chain]]) -> Elements:
    elements: dict[ElementKey, tuple[Word, ...]] = {}
    for forward, chain in forwards:
        key = port_key(forward)
        elements |= {ElementKey(name, key): () for name in COUNTED}
        if forward.preserves_source:
            elements[ElementKey("preserved", key)] = ()
        if not chain.size:
            continue
        elements[ElementKey("ports", key)] = (goto(chain.name),)
        for index, (target, target_port) in enumerate(forward.targets):
            element = ElementKey(f"backends_{chain.size}", (*key, number(index)))
            elements[element] = (address(target), port(target_port))
    return elements


def _map_command(size: int) -> str:
    """Returns the nft command that adds the map for ports with `size` backends."""
    return in_table(
        f"add map ip TABLE backends_{size} {{ typeof {_backend_key(size)} : ip daddr . th dport; }}"
    )


def _chain_commands(chain: Chain) -> str:
    """Returns the nft commands that add a round-robin DNAT chain."""
    return in_table(
        f"add chain ip TABLE {chain.name}",
        f"add rule ip TABLE {chain.name} dnat ip to {_backend_key(chain.size)} map @backends_{chain.size}",
    )


def _backend_key(size: int) -> str:
    return f"meta l4proto . th dport . numgen inc mod {size}"


def port_key(forward: Forward) -> tuple[Word, Word]:
    """Returns the protocol and number of a port as the key of a set or map."""
    return protocol(forward.protocol, forward.protocol_number), port(forward.number)


def in_table(*commands: str) -> str:
    """Joins nft commands into a script, and replaces the placeholder TABLE with the table's name."""
    return "\n".join(commands).replace(" ip TABLE ", f" ip {TABLE} ")


class _InnerRules:
    def __init__(self) -> None:
        self._table = RuleTable[str, tuple[Forward, Chain]](TABLE, ingress_elements)
        self._chains = ingress_chains()

    def write(
        self,
        node_address: IPv4Address | None,
        segment_bytes_max: int,
        ports: Forwards,
        *,
        verify: bool = False,
    ) -> int:
        """Syncs the ingress namespace's table with these ports. Returns the number of repairs."""
        balanced = self._chains.assign(ports)
        rules = (
            ingress_rules(LINK_INSIDE, INGRESS_INSIDE, node_address, segment_bytes_max)
            + self._chains.commands
        )
        return self._table.write(rules, balanced, verify=verify)

    def traffic(self) -> Mapping[str, Traffic]:
        return _traffic(self._table)

    def remove(self) -> None:
        # The kernel unhooks a deleted table's chains one by one, and each works until then. So `refuse` would
        # get the connections that `arriving` no longer balances, before IPVS does.
        Nft().run(in_table("add table ip TABLE ", "add chain ip TABLE refuse", "flush chain ip TABLE refuse"))
        self._table.remove()


class DnatBesideIpvs:
    """Balances the new connections of some ports before IPVS sees them. IPVS's own rules do the rest."""

    def __init__(self) -> None:
        self._table: RuleTable[str, tuple[Forward, Chain]] | None = None
        self._chains = ingress_chains()
        self._may_exist = True

    def write(self, ports: Forwards, *, verify: bool) -> int:
        """Balances exactly these ports. Returns the number of repairs. Raises FailedPrecondition."""
        if not ports:
            self.remove()
            return 0
        self._may_exist = True
        table, self._table = self._table or RuleTable(_TABLE_BESIDE_IPVS, ingress_elements), None
        balanced = self._chains.assign(ports)
        rules = in_table(*_balancing_commands(LINK_INSIDE)) + self._chains.commands
        repaired = table.write(rules.replace(TABLE, _TABLE_BESIDE_IPVS), balanced, verify=verify)
        self._table = table
        return repaired

    def traffic(self) -> Mapping[str, Traffic]:
        return {} if self._table is None else _traffic(self._table)

    def remove(self) -> None:
        """Removes the table, also a predecessor's. Raises FailedPrecondition."""
        if self._may_exist:
            self._table = None
            RuleTable(_TABLE_BESIDE_IPVS, ingress_elements).remove()
            self._may_exist = False


def _traffic(table: RuleTable[str, tuple[Forward, Chain]]) -> dict[str, Traffic]:
    begun, received, sent = (table.counted(name) for name in COUNTED)
    # A port whose counters another program has removed is left out until the next repair.
    return {
        f"{number}/{protocol}": Traffic(
            begun[protocol, number][0], *received[protocol, number], *sent[protocol, number]
        )
        for protocol, number in begun.keys() & received.keys() & sent.keys()
    }


NFTABLES = PortBackend("nftables", _InnerRules, try_returns=partial(self_test, NftablesReturns))
