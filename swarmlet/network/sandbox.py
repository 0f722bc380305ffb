"""One container's network namespace: service addresses and names work in it.

The kernel's state keeps working without this process. DNS is served by sockets that this process creates in
the namespace.
"""

import asyncio
import socket
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface, IPv6Address
from itertools import count
from pathlib import Path

import structlog

from swarmlet.api.errors import NotFound, SwarmletError
from swarmlet.network.balancer.forwarded import InterfaceWatch, has_forwarded
from swarmlet.network.balancer.ipvs import CHAIN
from swarmlet.network.dns.container import ContainerNames
from swarmlet.network.dns.responder import Responder
from swarmlet.network.dns.upstream import Nameserver, Upstream
from swarmlet.network.ingress.ipv6_returns import Ipv6ReturnPaths
from swarmlet.network.ingress.isolation import IptablesFilter, NftablesFilter, TargetPort, ingress_filter
from swarmlet.network.ingress.policy_routing import ReturnPaths
from swarmlet.network.netfilter.libnftables import priority
from swarmlet.network.netlink.links import list_links
from swarmlet.network.netlink.namespaces import Namespace
from swarmlet.network.netlink.rtnetlink import RouteSocket
from swarmlet.network.netlink.sockets import WaitingSockets, server_connections
from swarmlet.network.open_requests import has_request
from swarmlet.network.overlay_spec import mac_of
from swarmlet.network.proxy.backends import DRAIN_SECONDS
from swarmlet.network.proxy.port_probes import is_here
from swarmlet.network.threads import in_thread
from swarmlet.network.traffic import Traffic
from swarmlet.network.virtual_services import Address, Balancer, BalancerFailed, VirtualService
from swarmlet.network.watch import NamespaceWatch, Scope

_BALANCER_RETRY_SECONDS = 0.05
_BALANCER_TRIES = 40
_TRIES_WITHOUT_INTERFACE = 600
_QUIET_SECONDS = 0.1
_DRAIN_POLL_SECONDS = 0.03
IPVS_SCOPE = Scope(has_ipvs=True, ipset=CHAIN, extra=has_forwarded)

log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class SandboxSpec:
    """The desired state of a container's network namespace."""

    services: Sequence[VirtualService] = ()
    ingress_address: IPv4Interface | None = None
    """Its own address on the ingress network, if it is on that."""
    return_addresses: Sequence[IPv4Address] | None = None
    """If it should see its clients' addresses: the ingress addresses of the nodes through which they connect.
    See `network.ingress.policy_routing`."""
    target_ports: Collection[TargetPort] = ()
    """The only ports at which it answers on the ingress network."""
    preserves_ipv6: bool = False
    """Whether it should see the addresses of IPv6 clients too. See `network.ingress.ipv6_returns`."""


class Sandbox:
    """Programs one container's network namespace. Call `open`, then `sync` at every change, then `close`."""

    def __init__(
        self,
        path: Path,
        *,
        make_balancer: Callable[[], Balancer] | None,
        responder: Responder,
        upstream: Upstream,
        nameservers: Callable[[], Sequence[Nameserver]],
        takes_names: bool = False,
    ) -> None:
        """With `make_balancer` None, the sandbox only serves DNS, and leaves virtual IPs unchanged.

        The other keyword arguments are those of `dns.container.ContainerNames`.
        """
        self.path = path
        self.callers: dict[str, IPv4Address] = {}
        """Network id -> the container's own address there."""
        self.callers6: dict[str, IPv6Address] = {}
        """The same for IPv6, on networks that have it."""
        self.written: SandboxSpec | None = None
        """What the last sync has written; None during one, and after one that has failed."""
        self.watch = NamespaceWatch(path, Scope())
        self.waiting_sockets = WaitingSockets()
        self._make_balancer = make_balancer
        self._names = ContainerNames(
            lambda: self.callers,
            responder=responder,
            upstream=upstream,
            nameservers=nameservers,
            takes_names=takes_names,
        )
        self.holding_queries = self._names.holding_queries
        self._namespace: Namespace | None = None
        self._balancer: Balancer | None = None
        self._return_paths: ReturnPaths | None = None
        self._ipv6_paths: Ipv6ReturnPaths | None = None
        self._interfaces: InterfaceWatch | None = None
        self._filter: NftablesFilter | IptablesFilter | None = None
        self._counted: Mapping[Address, Traffic] = {}
        self._beginnings = 0
        self._without_routers: tuple[object, ...] = ()
        """The MAC addresses and interfaces with which `_ignore_advertisements` last succeeded."""

    def admit(self, network_id: str, address: IPv4Address, address6: IPv6Address | None) -> None:
        """Records that the container has joined the network; the next sync takes it into account."""
        self.callers[network_id] = address
        if address6 is not None:
            self.callers6[network_id] = address6

    def forget_network(self, network_id: str) -> None:
        """Records that the container has left the network."""
        self.callers.pop(network_id, None)
        self.callers6.pop(network_id, None)

    @property
    def is_open(self) -> bool:
        return self._namespace is not None

    @property
    def is_beginning(self) -> bool:
        """Whether the first sync (`begin`), which retries its own failures, is in progress."""
        return self._beginnings > 0

    async def open(self) -> None:
        """Enters the namespace, and starts answering DNS queries in it.

        Raises NotFound when it does not exist, FailedPrecondition or OSError when the kernel refuses.
        """
        if self._namespace is not None:
            return
        namespace = await in_thread(Namespace, self.path)
        try:
            if self._make_balancer is not None:
                self._balancer = await namespace.run(self._make_balancer)
                await self._begin_counting(namespace)
            await self._names.open(namespace)
        except BaseException:
            await self._leave(namespace)
            raise
        self.watch = NamespaceWatch(self.path, IPVS_SCOPE if self.has_ipvs else Scope())
        self._namespace = namespace

    @property
    def has_ipvs(self) -> bool:
        return self._balancer is not None and self._balancer.name == "ipvs"

    async def watch_interfaces(self, on_created: Callable[[], object]) -> None:
        """Calls `on_created` when the container first creates a network interface of its own.

        Does nothing unless the balancer is IPVS, which then needs a sync.
        """
        namespace = self._namespace
        if namespace is None or not self.has_ipvs:
            return
        # Without it, the next check for repairs finds the interface.
        with suppress(OSError):
            self._interfaces = await namespace.run(InterfaceWatch)
            if self._namespace is namespace:
                self._interfaces.start(on_created)
            else:
                self._interfaces.close()

    async def sync(self, desired: Callable[[], SandboxSpec], *, verify: bool) -> Mapping[str, int]:
        """Makes the namespace match the spec that `desired` returns when called in the namespace's thread.

        Returns the number of repairs by kind: `service`, `return_path`, `names`, `isolation`. Raises
        BalancerFailed if the kernel refuses.
        """
        namespace, balancer = self._namespace, self._balancer
        if namespace is None or balancer is None:
            return {}

        def write() -> Mapping[str, int]:
            self.written = None
            spec = desired()
            with nullcontext() if self.is_beginning else priority():
                repaired = self._sync(balancer, spec, verify=verify)
            self.written = spec
            return repaired

        try:
            repaired = await namespace.run(write)
        except BaseException:
            self.watch.invalidate()
            raise
        if any(repaired.values()):
            self.watch.invalidate()
        return repaired

    async def begin(self, desired: Callable[[], SandboxSpec]) -> None:
        """Runs the first sync. Retries, since the balancer may need an interface that is not up yet."""
        self._beginnings += 1
        try:
            refusals = 0
            for attempt in count(1):
                try:
                    await self.sync(desired, verify=False)
                    return
                except BalancerFailed as error:
                    with suppress(NotFound):
                        refusals += attempt > _TRIES_WITHOUT_INTERFACE or await self.run(self._has_addresses)
                    if refusals == _BALANCER_TRIES:
                        path = str(self.path)
                        log.warning(
                            "service addresses do not work in a container yet", sandbox=path, error=str(error)
                        )
                        return
                await asyncio.sleep(_BALANCER_RETRY_SECONDS)
        finally:
            self._beginnings -= 1

    async def run[T](self, work: Callable[[], T]) -> T:
        """Runs a short function in the container's namespace. Raises NotFound if that is not open."""
        namespace = self._namespace
        if namespace is None:
            raise NotFound(f"the network namespace {self.path} is not open")
        return await namespace.run(work)

    async def repair_names(self) -> None:
        """Redirects DNS queries to this process again. Raises as `run`, and FailedPrecondition."""
        await self.run(self._names.repair)

    async def called(self) -> Mapping[Address, Traffic]:
        """The container's traffic to services, by virtual IP, since this was last read, or since `open`.

        Raises BalancerFailed when the counters cannot be read, NotFound when the sandbox is not open.
        """
        return await self.run(self._traffic_since_last_read)

    async def wait_for_connections(self, until: float) -> None:
        """Returns when no server here has had a client for a moment, or at `until`, in the loop's time."""
        loop = asyncio.get_running_loop()
        quiet_since = loop.time()
        while loop.time() < until:
            if self._namespace is not None and await self._namespace.run(_has_clients):
                quiet_since = loop.time()
            elif loop.time() - quiet_since >= _QUIET_SECONDS:
                return
            await asyncio.sleep(_DRAIN_POLL_SECONDS)

    async def close(self) -> None:
        """Releases the namespace. Its kernel tables stay for as long as it exists."""
        namespace, self._namespace = self._namespace, None
        if namespace is not None:
            await self._leave(namespace)

    async def clear(self) -> None:
        """Removes everything from the kernel and closes: the container continues without the cluster."""
        try:
            await self.run(self._clear)
        except (SwarmletError, OSError) as error:
            # Usually the namespace has ended with the container.
            log.debug(
                "cannot remove the cluster's rules from a container",
                sandbox=str(self.path),
                reason=str(error),
            )
        await self.close()

    async def _begin_counting(self, namespace: Namespace) -> None:
        """Reads the traffic counters as a baseline, so that earlier traffic is not reported again."""
        try:
            await namespace.run(self._traffic_since_last_read)
        except BalancerFailed as error:
            path = str(self.path)
            log.warning("a container's earlier traffic will be counted again", sandbox=path, error=str(error))

    async def _leave(self, namespace: Namespace) -> None:
        """Closes the namespace and all sockets in it: an open one would keep it and its interfaces alive."""
        if self._interfaces is not None:
            self._interfaces.close()
        await self._names.close()
        await namespace.run(self._release)
        await in_thread(namespace.close)

    # The remaining methods run in the namespace's thread.

    def _sync(self, balancer: Balancer, desired: SandboxSpec, *, verify: bool) -> Mapping[str, int]:
        """Writes the ingress filter, virtual services and return paths. Returns the repairs by kind."""
        if self._balancer is not balancer:
            # The sandbox was closed after this was requested.
            return {}
        # First: it needs no interface, and must not wait for what does.
        isolation = self._isolate(desired, verify=verify)
        self._ignore_advertisements()
        names = int(verify and self._names.repair())
        services = balancer.sync(desired.services, verify=verify)
        return_paths = self._sync_return_paths(desired, verify=verify)
        return {"service": services, "return_path": return_paths, "names": names, "isolation": isolation}

    def _has_addresses(self) -> bool:
        """Whether the engine has set up all of the container's interfaces."""
        return all(is_here(str(address)) for address in list(self.callers.values()))

    def _ignore_advertisements(self) -> None:
        """Turns off IPv6 router advertisements on the container's existing cluster interfaces.

        Cluster networks have no routers, and the managers assign the addresses. An advertisement (RFC 4861)
        could only add a route or an address that leads elsewhere. Failures are ignored.
        """
        macs = {
            mac_of(address)
            for network_id, address in dict(self.callers).items()
            if network_id in self.callers6
        }
        if not macs:
            return
        with suppress(OSError):
            # Decoding the links takes milliseconds, and every container is synced at every change.
            present = (macs, socket.if_nameindex())
            if present == self._without_routers:
                return
            with RouteSocket() as kernel:
                names = [name for name, link in list_links(kernel).items() if link.mac.hex(":") in macs]
            for name in names:
                setting = Path("/proc/sys/net/ipv6/conf", name, "accept_ra")
                if setting.read_text().strip() != "0":
                    setting.write_text("0")
            if len(names) >= len(macs):
                self._without_routers = present

    def _traffic_since_last_read(self) -> Mapping[Address, Traffic]:
        if self._balancer is None:
            return {}
        before, self._counted = self._counted, self._balancer.traffic()
        return {vip: now.since(before.get(vip, Traffic())) for vip, now in self._counted.items()}

    def _release(self) -> None:
        """Closes the watch, the balancer and the DNS redirect. The kernel's rules stay."""
        self.watch.close()
        if self._balancer is not None:
            self._balancer.close()
        self._balancer = self._return_paths = self._ipv6_paths = self._filter = None
        self._names.release()

    def _isolate(self, desired: SandboxSpec, *, verify: bool) -> int:
        """Blocks all but the target ports on the ingress network. Returns the number of repairs."""
        if desired.ingress_address is None:
            return 0
        if self._filter is None:
            self._filter = ingress_filter()
        return self._filter.write(desired.ingress_address, desired.target_ports, verify=verify)

    def _sync_return_paths(self, desired: SandboxSpec, *, verify: bool) -> int:
        """Routes replies back through the node that the client connected to. Returns the repair count."""
        if desired.ingress_address is None or desired.return_addresses is None:
            # Earlier return paths stay: clients from that time may still be connected.
            return 0
        if self._return_paths is None:
            self._return_paths = ReturnPaths(desired.ingress_address.ip)
        repaired = self._return_paths.sync(desired.return_addresses, verify=verify)
        if self._ipv6_paths is None and desired.preserves_ipv6:
            self._ipv6_paths = Ipv6ReturnPaths(desired.ingress_address.ip)
        if self._ipv6_paths is not None:
            repaired += self._ipv6_paths.sync(desired.return_addresses, desired.target_ports, verify=verify)
        return repaired

    def _clear(self) -> None:
        """Removes the balancer's and the DNS rules from the namespace."""
        if self._balancer is not None:
            self._balancer.remove()
        self._names.clear()


def _has_clients() -> bool:
    """Whether a server in the thread's namespace has a connection that is not idle."""
    try:
        connections = server_connections()
    except OSError:
        # The kernel has no sock_diag.
        return True
    return any(
        has_request(connection) or connection.idle_seconds < DRAIN_SECONDS for connection in connections
    )
