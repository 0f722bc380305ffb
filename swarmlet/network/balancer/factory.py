"""Chooses this node's balancer, IPVS or nftables, once when the node sets up its networks."""

import subprocess
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import structlog

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.balancer.forwarded import WithForwarded
from swarmlet.network.balancer.ipvs import IpvsBalancer, has_ipvs_rules
from swarmlet.network.balancer.nftables import (
    IPV4,
    IPV6,
    NftablesBalancer,
    NftablesOfFamily,
    has_nftables_rules,
)
from swarmlet.network.netfilter.iptables import has_iptables
from swarmlet.network.netfilter.libnftables import why_no_ipv6
from swarmlet.network.netlink.ipvs import has_settings
from swarmlet.network.virtual_services import Balancer, DualStack

AUTO = "auto"
_MODPROBE_TIMEOUT_SECONDS = 30.0

log = structlog.get_logger(__name__)


class Choice(NamedTuple):
    name: str
    """As in `network.virtual_services.Balancer`, shown to users."""
    make: Callable[[], Balancer]
    """To be called in the namespace where the balancer is to work.

    A container that already has the other balancer keeps it, and with it its connections.
    """
    balances_ipv6: bool


def choose_balancer(balancer_name: str = AUTO, *, counts_traffic: bool = False) -> Choice:
    """Returns the `balancer_name` balancer; by default IPVS if kernel and programs support it, else nftables.

    nftables balances IPv6 in both cases. Blocking. Raises FailedPrecondition when the host has no such one.
    """
    why_not = why_no_ipv6()
    if why_not:
        log.warning(
            "IPv6 addresses of services do not work on this node; their names resolve to IPv4 only",
            reason=why_not,
        )
    nftables = partial(NftablesOfFamily, IPV4) if why_not else NftablesBalancer

    def ipvs() -> Balancer:
        ipv4 = WithForwarded(IpvsBalancer(counts_traffic=counts_traffic))
        return ipv4 if why_not else DualStack(ipv4, NftablesOfFamily(IPV6))

    def ipvs_first() -> Balancer:
        """Creates an IPVS balancer, or an nftables one if the namespace has its rules or lacks IPVS."""
        return ipvs() if has_settings() and not has_nftables_rules() else nftables()

    def nftables_first() -> Balancer:
        """Creates an nftables balancer, or an IPVS one if the namespace has its rules already."""
        return ipvs() if has_ipvs_rules() else nftables()

    if balancer_name != "nftables":
        try:
            return Choice(_try_ipvs().name, ipvs_first, not why_not)
        except (FailedPrecondition, OSError) as error:
            if balancer_name != AUTO:
                raise
            log.info("IPVS cannot balance on this node", reason=str(error))
    return Choice(NftablesBalancer().name, nftables_first, not why_not)


def _try_ipvs() -> Balancer:
    """Loads the kernel module if needed, and returns an IPVS balancer. Raises if IPVS is unusable."""
    if not has_iptables():
        # Hosts whose engine uses nftables itself may lack it.
        raise FailedPrecondition("the program iptables is missing; install the package iptables")
    if not Path("/proc/net/ip_vs").exists():
        # Unlike the other modules, the kernel does not load this one by itself. A failure shows below.
        with suppress(OSError, subprocess.TimeoutExpired):
            subprocess.run(
                ["modprobe", "ip_vs"], capture_output=True, check=False, timeout=_MODPROBE_TIMEOUT_SECONDS
            )
    return IpvsBalancer()
