"""The ingress namespace's rules for published ports by IPVS and iptables.

    ingress, IPVS     published port of the namespace's own address -> tasks and target ports,
                      round robin, masquerading; weight 0 while a task drains
    ingress, set      ports that preserve the source, with a mark
    ingress, mangle   PREROUTING           marks their new connections
    ingress, nat      POSTROUTING          tasks see the node's own address, except for marked packets
    ingress, filter   INPUT, FORWARD       tasks can only answer, not connect
    ingress, mangle   POSTROUTING          TCP's segments fit the ingress network

Ports are added and removed by netlink alone; the rules stay. A port without an IPVS service has no listener,
so the kernel itself refuses it. A service whose tasks all drain refuses new connections by ICMP, which is
therefore not rate-limited here. UDP has no connections to keep, so a draining task gets no more datagrams.

Deleting a service cuts its connections, so that of a port that is no longer published stays for a while.

IPVS finds the connection of a response by the task's and the client's address and port, and never changes a
client's port. So it mixes up two connections from one port of a client to two published ports with one
target. Conntrack gives the second another port, so nftables balances such ports. Their IPVS services stay,
for the connections that began earlier.
"""

import socket
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import structlog

from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.networks import NOTICE_PORT
from swarmlet.network.ingress.backend import Forward, Forwards, PortBackend
from swarmlet.network.ingress.namespace import INGRESS_INSIDE, INNER_END, LINK_INSIDE
from swarmlet.network.ingress.nftables import DnatBesideIpvs
from swarmlet.network.ingress.policy_routing import IptablesReturns, self_test
from swarmlet.network.netfilter.iptables import Iptables, Rules
from swarmlet.network.netlink import ipvs as ipvs_netlink
from swarmlet.network.netlink.ipset import PORTS, IpSet, Port
from swarmlet.network.netlink.ipvs import (
    MASQUERADE,
    SCHEDULER,
    IpvsSocket,
    KernelService,
    PortService,
    changes_of,
)
from swarmlet.network.traffic import Traffic
from swarmlet.network.virtual_services import BalancerFailed

CHAIN = "SWARMLET-PORTS"
"""Also the name of the set."""
_INNER_TABLES = (
    "nat POSTROUTING",
    "filter INPUT",
    "filter FORWARD",
    "mangle PREROUTING",
    "mangle POSTROUTING",
)
_PRESERVED = 1
LINGER_SECONDS = 60.0
"""How long connections last after their port was unpublished: the tasks of a removed service finish them."""
_ICMP_RATE_LIMIT = Path("/proc/sys/net/ipv4/icmp_ratelimit")

type Services = Mapping[PortService, KernelService]

log = structlog.get_logger(__name__)


class _Rules:
    """The iptables rules, and the set that they use."""

    def __init__(self) -> None:
        self._iptables = Iptables(CHAIN)
        self._set = IpSet(CHAIN, PORTS)
        self._ports: Mapping[Port, int] | None = None

    def write(self, rules: dict[str, Rules], ports: Mapping[Port, int], *, verify: bool) -> int:
        """Writes the iptables rules, and the ipset of ports and marks. Returns the number of repairs."""
        written_ports, self._ports = self._ports, None
        broken = 0
        if written_ports is None or verify:
            kernel_ports = self._set.present()
            if kernel_ports is None:
                self._set.make()
                kernel_ports = {}
            broken = 0 if written_ports is None else len(kernel_ports.items() ^ written_ports.items())
            written_ports = kernel_ports
        new = {port: mark for port, mark in ports.items() if written_ports.get(port) != mark}
        self._set.change(written_ports.keys() - ports.keys(), new)
        self._ports = ports
        return broken + self._iptables.settle(rules, verify=verify)

    def remove(self, tables: Iterable[str]) -> None:
        self._ports = None
        self._iptables.remove(tables)
        self._set.remove()


class _InnerRules:
    def __init__(self) -> None:
        self._rules = _Rules()
        self._dnat = DnatBesideIpvs()
        self._dnat_error = ""
        self._services: Services | None = None
        self._lingering: dict[PortService, float] = {}
        """Services of ports that are no longer published, each with the time when it is deleted."""

    def write(
        self,
        node_address: IPv4Address | None,
        segment_bytes_max: int,
        ports: Forwards,
        *,
        verify: bool = False,
    ) -> int:
        """Syncs the IPVS services and iptables rules with these ports. Returns the number of repairs."""
        written_services, desired = self._services, _services(ports.values())
        desired |= self._linger(written_services or {}, ports)
        self._services = None
        broken = _differing_services(written_services) if written_services is not None and verify else 0
        if written_services is None or broken:
            _write_settings()
            written_services = _present()
        with IpvsSocket() as ipvs:
            different = [service for service in desired if written_services.get(service) != desired[service]]
            ipvs.run(
                command
                for service in different
                for command in changes_of(service, written_services.get(service), desired[service])
            )
            ipvs.run(
                ipvs_netlink.delete_service(service) for service in written_services.keys() - desired.keys()
            )
        rules = _inner_rules(node_address, segment_bytes_max)
        broken += self._rules.write(rules, _preserved(ports.values()), verify=verify)
        self._services = desired
        return broken + self._write_dnat(_with_shared_targets(ports), verify=verify)

    def _write_dnat(self, ports: Forwards, *, verify: bool) -> int:
        """Has nftables balance these ports, and returns the number of repairs. Without it, IPVS does."""
        try:
            return self._dnat.write(ports, verify=verify)
        except FailedPrecondition as error:
            if ports and str(error) != self._dnat_error:
                self._dnat_error = str(error)
                log.warning("calls to ports with one target can hang without nftables", reason=str(error))
            return 0

    def _linger(self, written_services: Services, ports: Forwards) -> Services:
        """Returns the services of recently unpublished ports, with weight 0, to keep their connections."""
        now = time.monotonic()
        published = {(port.protocol_number, port.number) for port in ports.values()}
        self._lingering = {
            service: self._lingering.get(service, now + LINGER_SECONDS)
            for service in written_services
            if (service.protocol, service.port) not in published and service.protocol != socket.IPPROTO_UDP
        }
        return {
            service: KernelService(
                SCHEDULER, dict.fromkeys(written_services[service].backends, (MASQUERADE, 0))
            )
            for service, until in self._lingering.items()
            if now < until
        }

    def traffic(self) -> Mapping[str, Traffic]:
        with IpvsSocket() as ipvs:
            return {**ipvs.port_traffic(), **self._dnat.traffic()}

    def remove(self) -> None:
        self._services = None
        with suppress(FailedPrecondition):
            self._dnat.remove()
        self._rules.remove(_INNER_TABLES)
        with IpvsSocket() as ipvs:
            ipvs.run(ipvs_netlink.delete_service(service) for service in _present())


IPVS = PortBackend(
    "ipvs",
    _InnerRules,
    try_returns=partial(self_test, IptablesReturns),
    may_have_been_used=Path("/proc/net/ip_vs").exists,
)


def _inner_rules(node_address: IPv4Address | None, segment_bytes_max: int) -> dict[str, Rules]:
    as_own = [f"-m mark --mark {_PRESERVED:#x} -j RETURN", f"-j SNAT --to-source {node_address}"]
    syn = "-p tcp -m tcp --tcp-flags SYN,RST SYN"
    return {
        # Only NAT reads the mark, and only for a connection's first packet.
        "mangle PREROUTING": Rules(
            f"-i {LINK_INSIDE} -m conntrack ! --ctstate ESTABLISHED",
            [f"-j SET --map-set {CHAIN} dst,dst --map-mark"],
        ),
        "nat POSTROUTING": Rules(f"-o {INGRESS_INSIDE}", [] if node_address is None else as_own),
        "filter INPUT": Rules(
            f"-i {INGRESS_INSIDE} -m conntrack --ctstate NEW",
            [
                f"-p tcp -m tcp --dport {NOTICE_PORT} -j RETURN",
                "-p tcp -j REJECT --reject-with tcp-reset",
                "! -p icmp -j REJECT --reject-with icmp-port-unreachable",
            ],
        ),
        "filter FORWARD": Rules(
            "-m conntrack ! --ctstate RELATED,ESTABLISHED",
            [
                # What the rules of `nftables` balance while one back end takes over from the other.
                f"-i {LINK_INSIDE} -m conntrack --ctstate DNAT -j ACCEPT",
                # Tells a server that sees its client's own address that this node has dropped the client.
                f"-i {INGRESS_INSIDE} -p tcp -m tcp ! --tcp-flags SYN SYN -m conntrack --ctstate NEW "
                "-j REJECT --reject-with tcp-reset",
                "-j DROP",
            ],
        ),
        "mangle POSTROUTING": Rules(syn, [f"{syn} -j TCPMSS --set-mss {segment_bytes_max}"]),
    }


def _preserved(ports: Iterable[Forward]) -> dict[Port, int]:
    """The ports whose tasks see the client's own address, at the ingress namespace's address."""
    here = IPv4Network(INNER_END.ip)
    return {
        Port(here, port.protocol_number, port.number): _PRESERVED for port in ports if port.preserves_source
    }


def _with_shared_targets(ports: Forwards) -> Forwards:
    """Returns the ports that lead to the same port of a task as another one does."""
    port_counts = Counter((port.protocol, backend) for port in ports.values() for backend in port.backends)
    shared_targets = {target for target, count in port_counts.items() if count > 1}
    return {
        key: port
        for key, port in ports.items()
        if shared_targets and any((port.protocol, backend) in shared_targets for backend in port.backends)
    }


def _services(ports: Iterable[Forward]) -> dict[PortService, KernelService]:
    """What IPVS should have for these ports."""
    services = {}
    for port in ports:
        draining = () if port.protocol == "udp" else port.draining
        backends = dict.fromkeys(draining, (MASQUERADE, 0))
        backends |= dict.fromkeys(port.targets, (MASQUERADE, 1))
        if backends:
            service = PortService(port.protocol_number, INNER_END.ip, port.number)
            services[service] = KernelService(SCHEDULER, backends)
    return services


def _present() -> dict[PortService, KernelService]:
    """The services that IPVS has. No other program uses it in this namespace."""
    kernel_services = ipvs_netlink.services()
    return {
        service: kernel_service
        for service, kernel_service in kernel_services.items()
        if isinstance(service, PortService)
    }


def _differing_services(written_services: Services) -> int:
    """Counts the IPVS services that differ from `written_services`, plus one if a setting has changed."""
    kernel_services = _present()
    differing = sum(
        kernel_services.get(service) != written_services.get(service)
        for service in kernel_services.keys() | written_services.keys()
    )
    with IpvsSocket() as ipvs:
        settled = ipvs.has_expected_settings()
    return differing + (not settled or _ICMP_RATE_LIMIT.read_text().strip() != "0")


def _write_settings() -> None:
    """Writes the IPVS settings, and turns off ICMP rate limiting in this namespace."""
    with IpvsSocket() as ipvs:
        ipvs.write_settings()
    try:
        _ICMP_RATE_LIMIT.write_text("0")
    except OSError as error:
        raise BalancerFailed(f"cannot change a setting of the ingress namespace: {error}") from error
