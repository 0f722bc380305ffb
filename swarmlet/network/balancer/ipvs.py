"""Programs VIPs into IPVS: one service per virtual IP, which packets find by their firewall mark.

    a set of the virtual IPs   with the mark of each, which is the address itself; 0 without a backend
    mangle OUTPUT  packets for one of them get its mark
    IPVS           mark -> round robin, masquerading; weight 0 while a backend drains
    filter OUTPUT  refuses packets that still have a virtual IP: they were not balanced
    nat OUTPUT     a ping is answered by the caller's own kernel
    local routes   to the services that the caller is a replica of

The rules never change, so services are added and removed by netlink alone. Packets of established
connections do not go through them.

If the chosen backend is local, IPVS keeps the packet's route, so the virtual IP needs a route that ends here.
It is not an address: nothing is sent from it, because the route sets the source.

The kernel refuses a backend without a route, so the caller's interface has to be up first. IPVS services by
address, and those whose mark is not a virtual IP of ours, belong to the user and stay. `net.ipv4.ip_forward`
is not touched: a caller's packets are not forwarded, and a container on two networks must not become a router
between them.
"""

from collections.abc import Collection, Mapping, Sequence
from ipaddress import IPv4Address
from socket import AF_INET

import structlog
from pyroute2.netlink.rtnl import RTM_GETROUTE
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.balancer.called import CalledAddresses
from swarmlet.network.netfilter.iptables import Iptables, Rules
from swarmlet.network.netlink import conntrack
from swarmlet.network.netlink import ipvs as ipvs_netlink
from swarmlet.network.netlink.errors import netlink
from swarmlet.network.netlink.ipset import ADDRESSES, IpSet
from swarmlet.network.netlink.ipvs import MASQUERADE, SCHEDULER, IpvsSocket, KernelService, changes_of
from swarmlet.network.netlink.rtnetlink import RouteSocket, decode, encode
from swarmlet.network.traffic import Traffic
from swarmlet.network.virtual_services import Address, BalancerFailed, VirtualService, changed_keys

CHAIN = "SWARMLET"
"""Also the name of the set."""
_NEW = "-m conntrack ! --ctstate ESTABLISHED"
_FOR_A_SERVICE = f"-m set --match-set {CHAIN} dst"
_RULES = {
    "mangle": Rules(_NEW, [f"-j SET --map-set {CHAIN} dst --map-mark"]),
    "nat": Rules(f"-p icmp -m icmp --icmp-type 8 {_FOR_A_SERVICE}", ["-j REDIRECT"]),
    "filter": Rules(
        f"{_NEW} {_FOR_A_SERVICE}",
        [
            "-p tcp -j REJECT --reject-with tcp-reset",
            "! -p icmp -j REJECT --reject-with icmp-port-unreachable",
        ],
    ),
}

_TABLE_LOCAL = 255
_LOOPBACK = 1
_PROTOCOL = 83
"""Marks our routes; no routing daemon has this number (linux/rtnetlink.h)."""

log = structlog.get_logger(__name__)

type Kernel = Mapping[int, KernelService]


class IpvsBalancer:
    """Implements `network.virtual_services.Balancer` for IPv4 addresses; `DualStack` adds IPv6."""

    name = "ipvs"

    def __init__(self, *, counts_traffic: bool = True) -> None:
        """Checks that the kernel has IPVS and ipsets. Raises FailedPrecondition if not."""
        self._counts_traffic = counts_traffic
        with IpvsSocket():
            pass
        self._marks = IpSet(CHAIN, ADDRESSES)
        self._iptables = Iptables(CHAIN)
        self._called = CalledAddresses(AF_INET)
        self._services: dict[int, VirtualService] | None = None
        """By `VirtualService.key`, which is also the firewall mark."""

    def sync(self, services: Sequence[VirtualService], *, verify: bool = False) -> int:
        desired = {service.key: service for service in services}
        written_services = self._services or {}
        repaired = 0
        if verify and self._services is not None:
            repaired = len(self._drifted(written_services))
            if repaired:
                log.warning("repairing service addresses", balancer=self.name, services=repaired)
        if self._services is None or repaired:
            self._write_all(desired)
        else:
            self._write_difference(written_services, desired)
        return repaired

    def traffic(self) -> Mapping[Address, Traffic]:
        with IpvsSocket() as ipvs:
            return {IPv4Address(mark): counted for mark, counted in ipvs.mark_traffic().items()}

    def remove(self) -> None:
        written_services = self._services or {}
        self._services = None
        leftover_marks = self._marks.present() or {}
        self._iptables.remove(_RULES)
        self._marks.remove()
        _write_routes({})
        with IpvsSocket() as ipvs:
            ipvs.run(
                ipvs_netlink.delete_service(mark) for mark in _own_services(written_services, leftover_marks)
            )

    def close(self) -> None:
        """Does nothing, since no socket stays open between calls."""

    def _write_all(self, desired: Mapping[int, VirtualService]) -> None:
        """Writes all settings, routes, services and rules, starting from what the kernel has now."""
        marked = self._marks.present()
        ours = _own_services(desired, self._services or {}, marked or {})
        self._services = None
        with IpvsSocket() as ipvs:
            ipvs.write_settings()
        ipvs_netlink.set_estimation(is_on=self._counts_traffic)
        _write_routes(_local_routes(desired))
        if marked is None:
            self._marks.make()
        self._write(ours, marked or {}, desired)
        self._iptables.settle(_RULES)
        self._services = dict(desired)

    def _write_difference(
        self, written_services: Mapping[int, VirtualService], desired: Mapping[int, VirtualService]
    ) -> None:
        """Writes only the services that have changed, or everything if that fails."""
        different = changed_keys(written_services, desired)
        if not different:
            return
        before = {vip: written_services[vip] for vip in different if vip in written_services}
        after = {vip: desired[vip] for vip in different if vip in desired}
        try:
            if any(_route_source(before.get(vip)) != _route_source(after.get(vip)) for vip in different):
                _write_routes(_local_routes(desired))
            self._write(_expected(before), _firewall_marks(before), after)
        except BalancerFailed:
            # The kernel no longer has what was last written: start over from what it has.
            self._write_all(desired)
        else:
            self._services = dict(desired)

    def _write(
        self, before: Kernel, marked: Mapping[Address, int], services: Mapping[int, VirtualService]
    ) -> None:
        """Writes the services to IPVS.

        `before` and `marked` are the kernel's current IPVS services and marks for them and for removed ones.
        """
        after, marks = _expected(services), _firewall_marks(services)
        new_marks = {vip: mark for vip, mark in marks.items() if marked.get(vip) != mark}
        with IpvsSocket() as ipvs:
            ipvs.run(command for mark in after for command in changes_of(mark, before.get(mark), after[mark]))
            self._marks.change(marked.keys() - marks.keys(), new_marks)
            ipvs.run(ipvs_netlink.delete_service(mark) for mark in before.keys() - after.keys())
        gone: dict[Address, set[Address]] = {}
        for mark, kernel_service in before.items():
            removed_backends = (
                kernel_service.backends.keys() - after.get(mark, KernelService()).backends.keys()
            )
            if removed_backends:
                gone[IPv4Address(mark)] = {address for address, _ in removed_backends}
        conntrack.forget(self._called.select(gone))

    def _drifted(self, written_services: Mapping[int, VirtualService]) -> set[Address]:
        """The services that are not in the kernel as they were written."""
        with IpvsSocket() as ipvs:
            settled = ipvs.has_expected_settings()
        if not settled or self._iptables.differing():
            return set(map(IPv4Address, written_services)) or {IPv4Address(0)}
        named = set()
        for desired, actual in (
            (_firewall_marks(written_services), self._marks.present() or {}),
            (_local_routes(written_services), present_routes()),
        ):
            named |= {vip for vip in desired.keys() | actual.keys() if desired.get(vip) != actual.get(vip)}
        expected, kernel_services = _expected(written_services), ipvs_netlink.services()
        return named | {IPv4Address(mark) for mark in expected if kernel_services.get(mark) != expected[mark]}


def has_ipvs_rules() -> bool:
    """Whether the IPVS balancer has been set up in the calling thread's namespace."""
    try:
        return ipvs_netlink.has_settings() and IpSet(CHAIN, ADDRESSES).present() is not None
    except FailedPrecondition:
        return False


def _own_services(*vips: Collection[Address | int]) -> Kernel:
    """The services that the kernel has for these virtual IPs."""
    marks = {int(vip) for group in vips for vip in group}
    kernel_services = ipvs_netlink.services()
    return {mark: kernel_services[mark] for mark in marks if mark in kernel_services}


def _expected(services: Mapping[int, VirtualService]) -> dict[int, KernelService]:
    """What the kernel should have for these services, by mark."""
    return {
        int(service.address): KernelService(
            SCHEDULER,
            {(IPv4Address(int(backend)), 0): (MASQUERADE, 0) for backend in service.draining}
            | {(IPv4Address(int(backend)), 0): (MASQUERADE, 1) for backend in service.active},
        )
        for service in services.values()
    }


def _firewall_marks(services: Mapping[int, VirtualService]) -> dict[Address, int]:
    """The marks for packets to these services; packets to one without a backend are to be refused."""
    return {service.address: mark if service.active else 0 for mark, service in services.items()}


def _local_routes(services: Mapping[int, VirtualService]) -> dict[Address, Address]:
    """Maps the virtual IP of each service that this container is a backend of to the container's address."""
    return {service.address: service.caller for service in services.values() if _route_source(service)}


def _route_source(service: VirtualService | None) -> Address | None:
    """Returns the caller's address if it is a backend of the service, and so needs a local route."""
    if service is None or service.caller not in (*service.active, *service.draining):
        return None
    return service.caller


def present_routes() -> dict[Address, Address]:
    """Maps each virtual IP that has a route to its source address."""
    with RouteSocket() as kernel:
        payloads = kernel.dump(RTM_GETROUTE, encode(rtmsg, family=AF_INET))
    routes = (decode(rtmsg, data) for data in payloads if tuple(data[4:6]) == (_TABLE_LOCAL, _PROTOCOL))
    return {
        IPv4Address(route.get_attr("RTA_DST")): IPv4Address(route.get_attr("RTA_PREFSRC") or 0)
        for route in routes
        if route.get_attr("RTA_DST") is not None
    }


def _write_routes(desired: Mapping[Address, Address]) -> None:
    """Syncs the local routes of virtual IPs with `desired` (VIP -> source). Raises BalancerFailed."""
    current = present_routes()
    if current == desired:
        return
    with netlink("a container's route to its own service") as kernel:
        for vip in current.keys() - desired.keys():
            kernel.route("del", **_route(vip, current[vip]))
        for vip, source in desired.items():
            if current.get(vip) != source:
                kernel.route("replace", **_route(vip, source))


def _route(vip: Address, source: Address) -> dict[str, object]:
    """Returns pyroute2's arguments for the local route of a virtual IP."""
    return {
        "dst": f"{vip}/32",
        "type": "local",
        "scope": "host",
        "table": _TABLE_LOCAL,
        "proto": _PROTOCOL,
        "oif": _LOOPBACK,
        "prefsrc": str(source),
    }
