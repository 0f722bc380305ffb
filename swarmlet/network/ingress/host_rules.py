"""The host's rules that send packets for published ports to the ingress namespace, for both back ends.

    nftables   the sets `anywhere` and `bound` have the published ports, of all addresses or of one
    iptables   one rule for each port; only on hosts without nftables

No iptables rule of the host may name an ipset. Users save these rules with their own, and at boot, when the
set does not exist, iptables-restore would refuse the whole file.
"""

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv4Address

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.ingress.backend import Forward, Forwards
from swarmlet.network.ingress.ipvs import CHAIN
from swarmlet.network.ingress.namespace import INNER_END
from swarmlet.network.ingress.nftables import TABLE, in_table, port_key
from swarmlet.network.netfilter.iptables import Iptables, Rules, has_iptables
from swarmlet.network.netfilter.ruletable import ElementKey, Elements, RuleTable, Word, address
from swarmlet.network.netlink.ipset import PORTS, IpSet


class HostRules:
    """The rules on one host. Blocking: every method runs in a thread in the host's namespace."""

    def __init__(self, link: str) -> None:
        """Prepares the rules. `link` is the host's interface to the ingress namespace."""
        self._link = link
        self._iptables = Iptables(CHAIN)
        self._table: RuleTable[str, Forward] | None = None
        """None on a host without nftables."""
        self._is_written = False

    def write(self, ports: Forwards, *, verify: bool = False) -> int:
        """Sends these ports to the ingress namespace, and no others. Raises FailedPrecondition.

        With `verify`, also repairs what other programs have changed, and returns how much that was.
        """
        if not self._is_written:
            self._take_over(ports)
            return 0
        if self._table is None:
            return self._iptables.settle(_iptables_rules(self._link, ports.values()), verify=verify)
        return self._table.write(nft_commands(self._link, INNER_END.ip), ports, verify=verify)

    def remove(self) -> None:
        """Removes everything from the kernel, including what a predecessor left. Idempotent."""
        self._is_written = False
        self._remove_table()
        self._remove_chains()
        _remove_ipset()

    def _take_over(self, ports: Forwards) -> None:
        """Writes the rules by nftables, or else by iptables. Then removes a predecessor's other rules."""
        try:
            table = RuleTable[str, Forward](TABLE, nft_elements)
            table.write(nft_commands(self._link, INNER_END.ip), ports)
        except FailedPrecondition:
            if not has_iptables():
                raise
            self._iptables.write(_iptables_rules(self._link, ports.values()))
            self._remove_table()
        else:
            self._table = table
            self._remove_chains()
        _remove_ipset()
        self._is_written = True

    def _remove_table(self) -> None:
        table, self._table = self._table, None
        if table is not None:
            table.remove()
            return
        # A host without nftables has no table.
        with suppress(FailedPrecondition):
            RuleTable[str, Forward](TABLE, nft_elements).remove()

    def _remove_chains(self) -> None:
        if has_iptables():
            self._iptables.remove(_iptables_rules(self._link, ()))


def _remove_ipset() -> None:
    """Removes the set of published ports that earlier releases kept on hosts with IPVS."""
    with suppress(FailedPrecondition):
        IpSet(CHAIN, PORTS).remove()


def nft_commands(link: str, namespace: IPv4Address) -> str:
    """Returns the nft commands that send packets for published ports to the ingress namespace."""
    port_of = "meta l4proto . th dport"
    local = "fib daddr type local goto publish"
    return in_table(
        "add set ip TABLE anywhere { type inet_proto . inet_service; }",
        "add set ip TABLE bound { type ipv4_addr . inet_proto . inet_service; }",
        "add chain ip TABLE publish",
        f"add rule ip TABLE publish dnat to {namespace}",
        # Before the engine's own rules, so that ports that the cluster publishes go to the cluster.
        "add chain ip TABLE arriving { type nat hook prerouting priority -110; }",
        # The kernel discards packets that arrive for a loopback address, unless NAT has replaced it.
        "add rule ip TABLE arriving ip daddr 127.0.0.0/8 accept",
        f'add rule ip TABLE arriving iifname != "{link}" ip daddr . {port_of} @bound {local}',
        f'add rule ip TABLE arriving iifname != "{link}" {port_of} @anywhere {local}',
        "add chain ip TABLE leaving { type nat hook output priority -110; }",
        f"add rule ip TABLE leaving ip daddr . {port_of} @bound {local}",
        f"add rule ip TABLE leaving {port_of} @anywhere {local}",
        "add chain ip TABLE own { type nat hook postrouting priority 90; }",
        # Another namespace cannot send answers to 127.0.0.1.
        f'add rule ip TABLE own oifname "{link}" ip saddr 127.0.0.0/8 masquerade',
        # Otherwise anyone with a route to the link could reach ports that are published elsewhere.
        "add chain ip TABLE guard { type filter hook forward priority -10; }",
        f'add rule ip TABLE guard oifname "{link}" ct status dnat accept',
        f'add rule ip TABLE guard oifname "{link}" reject',
    )


def nft_elements(forwards: Iterable[Forward]) -> Elements:
    """Returns the set elements of these ports."""
    elements: dict[ElementKey, tuple[Word, ...]] = {}
    for forward in forwards:
        key = port_key(forward)
        if forward.host_address is None:
            elements[ElementKey("anywhere", key)] = ()
        else:
            elements[ElementKey("bound", (address(forward.host_address), *key))] = ()
    return elements


def _iptables_rules(link: str, ports: Iterable[Forward]) -> dict[str, Rules]:
    """Returns the iptables rules that do the same as `nft_commands`."""
    local = "-m addrtype --dst-type LOCAL"
    to_namespace = [
        f"-d {port.host_address or '0.0.0.0/0'} -p {port.protocol} --dport {port.number} "
        f"-j DNAT --to-destination {INNER_END.ip}"
        for port in ports
    ]
    return {
        "nat PREROUTING": Rules(f"! -i {link} ! -d 127.0.0.0/8 {local}", to_namespace),
        "nat OUTPUT": Rules(local, to_namespace),
        "nat POSTROUTING": Rules(f"-s 127.0.0.0/8 -o {link}", ["-j MASQUERADE"]),
        # Not in the table filter, where an earlier rule could accept the packet.
        "mangle FORWARD": Rules(f"-o {link}", ["-m conntrack ! --ctstate DNAT -j DROP"]),
    }
