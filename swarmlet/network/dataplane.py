"""The data plane: sets up and combines everything that the cluster's networks need in this node's kernel.

`KernelDataplane` is what the agent uses with a Docker Engine, on kernels that can do it. It puts together the
`driver`, through which the engine plugs containers in, and the `reconciler`, which makes the kernel match the
managers' endpoint table. Every few seconds it repairs what other programs have changed in the kernel.
"""

import asyncio
import random
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address
from operator import attrgetter
from pathlib import Path

import structlog

from swarmlet.api import pb
from swarmlet.api.errors import NotFound, SwarmletError
from swarmlet.api.networks import ENGINE_DRIVER, ENGINE_IPAM_DRIVER
from swarmlet.network.attachments import Attachments
from swarmlet.network.balancer.factory import AUTO
from swarmlet.network.connections.rules import NodePath
from swarmlet.network.desired_overlays import vtep_of
from swarmlet.network.diagnostics.probes import tcp_socket
from swarmlet.network.diagnostics.report import Drift, ProbeSource, diagnose, have_all_nodes_answered
from swarmlet.network.ingress.ipv6_host_mode import ContainerDialer
from swarmlet.network.ingress.ipv6_returns import has_ipv6
from swarmlet.network.ingress.published_ports import PublishedPorts, own_attachment, probe_published
from swarmlet.network.ingress.reservation import Reservation
from swarmlet.network.leftovers import remove_former_nodes
from swarmlet.network.overlay.data_path import DataPath
from swarmlet.network.overlay.encryption import can_encrypt
from swarmlet.network.overlay.overlays import Overlays, can_overlay
from swarmlet.network.path_probes import PathProbes, Source
from swarmlet.network.plugin.address_book import AddressBook
from swarmlet.network.plugin.driver import OverlayDriver
from swarmlet.network.plugin.ipam import install_spec, remove_spec
from swarmlet.network.plugin.server import DIRECTORY, IPAM_DRIVER, DockerPlugin
from swarmlet.network.proxy.port_probes import merge_after_repair, needs_another_probe
from swarmlet.network.proxy.server import PortProxy
from swarmlet.network.reconciler import Reconciler
from swarmlet.network.sandboxes import Sandboxes
from swarmlet.network.table import EndpointTable
from swarmlet.network.tcp_probes import PAUSE_SECONDS, TcpProbes
from swarmlet.network.traffic import Traffic
from swarmlet.network.virtual_services import Balancer
from swarmlet.util.task_set import TaskSet

__all__ = [
    "ContainerDialer",
    "KernelDataplane",
    "can_encrypt",
    "can_overlay",
    "has_ipv6",
    "remove_former_nodes",
]

REPAIR_SECONDS = 4.0
"""How often the kernel's events are collected. A burst of them causes one check."""
DATA_PATH_SECONDS = 1.0
NO_TABLE_ERROR = "no manager has told this node of its networks yet"

log = structlog.get_logger(__name__)


class KernelDataplane:
    """Implements this node's overlays, virtual IPs, DNS and published ports in the kernel.

    Use it from one event loop, and call `start` first. After `close` the kernel's state keeps working until
    the next daemon takes over.
    """

    def __init__(
        self,
        *,
        node_id: str,
        address: IPv4Address,
        state: Path,
        make_balancer: Callable[[], Balancer],
        ports: PortProxy,
        rng: random.Random,
        overlays: Overlays | None = None,
        plugins: Path = DIRECTORY,
        without_encryption: str = "",
        balances_ipv6: bool = True,
        standalone_changed: Callable[[], None] = lambda: None,
        data_path: str = "",
        plugin_specs: Path | None = None,
        cut_off_seconds: Callable[[], float] = lambda: 0.0,
        host_mode_ports: Callable[[], Iterable[pb.PortConfig]] = tuple,
    ) -> None:
        """Assembles the components, without changing the kernel.

        `address`: of this node; also for VXLAN packets, unless `data_path` names an address or interface.
        `state`: a file of its own, beside which it keeps others. `ports` publishes what the kernel does not.
        `rng`: as for `dns.Upstream`. `without_encryption`: why this kernel cannot encrypt, empty if it can.
        `balances_ipv6`: whether the balancers take IPv6 services. `plugin_specs`: the engine's directory for
        spec files; without it there is no IPAM driver. `cut_off_seconds`: how long no manager has answered.
        `host_mode_ports`: those of this node's tasks.
        """
        self._node_id = node_id
        self._address = address
        self._rng = rng
        self._changed = standalone_changed
        self.data_path = DataPath(data_path, state.with_name("data-path.json")) if data_path else None
        self._overlays = overlays = overlays or Overlays(node_id)
        self._reservation = Reservation(state.with_name("ports.json"), host_mode_ports, standalone_changed)
        self._ports = PublishedPorts(node_id, overlays.attach, ports, self._reservation)
        self._attachments = attachments = Attachments(state)
        self._sandboxes = Sandboxes(
            attachments,
            node_id=node_id,
            make_balancer=make_balancer,
            rng=rng,
            standalone_changed=standalone_changed,
        )
        self._reconciler = Reconciler(
            attachments,
            overlays,
            self._ports,
            self._sandboxes,
            node_id=node_id,
            address=address,
            without_encryption=without_encryption,
            balances_ipv6=balances_ipv6,
            data_path=self.data_path,
        )
        self._addresses = AddressBook(
            state.with_name("addresses"),
            in_use=lambda: self.driver.addresses_in_use(),
            may_shrink=attachments.has_ipam,
            cut_off_seconds=cut_off_seconds,
            changed=standalone_changed,
        )
        self.driver: OverlayDriver = OverlayDriver(
            attachments,
            overlays,
            self._sandboxes,
            self._reconciler,
            standalone_changed,
            self._addresses,
            cut_off_seconds,
        )
        self._plugins = [
            DockerPlugin(self.driver, name=ENGINE_DRIVER, directory=plugins),
            DockerPlugin(self.driver, name=ENGINE_IPAM_DRIVER, kind=IPAM_DRIVER, directory=plugins),
        ]
        self._plugin_specs = plugin_specs
        self.has_ipam = False
        """Whether the engine's networks may use the IPAM driver."""
        self._background = TaskSet()
        self._host_addresses: Sequence[str] = ()
        self._path_probes = PathProbes()
        self._tcp_probes = TcpProbes(self._node_id)
        self.repaired = self._reconciler.repaired
        """What other programs had changed in the kernel since the start, by kind: the kinds of
        `network.overlay_spec.Repairs` and `Sandbox.sync`, `interface` and `published_port`."""
        self.dns_counts = self._sandboxes.dns_counts
        self.sync_seconds = self._reconciler.sync_seconds
        """How long it took to write, or to check, everything that the kernel has of these networks."""

    async def start(self, remembered: EndpointTable | None = None, *, balancer: str = AUTO) -> None:
        """Takes over the previous daemon's state, and starts the engine's plugins and the repair loop.

        `remembered` is that daemon's last table: DNS uses it until `apply`, and the kernel stays unchanged.
        `balancer` is the back end for published ports. Raises FailedPrecondition if the engine cannot be
        served.
        """
        await asyncio.to_thread(self._attachments.load)
        await asyncio.to_thread(self._addresses.load)
        if self.data_path is not None:
            await asyncio.to_thread(self.data_path.refresh)
        if remembered is not None:
            await self._reconciler.remember(remembered)
            self._overlays.remembered_vteps = list(filter(None, map(vtep_of, remembered.nodes.values())))
        await self._sandboxes.read_nameservers()
        await self._ports.start(balancer)
        try:
            await self._sync_filter()
            for plugin in self._plugins:
                await plugin.start()
        except BaseException:
            await self._close_plugins()
            await self._overlays.close()
            raise
        if self._plugin_specs is not None:
            self.has_ipam = await asyncio.to_thread(install_spec, self._plugin_specs)
        for joined in self._attachments.all():
            if joined.sandbox:
                self._sandboxes.restore(joined)
        await self._ports.resume(remembered)
        self._background.spawn(self._repair_loop())
        self._background.spawn(self._probe_tcp_loop())
        if self.data_path is not None:
            self._background.spawn(self._watch_data_path(self.data_path))

    async def apply(self, table: EndpointTable) -> None:
        """Applies the whole endpoint table; see `ServiceProxy.apply`."""
        self._reconciler.table = table
        await asyncio.gather(
            self._save_addresses(self._addresses.update(table.networks)),
            self._reconciler.sync(),
            self._ports.apply(table),
        )
        await self._sandboxes.wait_for_connections()

    def guests(self) -> Sequence[pb.Guest]:
        """Returns the endpoints of this node's standalone containers, as far as the engine reported them."""
        joined = sorted(self._attachments.all(), key=attrgetter("endpoint"))
        return [
            pb.Guest(
                endpoint_id=endpoint.endpoint,
                network_id=endpoint.network_id,
                address=endpoint.address,
                address6=endpoint.address6,
            )
            for endpoint in joined
            if endpoint.is_guest
        ]

    def describe(self, description: pb.NodeDescription) -> None:
        """Adds the address book's report, the port conflicts and the data path to the node's description."""
        description.nodes_without_tcp[:] = self._tcp_probes.failing
        description.host_addresses[:] = self._host_addresses
        description.publishes_in_kernel = self._ports.uses_kernel
        self._addresses.describe(description)
        description.port_conflicts[:] = self._reservation.problems
        if self.data_path is not None:
            description.data_path.CopyFrom(self.data_path.described())

    def table_after_reboot(self) -> EndpointTable | None:
        """Returns a table with only the saved attachable networks, or None if there are none. Thread-safe."""
        saved_networks = self._addresses.saved_networks()
        return EndpointTable(networks=saved_networks) if saved_networks else None

    def task_addresses(self) -> set[tuple[str, str]]:
        """The network ids and IPv4 addresses at which tasks' containers are plugged in."""
        tasks = (
            endpoint for endpoint in self._attachments.all() if endpoint.sandbox and not endpoint.is_guest
        )
        return {(endpoint.network_id, endpoint.address.partition("/")[0]) for endpoint in tasks}

    def key_use(self) -> tuple[int, int]:
        """Returns what the leader needs to know of this node's keys; see `Overlays.key_use`."""
        return self._overlays.key_use()

    async def traffic(self) -> Mapping[tuple[str, str], Traffic]:
        """The traffic of published ports, as `PublishedPorts.traffic`, and of virtual IPs, by `AtAddress`."""
        table = self._reconciler.table
        if table is None:
            return {}
        return {**await self._sandboxes.traffic(), **await self._ports.traffic(table)}

    def errors(self) -> Sequence[str]:
        """Returns the current errors of the reconciler, the data path and the published ports."""
        local_errors = filter(None, [self._reconciler.error, self.data_path_error()])
        return [*local_errors, *self._ports.errors()]

    def data_path_error(self) -> str:
        """Why the packets of containers do not take the data path; empty if they do, or there is none."""
        return "" if self.data_path is None else self.data_path.error

    async def diagnose(self, examination: pb.NetworkExamination) -> pb.NetworkReport:
        """Probes and repairs the requested ports and networks, and reports the faults. Takes seconds."""
        faults = Drift()
        table = self._reconciler.table or EndpointTable()
        with suppress(SwarmletError, OSError):
            # What the kernel refuses is reported with `errors`.
            await self._reconciler.sync()
        # Before anything is repaired, to find what clients have experienced.
        probe = partial(
            probe_published, table, self._ports, examination, node_id=self._node_id, address=self._address
        )
        ports = await probe()
        repaired = self.repaired["published_port"]
        if examination.service_id:
            self._reservation.stop_waiting(probed.port for probed in ports.ports)
        if needs_another_probe(ports) or examination.network_ids:
            with suppress(SwarmletError, OSError):
                await self._reconciler.repair(faults=faults)
        if needs_another_probe(ports):
            again = await probe()
            ports = merge_after_repair(ports, again) if self.repaired["published_port"] > repaired else again
        report = pb.NetworkReport()
        if examination.network_ids or not examination.service_id:
            foreign_before, _ = await self._overlays.filter_status()
            report = await diagnose(
                examination,
                node_id=self._node_id,
                address=self._reconciler.address,
                table=table,
                faults=faults,
                containers=[
                    ProbeSource(sandbox.run, dict(sandbox.callers), addresses6=dict(sandbox.callers6))
                    for sandbox in self._sandboxes.opened()
                ],
                rng=self._rng,
            )
            foreign_frames, report.without_filter = await self._overlays.filter_status()
            if table.overlay_filter:
                report.filtered_frames = max(foreign_frames - foreign_before, 0)
            report.filter_accepts_all_nodes = foreign_frames == foreign_before and have_all_nodes_answered(
                report, table, self._node_id
            )
        report.errors.extend(self.errors() if self._reconciler.table is not None else [NO_TABLE_ERROR])
        report.MergeFrom(ports)
        return report

    async def probe_paths(self, paths: Sequence[NodePath]) -> dict[NodePath, bool]:
        """Pings other nodes through the overlays, and returns whether each path responds.

        Omits paths that no overlay uses. Raises OSError.
        """
        table, desired = self._reconciler.in_overlays, self._sandboxes.intended
        if table is None or desired is None:
            return {}
        sources: dict[str, Source] = {}
        attachment, namespace = self._reconciler.ingress_attachment, self._ports.namespace
        if attachment is not None and namespace is not None:
            sources[attachment.network_id] = Source(namespace.run, attachment.address.ip)
            if self._path_probes.covers(table, attachment.network_id, paths):
                return await self._path_probes.probe(table, sources, paths)
        # The oldest first: the other nodes may have no route to a new container yet.
        for sandbox in self._sandboxes.opened():
            for network_id, address in sandbox.callers.items():
                if network_id not in sources and desired.has(network_id, self._node_id, address):
                    sources[network_id] = Source(sandbox.run, address)
        return await self._path_probes.probe(table, sources, paths)

    async def ingress_socket(self, node_id: str) -> tuple[socket.socket, str]:
        """Returns a new TCP socket of the ingress namespace, and that node's address there.

        Raises NotFound and OSError.
        """
        attachment = own_attachment(self._reconciler.in_overlays or EndpointTable(), node_id)
        if attachment is None:
            raise NotFound(f"node {node_id} has no address on the ingress network")
        return await self._ports.run(tcp_socket), str(attachment.address.ip)

    async def repair_names(self) -> None:
        """Redirects the containers' DNS queries to this process again."""
        await self._sandboxes.repair_names()

    async def clear(self) -> None:
        """Takes everything out of the kernel: the node has left, and its containers are gone."""
        await self._reconciler.clear()
        if self._plugin_specs is not None and self.has_ipam and not self._attachments.needs_ipam:
            await asyncio.to_thread(remove_spec, self._plugin_specs)

    async def rest(self) -> None:
        """Stops repairing the kernel's state, because the next daemon takes over."""
        await self._background.cancel()
        await self._reconciler.close()

    async def close(self) -> None:
        await self.rest()
        self._path_probes.close()
        await self._close_plugins()
        await self._sandboxes.close()
        await self._overlays.close()
        await self._ports.close()

    async def _close_plugins(self) -> None:
        await asyncio.gather(*(plugin.close() for plugin in self._plugins))

    async def _save_addresses(self, change: Awaitable[None]) -> None:
        """Awaits a change of the address book. Only logs an OSError: a full disk must not stop syncs."""
        try:
            await change
        except OSError as error:
            log.error("cannot save the addresses of containers", error=str(error))

    async def _sync_filter(self) -> None:
        """Repairs the frame filter, and reports a change of the host's addresses."""
        if repaired := await self._overlays.sync_filter():
            self.repaired["firewall"] += repaired
        if self._overlays.host_addresses != self._host_addresses:
            self._host_addresses = self._overlays.host_addresses
            self._changed()

    async def _watch_data_path(self, path: DataPath) -> None:
        """Polls the data path, and repairs the networks whenever it has changed."""
        while True:
            await asyncio.sleep(DATA_PATH_SECONDS)
            try:
                if await asyncio.to_thread(path.refresh):
                    self._changed()
                    await self._reconciler.repair()
            except (SwarmletError, OSError) as error:
                log.warning("cannot follow the data path, trying again soon", error=str(error))

    async def _probe_tcp_loop(self) -> None:
        """Checks that TCP passes to the other nodes, and reports each change of the result."""
        while True:
            await asyncio.sleep(PAUSE_SECONDS)
            attachment, namespace = self._reconciler.ingress_attachment, self._ports.namespace
            source = (
                None
                if attachment is None or namespace is None
                else Source(namespace.run, attachment.address.ip)
            )
            before = self._tcp_probes.failing
            try:
                await self._tcp_probes.probe(self._reconciler.in_overlays, source)
            except (SwarmletError, OSError) as error:
                log.debug("cannot probe the other nodes with TCP", error=str(error))
            if self._tcp_probes.failing != before:
                self._changed()

    async def _repair_loop(self) -> None:
        clock = asyncio.get_running_loop().time
        began = clock()
        while True:
            # A pass does not delay the next, unless repairs would then take most of the time.
            await asyncio.sleep(max(began + REPAIR_SECONDS - clock(), REPAIR_SECONDS / 2))
            began = clock()
            try:
                await self._sync_filter()
                await self.driver.forget_gone()
                for plugin in self._plugins:
                    await plugin.ensure_socket()
                if self._reconciler.table is not None:
                    await self._save_addresses(self._addresses.release_unused())
                await self._sandboxes.read_nameservers()
                await self._reconciler.repair_changed()
            except (SwarmletError, OSError) as error:
                log.debug("repair failed, trying again soon", error=str(error))
            except Exception:
                # A defect must not leave the node without its repairs.
                log.exception("cannot repair the kernel's networks")
