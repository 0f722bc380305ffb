"""Makes the host's firewall see packets for published ports as it does under Docker.

Docker forwards them to an address on `docker_gwbridge`, and firewall rules rely on that: the widely used ones
of ufw-docker drop packets by their private destination. Ours go to the link-local address of the ingress
namespace, which can clash with no network of the user's, and which such rules would let through.

So while a packet is in the forward hook, where all filters see it, that address is replaced by Docker's. The
route is chosen before, and conntrack has found the connection, so nothing else changes.
"""

from ipaddress import IPv4Address, IPv4Interface

import structlog
from pyroute2 import IPRoute

from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.networks import GATEWAY_BRIDGE
from swarmlet.network.netfilter.ruletable import RuleTable

TABLE = "swarmlet_firewall"
_USUAL_BRIDGE = IPv4Interface("172.18.0.1/16")
"""The engine creates the bridge with the first container that needs it, and usually with this address."""

log = structlog.get_logger(__name__)


class DockersAddress:
    """Rules that show Docker's ingress address to the host's firewall, in place of ours.

    Blocking: every method runs in a thread in the host's namespace.
    """

    def __init__(self, link: str, namespace: IPv4Address) -> None:
        """`link`: leads to the ingress namespace, which has the address `namespace`."""
        self._link = link
        self._namespace = namespace
        self._table: RuleTable[str, str] | None = None
        self._refusal = ""

    def settle(self, kernel: IPRoute) -> int:
        """Writes the rules that show Docker's ingress address to the firewall. Returns the repair count.

        A host without nftables publishes ports all the same, with a warning.
        """
        rules = _rules(self._link, self._namespace, _docker_ingress_address(kernel))
        try:
            repaired = self._rule_table().write(rules, {}, verify=True)
        except FailedPrecondition as error:
            if str(error) != self._refusal:
                log.warning(
                    f"firewall rules for the addresses of {GATEWAY_BRIDGE} do not apply to published ports "
                    f"on this host; write them for {self._namespace}",
                    reason=str(error),
                )
            self._refusal = str(error)
            return 0
        self._refusal = ""
        return repaired

    def remove(self) -> None:
        """Removes the rules. Idempotent."""
        try:
            self._rule_table().remove()
        except FailedPrecondition as error:
            log.debug("no rules for the host's firewall to remove", reason=str(error))

    def _rule_table(self) -> RuleTable[str, str]:
        if self._table is None:
            self._table = RuleTable(TABLE, lambda _: {})
        return self._table


def _docker_ingress_address(kernel: IPRoute) -> IPv4Address:
    """Returns the address that Docker gives to its ingress namespace: the one after the bridge's own."""
    for message in kernel.get_addr(family=2, label=GATEWAY_BRIDGE):
        return IPv4Address(message.get_attr("IFA_LOCAL")) + 1
    return _USUAL_BRIDGE.ip + 1


def _rules(link: str, namespace: IPv4Address, docker_address: IPv4Address) -> str:
    """Returns the nft commands that replace `namespace` by Docker's address while the filters run."""
    request, response = f'oifname "{link}" ct status dnat', f'iifname "{link}" ct status dnat'
    commands = [
        # iptables filters at priority 0, firewalld at 10.
        f"add chain ip {TABLE} before {{ type filter hook forward priority -140; }}",
        f"add rule ip {TABLE} before {request} ip daddr set {docker_address} accept",
        f"add rule ip {TABLE} before {response} ip saddr set {docker_address}",
        # A response needs no rule here: NAT replaces its source next, whatever it is.
        f"add chain ip {TABLE} after {{ type filter hook forward priority 140; }}",
        f"add rule ip {TABLE} after {request} ip daddr set {namespace}",
    ]
    return "\n".join(commands)
