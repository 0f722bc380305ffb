"""Keeps tasks on the ingress network apart. All tasks with a published port share that network.

    arriving   only connections to the task's published target ports
    leaving    only answers: the task opens no connections there

Routes count as published ports here. The router has no such rules: it opens connections to tasks.

Echo requests pass in both directions, as in Docker. The rules are in the task's own namespace: nftables rules
if the kernel supports these, else iptables rules. They name no interface, so they can be written before the
engine has plugged it in.
"""

import functools
import socket
from collections.abc import Collection, Iterable
from ipaddress import IPv4Interface
from typing import NamedTuple

import structlog

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.netfilter.iptables import Iptables, Rules
from swarmlet.network.netfilter.ruletable import ElementKey, Elements, RuleTable, port, protocol
from swarmlet.network.netlink import namespaces
from swarmlet.network.overlay_spec import mac_of

TABLE = "swarmlet_isolation"
_CHAIN = "SWARMLET-ISOLATE"

log = structlog.get_logger(__name__)


class TargetPort(NamedTuple):
    protocol: str
    """tcp, udp or sctp."""
    number: int


def ingress_filter() -> NftablesFilter | IptablesFilter:
    """The filter for the calling thread's namespace. Blocking, like its methods, which run in that thread."""
    return NftablesFilter() if _nftables_works() else IptablesFilter()


class NftablesFilter:
    def __init__(self) -> None:
        """Prepares the table. Raises FailedPrecondition if the nftables library is not installed."""
        self._table = RuleTable[TargetPort, TargetPort](TABLE, target_elements)

    def write(
        self, task_address: IPv4Interface, ports: Collection[TargetPort], *, verify: bool = False
    ) -> int:
        """Opens these ports, and no others, at the task's address on the ingress network.

        Returns how much other programs had changed. Raises BalancerFailed.
        """
        return self._table.write(_rules(task_address), {target: target for target in ports}, verify=verify)


class IptablesFilter:
    """Like `NftablesFilter`, in iptables, with one rule per port."""

    def __init__(self) -> None:
        self._iptables = Iptables(_CHAIN)

    def write(
        self, task_address: IPv4Interface, ports: Collection[TargetPort], *, verify: bool = False
    ) -> int:
        """Opens only these ports at the task's ingress address. Returns the number of repairs."""
        admitted = [f"-p {target.protocol} --dport {target.number} -j RETURN" for target in sorted(ports)]
        rules = {
            "mangle PREROUTING": Rules(
                f"! -i lo -d {task_address.ip} ! -p icmp",
                ["-m conntrack --ctstate RELATED,ESTABLISHED -j RETURN", *admitted, "-j DROP"],
            ),
            "filter OUTPUT": Rules(
                f"! -o lo -d {task_address.network} ! -p icmp -m conntrack --ctdir ORIGINAL", ["-j REJECT"]
            ),
        }
        return self._iptables.settle(rules, verify=verify)


def _rules(task_address: IPv4Interface) -> str:
    """Returns the nft commands that admit only the task's target ports, and block outgoing connections."""
    opening = 'oifname != "lo" meta l4proto != icmp ct direction original'
    commands = [
        "add set ip TABLE targets { type inet_proto . inet_service; }",
        "add chain ip TABLE admit",
        f"add rule ip TABLE admit ip daddr {task_address.ip} meta l4proto . th dport @targets accept",
        f"add rule ip TABLE admit ip daddr {task_address.ip} meta l4proto icmp accept",
        # Not refused: a node may send a client before this one knows of the port. The client's retry passes.
        "add rule ip TABLE admit drop",
        # Before NAT and routing, and by MAC address: the interface is no way to the task's other networks.
        "add chain ip TABLE arriving { type filter hook prerouting priority -140; }",
        "add rule ip TABLE arriving ct state established,related accept",
        f"add rule ip TABLE arriving ether daddr {mac_of(task_address.ip)} goto admit",
        "add chain ip TABLE leaving { type filter hook output priority 0; }",
        "add rule ip TABLE leaving ct direction reply accept",
        f"add rule ip TABLE leaving ip daddr {task_address.network} {opening} reject",
        f"add rule ip TABLE leaving ip saddr {task_address.ip} {opening} reject",
    ]
    return "\n".join(commands).replace(" ip TABLE ", f" ip {TABLE} ")


def target_elements(ports: Iterable[TargetPort]) -> Elements:
    return {
        ElementKey("targets", (protocol(name, getattr(socket, f"IPPROTO_{name.upper()}")), port(number))): ()
        for name, number in ports
    }


@functools.cache
def _nftables_works() -> bool:
    def self_test() -> None:
        rules = NftablesFilter()
        rules.write(IPv4Interface("192.0.2.1/24"), [TargetPort("tcp", 80)])

    try:
        namespaces.scratch(self_test)
    except FailedPrecondition as error:
        log.info("tasks on the ingress network are isolated with iptables", reason=str(error))
        return False
    return True
