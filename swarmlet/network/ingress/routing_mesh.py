"""Published ports of the routing mesh, in the kernel.

    client -> host: published port -> link -> the node's ingress namespace:
    published port -> a task and its target port -> the ingress network -> the task

One of two back ends, IPVS and nftables, balances (`network.ingress.backend`). Where a predecessor used
the other one, its rules are removed only when ours exist, so that no new connection is lost. Open ones
survive a change to IPVS, because conntrack has them; a change to nftables resets them.

Called with everything that is published, at every change and for repairs; compares it with what the
kernel has, and repairs that. Tasks whose service keeps the client's address (source=preserve) need the return
routes that `policy_routing` makes in their own namespace. The ingress network itself is an overlay, and ports
published in host mode are the engine's. Clients that come over IPv6 are served by `ipv6_ports`.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import IPv4Address, IPv4Interface
from pathlib import Path

import structlog

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.errors import FailedPrecondition
from swarmlet.network.balancer.factory import AUTO
from swarmlet.network.ingress.backend import SAMPLE_PORTS, Forward, Forwards, InnerRules, PortBackend
from swarmlet.network.ingress.host_rules import HostRules
from swarmlet.network.ingress.ipvs import CHAIN, IPVS, LINGER_SECONDS
from swarmlet.network.ingress.namespace import (
    INNER_END,
    INNER_SETTINGS,
    LINK_INSIDE,
    HostSide,
    Names,
    NamespaceSide,
)
from swarmlet.network.ingress.nftables import NFTABLES
from swarmlet.network.netfilter.libnftables import priority
from swarmlet.network.netlink import conntrack
from swarmlet.network.netlink.namespaces import Namespace, scratch
from swarmlet.network.overlay_spec import mac_of
from swarmlet.network.proxy.port_probes import is_here
from swarmlet.network.table import KEEPS_CONNECTIONS
from swarmlet.network.traffic import Traffic, TrafficCount
from swarmlet.network.virtual_services import BalancerFailed
from swarmlet.network.watch import NamespaceWatch, Scope
from swarmlet.rules.services.port_targets import is_ipv6_only, mesh_ports, with_targets

_HEADERS_BYTES = 40
"""IPv4's and TCP's, in front of every segment."""

log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class IngressNetwork:
    """The node's own attachment to the ingress network."""

    network_id: str
    address: IPv4Interface
    """Its MAC is 02:42 and the bytes of the address, as everywhere on the cluster's networks."""


type Attach = Callable[[str, str], Awaitable[str]]
"""`Overlays.attach`: network id, MAC -> name of an interface in the host's namespace that is plugged
into the network. Called when the ingress namespace has none, for example because it was deleted."""


def ingress_ports(
    services: Iterable[pb.ServiceEndpoints], network_id: str, *, with_ipv6_only: bool = False
) -> Forwards:
    """What the endpoint table publishes, with the tasks' addresses on that network. Pure.

    `with_ipv6_only`: also the ports that have an IPv6 host address, without that address.
    """
    forwards: dict[str, Forward] = {}
    for service in services:
        tasks = [
            (endpoint.state, address, target_of)
            for endpoint, target_of in with_targets(service)
            if (address := address_on(endpoint, network_id)) is not None
        ]
        for port in mesh_ports(service.ports):
            if is_ipv6_only(port) and not with_ipv6_only:
                continue
            serving: dict[int, list[tuple[IPv4Address, int]]] = defaultdict(list)
            for state, address, target_of in tasks:
                if (target := target_of(port)) is not None:
                    serving[state].append((address, target))
            host_address = IPv4Address(0 if is_ipv6_only(port) else port.host_ip or 0)
            forward = Forward(
                protocol=word_of(pb.PortProtocol, port.protocol),
                number=port.published_port,
                targets=tuple(sorted(serving[pb.ENDPOINT_STATE_ACTIVE])),
                draining=tuple(sorted(task for state in KEEPS_CONNECTIONS for task in serving[state])),
                host_address=None if host_address.is_unspecified else host_address,
                preserves_source=port.source == pb.PORT_SOURCE_PRESERVE,
            )
            forwards[str(forward)] = forward
    return forwards


BACKENDS: Sequence[PortBackend] = (IPVS, NFTABLES)
"""In the order in which they are tried."""


async def choose_backend(backend_name: str = AUTO) -> tuple[PortBackend | None, str]:
    """The first back end whose rules the kernel accepts, and why those before it do not work.

    Each is tried in a temporary namespace; if one is `backend_name` by its name, only that one.
    """
    reasons = []
    for backend in (candidate for candidate in BACKENDS if backend_name in (AUTO, candidate.name)):
        try:
            await asyncio.to_thread(scratch, partial(_self_test, backend))
        except (FailedPrecondition, OSError) as error:
            reasons.append(str(error))
        else:
            return backend, "; ".join(reasons)
    return None, "; ".join(reasons)


class Ingress:
    """The published ports of one node. Needs root; one caller at a time, except for `repair_host`."""

    def __init__(
        self,
        owner: str,
        attach: Attach,
        *,
        backend: PortBackend = NFTABLES,
        host: Path = Path("/proc/self/ns/net"),
    ) -> None:
        """`owner`: tells nodes on one machine apart in the names of interfaces and namespaces.

        `backend`: one that the kernel supports, see `choose_backend`. `host`: the namespace that the ports
        are published in. Raises PermissionError without root. Changes nothing yet.
        """
        names = Names.of(owner)
        self._attach = attach
        self._path = names.namespace
        self._link = names.link
        self._host = Namespace(host)
        self._backend = backend
        self._host_side, self._namespace_side = HostSide(names), NamespaceSide(names)
        self._inside: Namespace | None = None
        self._host_rules = HostRules(names.link)
        self._inner_rules: InnerRules | None = None
        self._ports: Forwards = {}
        self._network: IngressNetwork | None = None
        self._synced: tuple[IngressNetwork | None, Forwards] | None = None
        """The arguments of the last sync, if that has succeeded."""
        self._other_backends_removed = False
        """Whether the rules of other back ends are known to be gone."""
        self._traffic = TrafficCount()
        self._on_host: Forwards | None = None
        """The ports that the host's rules were last given."""
        self._host_addresses: Mapping[str, IPv4Address | None] | None = None
        """All that those rules depend on; None unless they were written without a failure."""
        self._are_host_flows_current = False
        """Whether the host's UDP flows were compared with its rules after the last write."""
        self._lingers_until = 0.0
        ipset = CHAIN if backend is IPVS else ""
        self.host_watch = NamespaceWatch(host, Scope(settings=names.host_settings))
        self._inner_scope = Scope(has_ipvs=backend is IPVS, ipset=ipset, settings=INNER_SETTINGS)
        self.inner_watch = NamespaceWatch(self._path, self._inner_scope)

    async def sync(self, network: IngressNetwork | None, ports: Forwards, *, verify: bool = False) -> int:
        """Publishes these ports, and no others.

        Touches only what differs from the last call; `verify` also compares with what the kernel really has,
        and repairs that. Without a network every client is refused. Returns how much other programs had
        changed, at least 1 if anything. Raises BalancerFailed if the kernel refuses, and FailedPrecondition
        if something that the back end needs is not installed. The next call then starts from what the kernel
        has. The check of the host's side is left to `repair_host`.
        """
        if not verify and self._synced == (network, ports):
            return 0
        self._synced = None
        began = time.monotonic()
        previous_ports = self._ports
        desired = {}
        for key, port in ports.items():
            now = port if network is not None else replace(port, targets=(), draining=())
            # Keep the same object for the same port, so that later comparisons are quick.
            desired[key] = previous_ports[key] if previous_ports.get(key) == now else now
        repaired = 0
        if verify or self._inside is None:
            repaired += await self._settle()
        if verify or network != self._network:
            repaired += await self._plug(network, was_there=network == self._network)
        repaired += await self._namespace().run(partial(self._write_inner, network, desired, verify=verify))
        # A change of tasks does not concern the host, whose thread may be waiting for the engine's iptables.
        addresses = {key: port.host_address for key, port in desired.items()}
        if addresses != self._host_addresses:
            self._host_addresses = None
            repaired += await self._host.run(partial(self._write_host, desired, verify=False))
            self._host_addresses = addresses
            self.host_watch.invalidate()
        if not self._other_backends_removed:
            await self._namespace().run(self._remove_other_backends)
            self._other_backends_removed = True
        compared = [
            (previous_ports.get(key), desired.get(key)) for key in previous_ports.keys() | desired.keys()
        ]
        changed = [(before, now) for before, now in compared if before is not now]
        await self._forget_flows(compared if repaired else changed)
        await self._forget_attempts(changed)
        await self._reset_connections(changed)
        self._ports = desired
        if self._backend is IPVS and previous_ports.keys() - desired.keys():
            self._lingers_until = time.monotonic() + LINGER_SECONDS
        if repaired or changed or began < self._lingers_until:
            self.inner_watch.invalidate()
        self._synced = network, dict(ports)
        return repaired

    async def repair_host(self) -> int:
        """Repairs the host's link and rules, and returns the repair count. May run during a `sync`.

        Raises as `sync`.
        """
        repaired = await self._host.run(self._repair_host)
        if repaired:
            self.host_watch.invalidate()
        return repaired

    async def traffic(self, services: Mapping[str, str]) -> Mapping[tuple[str, str], Traffic]:
        """Returns the traffic totals by service and port; empty before the first `sync`.

        Works at any time. Raises BalancerFailed.
        """
        inside, rules = self._inside, self._inner_rules
        if inside is None or rules is None:
            return {}
        # All in the namespace's thread, so that readings are added in the order they were taken.
        return await inside.run(lambda: self._traffic.take(rules.traffic(), services))

    @property
    def namespace(self) -> Namespace | None:
        """The ingress namespace; None unless it is on the ingress network."""
        return None if self._network is None else self._inside

    async def remove(self) -> None:
        """Takes everything out of the kernel, including what a killed predecessor left. Idempotent."""
        await asyncio.to_thread(self._leave)
        await self._host.run(self._remove_host)
        self._ports, self._network, self._host_addresses = {}, None, None

    def close(self) -> None:
        """Ends the threads. The ports stay published, for a successor to take over."""
        self._leave()
        self.inner_watch.close()
        self.host_watch.close()
        self._host.close()

    async def _settle(self) -> int:
        """Creates the namespace and link if missing. Returns the number of repairs, 0 the first time."""
        first = self._inside is None
        missing = 0
        if self._inside is not None:
            missing += await self._inside.run(self._namespace_side.hold)
        exists = await self._host.run(self._host_side.exists)
        if exists and first:
            self._inside = await asyncio.to_thread(Namespace, self._path)
        if not exists or not await self._namespace().run(self._namespace_side.has_link):
            missing += 1
            await asyncio.to_thread(self._leave)
            await self._host.run(self._host_side.make)
            self._inside = await asyncio.to_thread(Namespace, self._path)
        if first or missing:
            missing += await self._host.run(self._host_side.settle)
        missing += await self._namespace().run(self._namespace_side.settle)
        if missing and not first:
            log.warning("repaired the rules for published ports", link=self._link, repairs=missing)
        return 0 if first else missing

    def _repair_host(self) -> int:
        missing = 0
        # Only `sync` makes a missing link, since it needs a new namespace too.
        if self._inside is not None and self._host_side.exists() and (missing := self._host_side.settle()):
            log.warning("repaired the rules for published ports", link=self._link, repairs=missing)
        return missing + (0 if self._on_host is None else self._write_host(self._on_host, verify=True))

    def _remove_other_backends(self) -> None:
        """Removes the rules of other back ends. A predecessor may have used one."""
        for other in BACKENDS:
            if other is not self._backend:
                other.leave()

    async def _plug(self, network: IngressNetwork | None, *, was_there: bool) -> int:
        """Connects the namespace to the ingress network. Returns the number of repairs if `was_there`."""
        inside = self._namespace()
        if network is None:
            self._network = None
            await inside.run(self._namespace_side.unplug)
            return 0
        missing = 0
        mac = mac_of(network.address.ip)
        is_plugged = await inside.run(partial(self._namespace_side.is_plugged_into, network.network_id, mac))
        if not was_there or not is_plugged:
            # Not during a mere check, since paths are probed from `namespace` at any time.
            self._network = None
        if not is_plugged:
            missing += 1
            await inside.run(self._namespace_side.unplug)
            interface = await self._attach(network.network_id, mac)
            await self._host.run(lambda: self._host_side.plug(interface))
        settle = partial(self._namespace_side.settle_network, network.network_id, network.address)
        missing += await inside.run(settle)
        self._network = network
        return missing if was_there else 0

    def _namespace(self) -> Namespace:
        if self._inside is None:
            raise BalancerFailed("the ingress namespace does not exist")
        return self._inside

    def _leave(self) -> None:
        """Closes the handle of the ingress namespace. Blocking."""
        inside, self._inside = self._inside, None
        self._inner_rules = self._network = self._synced = None
        if inside is not None:
            inside.close()
        self.inner_watch.close()
        self.inner_watch = NamespaceWatch(self._path, self._inner_scope)

    def _write_inner(self, network: IngressNetwork | None, ports: Forwards, *, verify: bool) -> int:
        """Writes the ports' rules in the ingress namespace. Returns the number of repairs."""
        if self._inner_rules is None:
            self._inner_rules = self._backend.inside()
        node_address = None if network is None else network.address.ip
        segment_bytes_max = self._namespace_side.mtu() - _HEADERS_BYTES
        with priority():
            return self._inner_rules.write(node_address, segment_bytes_max, ports, verify=verify)

    def _write_host(self, ports: Forwards, *, verify: bool) -> int:
        """Writes the ports' rules on the host. Returns the number of repairs."""
        self._on_host = ports
        were_current, self._are_host_flows_current = self._are_host_flows_current, False
        with priority():
            repaired = self._host_rules.write(ports, verify=verify)
        if repaired or not verify or not were_current:
            _forget_host_flows(ports)
        self._are_host_flows_current = True
        return repaired

    def _remove_host(self) -> None:
        self._on_host = None
        self._host_rules.remove()
        self._host_side.remove()
        # A host that has never published a port may not have loaded conntrack.
        with suppress(FileNotFoundError):
            _forget_host_flows({})

    async def _forget_flows(self, changed: Iterable[tuple[Forward | None, Forward | None]]) -> None:
        """Ends UDP flows that the rules would now send elsewhere, since those in use never end by themselves.

        `changed`: ports before and now; None if not published.
        """
        to_tasks = {}
        for before, now in changed:
            port = now or before
            if port is not None and port.protocol == "udp":
                to_tasks[port.number] = _staying(before, now)
        if to_tasks:
            await self._namespace().run(lambda: conntrack.forget_ports(to_tasks, INNER_END.ip))

    async def _forget_attempts(self, changed: Iterable[tuple[Forward | None, Forward | None]]) -> None:
        """Deletes the conntrack entries of unanswered attempts to tasks that are no longer active.

        Otherwise, for two minutes, each client that happens to reuse the port would be sent there again.
        """
        inactive = {
            target
            for before, now in changed
            if before is not None and now is not None and now.protocol != "udp"
            for target in set(before.targets).difference(now.targets)
        }
        if inactive:
            await self._namespace().run(lambda: conntrack.forget_attempts(inactive, INNER_END.ip))

    async def _reset_connections(self, changed: Iterable[tuple[Forward | None, Forward | None]]) -> None:
        """Resets connections to tasks that are gone, whose clients would else wait a quarter of an hour.

        IPVS does so itself, but not for the connections that it took over from nftables.
        """
        stay = {
            (now.protocol_number, now.number): now.backends
            for before, now in changed
            if now is not None
            and now.protocol != "udp"
            and (before is None or before.backends - now.backends)
        }
        if stay:
            await self._namespace().run(lambda: conntrack.reset_ports(stay, INNER_END.ip))


def _self_test(backend: PortBackend) -> None:
    """Writes sample rules of the host and of the back end in the thread's namespace."""
    HostRules(LINK_INSIDE).write(SAMPLE_PORTS)
    backend.self_test()


def _forget_host_flows(ports: Forwards) -> None:
    """Deletes the host's UDP flows that disagree with these ports, since those in use never end."""
    by_number = {
        port.number: partial(_is_published, port) for port in ports.values() if port.protocol == "udp"
    }
    conntrack.forget_published(by_number, INNER_END.ip)


def _is_published(port: Forward, requested: IPv4Address) -> bool:
    """Whether clients who send to this address reach the port. Call it in the host's namespace."""
    return port.host_address in (None, requested) and is_here(str(requested))


def _staying(before: Forward | None, now: Forward | None) -> Collection[tuple[IPv4Address, int]]:
    """Returns the targets whose UDP flows survive this change of the port."""
    if now is None or (before is not None and before.preserves_source != now.preserves_source):
        return ()
    return now.targets


def address_on(endpoint: pb.TaskEndpoint, network_id: str) -> IPv4Address | None:
    texts = (
        text
        for network in endpoint.networks
        if network.network_id == network_id
        for text in network.addresses
    )
    return next((IPv4Interface(text).ip for text in texts if ":" not in text), None)
