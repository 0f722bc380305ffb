"""The cluster's networks on this node: in the kernel if possible, else in this process.

The daemon's log and the node's description say which, so that tasks that need an overlay are not
scheduled here in vain.
"""

import asyncio
import importlib
import ipaddress
import itertools
import os
import random
import socket
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from swarmlet.agent.leader_absence import ELECTION_SECONDS
from swarmlet.agent.task_store import BOOT_ID, TableFile
from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.api.networks import HOST_ADDRESSES_MAX
from swarmlet.network.connections.rules import NodePath
from swarmlet.network.dns.metrics import Counts
from swarmlet.network.open_requests import wait_for_requests
from swarmlet.network.plugin.ipam import SPEC_DIRECTORY
from swarmlet.network.proxy.backends import RELAY_PORTS
from swarmlet.network.proxy.firewall import ProxyFirewall
from swarmlet.network.proxy.port_probes import listens_or_refuses
from swarmlet.network.proxy.relays import Relays
from swarmlet.network.proxy.server import PortProxy
from swarmlet.network.proxy.task_ports import TaskPorts
from swarmlet.network.reachability import task_ports
from swarmlet.network.table import EndpointTable
from swarmlet.network.traffic import Traffic
from swarmlet.node.config import DaemonConfig
from swarmlet.node.dns_fallback import HEARTBEAT_SECONDS, DnsFallback
from swarmlet.node.host.advertise import reachable_addresses
from swarmlet.node.process.openfiles import allow_open_files
from swarmlet.node.state.directory import Membership, StateDir
from swarmlet.runtime.base import Runtime
from swarmlet.transport.addresses import is_loopback, split_address
from swarmlet.util.histogram import Histogram
from swarmlet.util.task_set import TaskSet, cancel, run_to_completion

if TYPE_CHECKING:
    from swarmlet.network.dataplane import KernelDataplane
    from swarmlet.runtime.docker.networks.standalone_containers import StandaloneNetworks

DNS_FALLBACK_SECONDS = 10.0
"""The pause between checks that this daemon's DNS fallback runs, and no other.

The predecessor's may redirect queries to itself while this daemon starts. By the first check, the plane has
undone that.
"""

_ENDPOINTS = "endpoints"

log = structlog.get_logger(__name__)


async def require_balancer(config: DaemonConfig) -> None:
    """Raises FailedPrecondition if the daemon was told to use a balancer that cannot work on this host."""
    if config.balancer != "auto" and (reason := await _why_no_balancer(config)):
        raise FailedPrecondition(
            f"cannot use --balancer {config.balancer}: {reason}; "
            "without this flag the daemon uses what the host supports"
        )


async def _why_no_balancer(config: DaemonConfig) -> str:
    """Returns why the configured balancer cannot work on this host; empty if it can."""
    if config.runtime == "process":
        return "with --runtime process the kernel balances nothing"
    if os.geteuid() != 0:
        return "the daemon does not run as root"
    from swarmlet.network.balancer.factory import choose_balancer
    from swarmlet.network.ingress.routing_mesh import choose_backend

    try:
        await asyncio.to_thread(choose_balancer, config.balancer)
    except (FailedPrecondition, OSError) as error:
        return str(error)
    _, reason = await choose_backend(config.balancer)
    return reason


def network_of(
    membership: Membership,
    config: DaemonConfig,
    state: StateDir,
    runtime: Runtime,
    *,
    standalone_changed: Callable[[], None] = lambda: None,
    cut_off_seconds: Callable[[], float] = lambda: 0.0,
) -> NodeNetwork:
    """Creates the node's `NodeNetwork`, with its files in the state directory."""
    attachments = state.worker / "attachments.json"
    return NodeNetwork(
        runtime=runtime,
        node_id=membership.node_id,
        listen_address=split_address(config.listen_addr)[0],
        node_address=split_address(membership.advertise_addr)[0],
        data_path=membership.data_path_addr or config.data_path_addr,
        state=attachments,
        remembered=table_file(state).load,
        dns_fallback=DnsFallback(attachments, state.worker / _ENDPOINTS),
        standalone_changed=standalone_changed,
        cut_off_seconds=cut_off_seconds,
        desired_balancer=config.balancer,
        counts_traffic=bool(config.metrics_addr),
    )


async def clear_host(membership: Membership, config: DaemonConfig, state: StateDir, runtime: Runtime) -> None:
    """Removes the runtime's tasks and the swarm's networks without an agent, then closes the runtime."""
    network = network_of(membership, config, state, runtime)
    try:
        # Started first: an engine calls its network driver when containers leave the swarm's networks.
        await network.start()
        removals = map(runtime.remove_leftover, await runtime.leftovers())
        for error in filter(None, await asyncio.gather(*removals, return_exceptions=True)):
            raise error
        await network.clear()
    finally:
        await network.close()
        await runtime.close()


def table_file(state: StateDir, otherwise: Callable[[], EndpointTable | None] = lambda: None) -> TableFile:
    """Returns the file in which the agent saves the endpoint table. See `TableFile` for `otherwise`."""
    return TableFile(state.worker / _ENDPOINTS, BOOT_ID.read_text().strip(), otherwise)


@dataclass(eq=False, kw_only=True)
class NodeNetwork:
    """Implements `table.ServiceProxy` in the way that this node supports. Call `start` first."""

    runtime: Runtime
    node_id: str
    listen_address: str
    """As for `TaskPorts`."""
    node_address: str
    """As for `TaskPorts`; also the address for VXLAN, unless there is a `data_path`."""
    data_path: str = ""
    """An IPv4 address, or an interface."""
    state: Path
    """The file of network attachments, which `dns_fallback` reads too."""
    remembered: Callable[[], EndpointTable | None]
    """Loads the last endpoint table that an earlier daemon received since the host was booted. Blocking."""
    dns_fallback: DnsFallback
    standalone_changed: Callable[[], None]
    """Called, once started, when `guests` or the engine's own description may have changed."""
    cut_off_seconds: Callable[[], float] = lambda: 0.0
    """For how long the node has had no session with the leader."""
    desired_balancer: str = "auto"
    counts_traffic: bool = False
    """Whether IPVS counts the traffic of service addresses, which only the metrics read."""
    without_overlays: str = field(init=False, default="")
    """Why tasks cannot be on overlay networks here; empty when they can."""
    without_encryption: str = field(init=False, default="")
    """Why tasks cannot be on encrypted ones."""
    balancer: str = field(init=False, default="")
    """How services are balanced if tasks can be on overlay networks."""
    _ingress_ipv6: bool = field(init=False, default=False)
    known: Mapping[str, pb.Network] = field(init=False, default_factory=dict)
    """The networks of the newest table, by id."""
    _standalone_networks: StandaloneNetworks | None = field(init=False, default=None)
    _plane: KernelDataplane | None = field(init=False, default=None)
    _table_updates: TaskSet = field(init=False, default_factory=TaskSet)
    _keeping_dns_fallback: asyncio.Task[None] | None = field(init=False, default=None)

    def __post_init__(self) -> None:
        self._table = EndpointTable()
        self._firewall = ProxyFirewall()
        self._ports = PortProxy(self.listen_address, self._firewall)
        self._task_ports = TaskPorts(self.listen_address, self.node_address, self._firewall)
        self._relays = Relays(RELAY_PORTS, self.listen_address, self.node_address)
        self._service_proxy: PortProxy | KernelDataplane = self._ports

    async def start(self) -> None:
        """Sets up overlay networks if the host supports them, and reports that support to the runtime.

        Adopts the networks that an earlier daemon left in the kernel as far as possible, and ignores the
        rest.
        """
        allow_open_files()
        # The nodes of a lab share a host, and leave its firewall alone.
        if not is_loopback(self.listen_address):
            await self._firewall.start()
        self.without_overlays = await self._try_kernel()
        if self.runtime.name == "docker":
            from swarmlet.runtime.docker.runtime import DockerRuntime

            assert isinstance(self.runtime, DockerRuntime)
            self._standalone_networks = self.runtime.guests
            self.runtime.guests.names_missing = self.standalone_changed
            self.runtime.engine_changed = self.standalone_changed
            self.runtime.follow_volumes(self.standalone_changed)
            self.runtime.follow_images(self.standalone_changed)
            self.runtime.set_overlay_support(self.without_overlays, self.balancer, self.without_encryption)
            if self._plane is not None:
                self.runtime.ingress_ipv6 = self._ingress_ipv6
                self.runtime.networks.has_ipam = self._plane.has_ipam
                self.runtime.overlay_key_use = self._plane.key_use
                self.runtime.recovery.start(self._plane.task_addresses)
        if self._plane is None:
            log.info("no overlay networks on this node", reason=self.without_overlays)
        else:
            log.info("overlay networks are ready", balancer=self.balancer)
            self._keeping_dns_fallback = asyncio.create_task(self._keep_dns_fallback(self._plane))
            if self.without_encryption:
                log.info("no encrypted overlay networks on this node", reason=self.without_encryption)

    async def apply(self, table: EndpointTable) -> None:
        """Applies the table, even if the caller is cancelled.

        The table stays valid when the session that brought it has ended, and the next one may take long
        to come.
        """
        await self._table_updates.run_shielded(self._apply_table(table))

    async def _apply_table(self, table: EndpointTable) -> None:
        self._table = table
        self.known = table.networks
        if self._standalone_networks is not None:
            # Before the tasks of the same update: their networks are then created with the node's share.
            self._standalone_networks.offer(table.networks)
        self._firewall.follow(table)
        await asyncio.gather(
            self._relays.apply(table),
            self._task_ports.publish_ipv6(table.publish_ipv6),
            self._service_proxy.apply(table),
        )
        await self._firewall.sync()

    async def probe_paths(
        self, table: EndpointTable, paths: Sequence[NodePath], suspected: Collection[NodePath]
    ) -> dict[NodePath, bool]:
        """Returns which paths to other nodes work, probed through an overlay or else at a task's port.

        A task's program notices such a connection, and some block a client that keeps making them. So ports
        are probed only while there is no leader or their node is Down, and after that until they answer. The
        proxy, which carries the requests to such tasks, tries another task by itself if one does not accept.
        """
        reachable = {} if self._plane is None else await self._plane.probe_paths(paths)
        is_cut_off = self.cut_off_seconds() >= ELECTION_SECONDS
        rest = (path for path in paths if not path.encrypted and path not in reachable)
        if node_ids := {path.node_id for path in rest if is_cut_off or path in suspected}:
            ports = task_ports(table, node_ids)
            connections = (listens_or_refuses(target.address, target.port) for target in ports.values())
            reachable.update(zip(map(NodePath, ports), await asyncio.gather(*connections), strict=True))
        return reachable

    async def ingress_socket(self, node_id: str) -> tuple[socket.socket, str]:
        """Returns a non-blocking TCP socket on the ingress network, and that node's address there.

        Raises SwarmletError if either node is not on that network, and OSError.
        """
        if self._plane is None:
            raise FailedPrecondition(self.without_overlays)
        return await self._plane.ingress_socket(node_id)

    async def guests(self) -> Sequence[pb.Guest]:
        """Returns this node's standalone containers: those on cluster networks without a task."""
        if self._plane is None or self._standalone_networks is None:
            return []
        return await self._standalone_networks.named(self._plane.guests())

    def table_after_reboot(self) -> EndpointTable | None:
        """Returns a table that lets the standalone containers here start again while no manager answers."""
        return None if self._plane is None else self._plane.table_after_reboot()

    def describe(self, description: pb.NodeDescription) -> None:
        """Adds the data plane's state, except for the `guests`, to the node's description."""
        if self._plane is not None:
            self._plane.describe(description)
        elif not is_loopback(self.node_address):
            # For the relays of other nodes, which this one's proxy may call from any of its addresses.
            description.host_addresses[:] = reachable_addresses()[:HOST_ADDRESSES_MAX]

    def fill_info(self, response: pb.SwarmInfoResponse) -> None:
        """Adds the network's part to the node's information about itself."""
        response.without_overlays = self.without_overlays
        response.balancer = self.balancer
        response.network_repairs.update(self.repairs())
        if self._plane is not None and self._plane.data_path is not None:
            response.data_path.CopyFrom(self._plane.data_path.described())
            response.warnings.extend(filter(None, [self._plane.data_path_error()]))

    async def expose(
        self, task: pb.Task, addresses: Sequence[pb.EndpointAddress]
    ) -> Sequence[pb.EndpointAddress]:
        """Makes a task's ports reachable from other nodes, and returns the addresses to use."""
        exposed_addresses = await self._task_ports.expose(task.id, addresses)
        await self._relays.add(task, exposed_addresses)
        await self._firewall.sync()
        return exposed_addresses

    async def wait_for_requests(
        self, task: pb.Task, namespace: Path | None, addresses: Sequence[pb.EndpointAddress]
    ) -> None:
        """Waits for a task's open requests to finish, if they can be observed."""
        has_own_namespace = self.runtime.name == "docker"
        location = (
            namespace if namespace and has_own_namespace else {address.address for address in addresses}
        )
        try:
            await wait_for_requests(task, location, lambda: self._table)
        except (SwarmletError, OSError) as error:
            log.debug("cannot observe the requests of a task", task=task.id, error=str(error))

    async def withdraw(self, task_id: str) -> None:
        """Closes the ports that `expose` opened for a task."""
        self._task_ports.withdraw(task_id)
        await self._relays.remove(task_id)

    def errors(self) -> Sequence[str]:
        return [*self._service_proxy.errors(), *self._relays.errors(), *self._firewall.errors()]

    async def diagnose(self, examination: pb.NetworkExamination) -> pb.NetworkReport:
        report = await self._service_proxy.diagnose(examination)
        report.errors.extend([*self._relays.errors(), *self._firewall.errors()])
        report.without_overlays = self.without_overlays
        report.balancer = self.balancer
        return report

    def repairs(self) -> Mapping[str, int]:
        """Repairs in the kernel since the daemon's start, by kind: each undid another program's change."""
        return {} if self._plane is None else dict(self._plane.repaired)

    def metrics(self) -> tuple[Counts, Histogram]:
        """Counts of DNS queries, and how long updates of the kernel took; empty without overlays."""
        if self._plane is None:
            return Counts(), Histogram()
        return self._plane.dns_counts, self._plane.sync_seconds

    async def traffic(self) -> Mapping[tuple[str, str], Traffic]:
        """The traffic of published ports and virtual IPs, if the kernel counts it.

        By service and port, or by `AtAddress`. Raises BalancerFailed.
        """
        return {} if self._plane is None else await self._plane.traffic()

    async def clear(self) -> None:
        """Removes everything of the swarm's networks, once the node has left the swarm."""
        await self._table_updates.cancel()
        await self._firewall.clear()
        if self._plane is None:
            return
        if self._standalone_networks is not None:
            await self._standalone_networks.withdraw()
        try:
            await self._plane.clear()
        except (SwarmletError, OSError) as error:
            log.warning("could not remove all of the swarm's networks from the kernel", error=str(error))

    async def close(self) -> None:
        """Hands DNS over to the fallback, and closes all listeners. The kernel's networks stay."""
        await cancel(*self._table_updates.tasks, self._keeping_dns_fallback)
        if self._plane is not None:
            await self._plane.rest()
            try:
                await asyncio.to_thread(self.dns_fallback.take_over)
            except OSError as error:
                log.warning("DNS for containers stops with this daemon", error=str(error))
        await asyncio.gather(self._service_proxy.close(), self._task_ports.finish_ipv6())
        self._task_ports.close()
        self._relays.close()
        await self._firewall.close()

    def _engine_called(self) -> None:
        """Checks the standalone containers again, after the engine has reported one or removed a network."""
        self.standalone_changed()
        if self._standalone_networks is not None:
            self._standalone_networks.check_soon()

    async def _keep_dns_fallback(self, plane: KernelDataplane) -> None:
        """Sends heartbeats to the DNS fallback, keeps it running, and takes DNS back if it has taken over."""
        for beat in itertools.count(1):
            if self.dns_fallback.heartbeat():
                # This daemon has been frozen. The DNS fallback's names are getting out of date.
                await plane.repair_names()
                await _call_dns_fallback(self.dns_fallback.stop_predecessor)
            await asyncio.sleep(HEARTBEAT_SECONDS)
            if beat % round(DNS_FALLBACK_SECONDS / HEARTBEAT_SECONDS) == 0:
                await _call_dns_fallback(self.dns_fallback.keep)
                await _call_dns_fallback(self.dns_fallback.stop_predecessor)

    async def _try_kernel(self) -> str:
        """Sets up overlay networks in the kernel; returns the reason if that fails, else ""."""
        # Beside a data path, it only serves to probe published ports.
        address = self._node_ipv4_address() or IPv4Address("127.0.0.1")
        if self.runtime.name != "docker":
            return "tasks run as processes, not as containers of a Docker Engine"
        if os.geteuid() != 0:
            return "the daemon does not run as root"
        if address.is_loopback and not self.data_path:
            return f"the node's address {self.node_address} is not an IPv4 address that others reach"
        # Imported here, because other nodes do not need it, and in a thread, because it would hold up the
        # loop.
        kernel = await asyncio.to_thread(importlib.import_module, "swarmlet.network.dataplane")
        why_not: str = await kernel.can_overlay()
        if why_not:
            return why_not
        self.without_encryption = await kernel.can_encrypt()
        try:
            choice = await asyncio.to_thread(importlib.import_module, "swarmlet.network.balancer.factory")
            name, make_balancer, balances_ipv6 = await asyncio.to_thread(
                choice.choose_balancer, self.desired_balancer, counts_traffic=self.counts_traffic
            )
            plane: KernelDataplane = kernel.KernelDataplane(
                node_id=self.node_id,
                address=address,
                state=self.state,
                make_balancer=make_balancer,
                ports=self._ports,
                rng=random.SystemRandom(),
                without_encryption=self.without_encryption,
                standalone_changed=self._engine_called,
                balances_ipv6=balances_ipv6,
                data_path=self.data_path,
                plugin_specs=SPEC_DIRECTORY,
                cut_off_seconds=self.cut_off_seconds,
                host_mode_ports=self._task_ports.host_mode_ports,
            )
            remembered = await asyncio.to_thread(self.remembered)
            # Before queries are redirected to this daemon, which may crash at any time.
            await _call_dns_fallback(self.dns_fallback.keep)
            await plane.start(remembered, balancer=self.desired_balancer)
        except (SwarmletError, OSError) as error:
            return str(error)
        await kernel.remove_former_nodes(self.node_id)
        self._service_proxy = self._plane = plane
        self.known = {} if remembered is None else remembered.networks
        self.balancer = name
        self._ingress_ipv6 = balances_ipv6 and kernel.has_ipv6()
        self._task_ports.dialer_of = kernel.ContainerDialer
        await self._task_ports.publish_ipv6(remembered is not None and remembered.publish_ipv6)
        return ""

    def _node_ipv4_address(self) -> IPv4Address | None:
        try:
            address = ipaddress.ip_address(self.node_address)
        except ValueError:
            return None
        return address if isinstance(address, IPv4Address) else None


async def _call_dns_fallback(step: Callable[[], None]) -> None:
    """Runs a blocking method of the DNS fallback in a thread, and only logs an OSError."""
    try:
        # Awaited even if cancelled: the step must not race with the handover in `close`.
        await run_to_completion(asyncio.to_thread(step))
    except OSError as error:
        log.warning("DNS for containers may stop with this daemon", error=str(error))
