"""Makes the node's kernel match the newest endpoint table: overlays, service addresses, published ports.

A table passes three stages. Each skips the tables that arrive while it works. The last two run side by side,
so that published ports and containers never wait for each other.

    peers     writes the peers of the overlays in use
    ports     writes the published ports
    callers   writes the balancers of the containers that the change concerns, and then serves the new names

Tasks stop only once all nodes have passed all three. So other work runs beside them:

    overlays  creates networks for containers that are yet to start, and removes unused ones
    repair    checks the namespaces in which something has changed, one at a time
"""

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from ipaddress import IPv4Address, ip_interface
from pathlib import Path

import structlog

from swarmlet.api.errors import SwarmletError
from swarmlet.api.networks import IPV6_MTU_MIN, IPNetwork, subnets_of
from swarmlet.network.attachments import Attachments, Endpoint
from swarmlet.network.balancer.forwarded import has_forwarded_any
from swarmlet.network.connections.resets import Holder, Resets
from swarmlet.network.desired_overlays import OverlayReader
from swarmlet.network.desired_state import DesiredState, Reader
from swarmlet.network.diagnostics.report import Drift
from swarmlet.network.ingress.namespace import Names
from swarmlet.network.ingress.published_ports import PublishedPorts, own_attachment, return_addresses
from swarmlet.network.ingress.routing_mesh import IngressNetwork
from swarmlet.network.netlink.namespaces import is_sandbox
from swarmlet.network.overlay.data_path import NO_ADDRESS, DataPath
from swarmlet.network.overlay.frame_filter import Senders
from swarmlet.network.overlay.mtu import set_mtus
from swarmlet.network.overlay.overlays import Overlays
from swarmlet.network.overlay_spec import EncryptionKeys, OverlaySpec, mac_of
from swarmlet.network.reattach import plug_in_again
from swarmlet.network.sandboxes import Sandboxes, Synced
from swarmlet.network.table import EndpointTable
from swarmlet.network.threads import in_thread
from swarmlet.network.watch import NamespaceWatch, poll_watches
from swarmlet.util.coalescer import Coalescer
from swarmlet.util.histogram import Histogram
from swarmlet.util.task_set import TaskSet

NAMES_WAIT_SECONDS_MAX = 4.0
"""Resolvers give up after 5 s."""

log = structlog.get_logger(__name__)

type _Failures = list[SwarmletError | OSError]


class _Stage(Coalescer):
    """One stage of applying tables, with the outcome of its last run."""

    def __init__(self, update: Callable[[], Awaitable[None]], node_id: str) -> None:
        super().__init__(update)
        self.resets = Resets(node_id)
        self.table: EndpointTable | None = None
        self.failures: _Failures = []

    def has(self, table: EndpointTable | None) -> bool:
        """Whether this stage has applied the table to the kernel, as far as is known."""
        return self.table is table and not self.failures


class Reconciler:
    """Applies endpoint tables to the kernel, and repairs drift.

    Use it from one event loop. Until the first table, everything stays as the previous daemon left it.
    """

    def __init__(
        self,
        attachments: Attachments,
        overlays: Overlays,
        ports: PublishedPorts,
        sandboxes: Sandboxes,
        *,
        node_id: str,
        address: IPv4Address,
        without_encryption: str,
        balances_ipv6: bool,
        data_path: DataPath | None = None,
    ) -> None:
        self.repaired: Counter[str] = Counter()
        self.sync_seconds = Histogram()
        self.table: EndpointTable | None = None
        """The newest table."""
        self.in_overlays: EndpointTable | None = None
        """The newest table whose peers have been written to the overlays, as far as the kernel took them."""
        self.error = ""
        """What the kernel refuses at the moment."""
        self.without_encryption = without_encryption
        """Why this kernel cannot encrypt; empty if it can."""
        self._attachments = attachments
        self._overlays = overlays
        self._ports = ports
        self._sandboxes = sandboxes
        self._node_id = node_id
        self._address = address
        self._data_path = data_path
        self._mtus: dict[Path, dict[str, int]] = {}
        """The MTUs that interfaces were given to match the data path, by namespace and MAC address."""
        self._reader = Reader(without_ipv6=not balances_ipv6)
        self._overlay_reader = OverlayReader(node_id)
        self._desired: DesiredState | None = None
        """That of `in_overlays`."""
        self._keys: EncryptionKeys | None = None
        self._peer_stage = _Stage(self._update_peers, node_id)
        self._port_stage = _Stage(self._update_ports, node_id)
        self._caller_stage = _Stage(self._update_callers, node_id)
        self._stages = self._peer_stage, self._port_stage, self._caller_stage
        self._table_synced = asyncio.Event()
        self._changing_overlays = asyncio.Lock()
        self._repairing = asyncio.Lock()
        self._needs_full_check = False
        self._specs: Sequence[OverlaySpec] = ()
        self.ingress_attachment: IngressNetwork | None = None
        """This node's own attachment to the ingress network."""
        self._created: set[str] = set()
        """Ids of the wanted networks whose overlays are in the kernel, unless it has refused them."""
        self._named: set[str] = set()
        """Ids of the networks whose names are answered."""
        self._are_overlays_due = False
        self._background = TaskSet()

    @property
    def networks(self) -> set[str]:
        """Ids of the networks that containers can join."""
        return self._created & self._named

    @property
    def address(self) -> IPv4Address:
        """The node's own address for VXLAN packets."""
        return self._address if self._data_path is None else self._data_path.address or NO_ADDRESS

    async def remember(self, table: EndpointTable) -> None:
        """Serves DNS from the previous daemon's last table, until a newer one arrives."""
        for stage in self._stages:
            stage.resets.table = table
        self._sandboxes.answer((await in_thread(self._reader.read, table)).names)

    async def sync(self) -> None:
        """Applies the newest table. Tries everything before it raises the first failure."""
        await self._peer_stage.run()
        await asyncio.gather(self._port_stage.run(), self._caller_stage.run())
        for failure in self._update_failures():
            raise failure

    async def until_names_are_current(self) -> None:
        """Waits until containers have the newest table, but not so long that their lookups would fail."""

        async def sync_callers() -> None:
            await self._peer_stage.run()
            await self._caller_stage.run()

        await asyncio.wait([self._background.spawn(sync_callers())], timeout=NAMES_WAIT_SECONDS_MAX)

    async def repair_changed(self) -> None:
        """Repairs the namespaces in which something has changed, or all of them after a failure."""
        if self.table is None:
            return
        watches = [sandbox.watch for sandbox in self._sandboxes.opened()]
        changed = await poll_watches([*watches, *self._overlays.watches(), *self._ports.watches()])
        self._overlays.forget_mtus()
        if self._ports.has_waiting_ports:
            changed.update(self._ports.watches())
        if self._needs_full_check:
            await self.repair()
        # Keys wear out with the packets sent, which no event announces.
        elif changed or any(spec.encrypted for spec in self._specs):
            await self.repair(only=changed)

    async def repair(
        self, *, only: Collection[NamespaceWatch] | None = None, faults: Drift | None = None
    ) -> None:
        """Applies the newest table, and repairs what other programs have changed. Raises as `sync`.

        `only`: the watches of the namespaces to check. `faults` collects what differed.
        """
        async with self._repairing:
            failures: _Failures = []
            with suppress(SwarmletError, OSError):
                await self.sync()
            if self.in_overlays is None:
                return
            began = time.perf_counter()
            self._needs_full_check &= only is not None
            with self._collecting(failures):
                if faults is not None and self._peer_stage.has(self.table):
                    async with self._changing_overlays:
                        faults.overlays = await self._overlays.compare(self._current_specs())
                await self._sync_overlays(verify=True, only=only)
            checks_ports = only is None or any(watch in only for watch in self._ports.watches())
            ports = {"published_port": await self._repair_ports(failures) if checks_ports else 0}
            checked = [
                sandbox for sandbox in self._sandboxes.opened() if only is None or sandbox.watch in only
            ]
            self._count([*await self._sandboxes.repair(checked), ({}, ports)], failures, faults)
            self.sync_seconds.observe(time.perf_counter() - began)
            if self._update_failures():
                with self._collecting(failures):
                    await self.sync()
            if failures:
                self._set_error(str(failures[0]))
                raise failures[0]
            if not self._needs_full_check:
                self._set_error("")

    async def until(self, condition: Callable[[], bool], seconds_max: float) -> bool:
        """Waits until the condition holds, checking after each applied table. Returns False on timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds_max):
                while not condition():
                    self._table_synced.clear()
                    await self._table_synced.wait()
        return condition()

    def other_subnets(self, endpoint: Endpoint) -> list[IPNetwork]:
        """Returns the subnets of the endpoint's network to which its own addresses give it no route."""
        network = self.table.networks.get(endpoint.network_id) if self.table is not None else None
        own_subnets = [ip_interface(text).network for text in (endpoint.address, endpoint.address6) if text]
        versions = {subnet.version for subnet in own_subnets}
        subnets = subnets_of(network) if network is not None else ()
        return [subnet for subnet in subnets if subnet.version in versions and subnet not in own_subnets]

    def is_known(self, joined: Endpoint) -> bool:
        """Whether the managers know of the container with this endpoint."""
        desired = self._sandboxes.intended
        return desired is not None and desired.has(joined.network_id, self._node_id, joined.ip)

    async def close(self) -> None:
        """Cancels the background work, after waiting for a running change of the overlays."""
        async with self._changing_overlays:
            await self._background.cancel()
        for stage in self._stages:
            await stage.resets.close()

    async def clear(self) -> None:
        """Takes everything out of the kernel."""
        async with self._repairing, self._peer_stage.lock, self._port_stage.lock, self._caller_stage.lock:
            await self.close()
            self.table = self.in_overlays = self._desired = self._sandboxes.intended = (
                self.ingress_attachment
            ) = None
            for stage in self._stages:
                stage.table = stage.resets.table = None
                stage.failures = []
            self._specs, self._created, self._are_overlays_due = (), set(), False
            for joined in self._attachments.all():
                await self._sandboxes.exit(joined)
            await self._attachments.remove([joined.endpoint for joined in self._attachments.all()])
            await self._ports.remove()
            await self._overlays.admit(None)
            await self._overlays.sync(())

    async def _update_peers(self) -> None:
        """Applies the newest table to the overlays."""
        stage, table = self._peer_stage, self.table
        if table is None or stage.has(table):
            return
        with self._applying(stage, table) as failures:
            desired, self._specs = await in_thread(self._read, table)
            self._keys = desired.encryption_keys()
            with self._collecting(failures):
                # First, so that a new node's responses pass as soon as requests are sent to it.
                await self._admit_nodes(table)
            attachment = own_attachment(table, self._node_id)
            # The ports of an older table would plug the node in at its former address again.
            async with nullcontext() if attachment == self.ingress_attachment else self._port_stage.lock:
                with self._collecting(failures):
                    await self._update_overlays(table, attachment)
                self.in_overlays, self._desired = table, desired

    async def _update_ports(self) -> None:
        """Applies the table that the overlays have to the published ports."""
        stage, table = self._port_stage, self.in_overlays
        if table is None or stage.has(table):
            return
        with self._applying(stage, table) as failures:
            holders = [] if self._ports.namespace is None else [Holder(self._ports.run, [table.ingress_id])]
            ending = await stage.resets.find(table, holders)
            with self._collecting(failures):
                await self._ports.sync(table, verify=False)
            await stage.resets.end(ending)

    async def _update_callers(self) -> None:
        """Applies the table that the overlays have to the containers' balancers, and then to their names."""
        stage, desired = self._caller_stage, self._desired
        if desired is None or stage.has(desired.table):
            return
        with self._applying(stage, desired.table) as failures:
            holders = [
                Holder(sandbox.run, list(sandbox.callers), sandbox.waiting_sockets, has_forwarded_any)
                for sandbox in self._sandboxes.established()
            ]
            ending = await stage.resets.find(desired.table, holders)
            self._sandboxes.intended = desired
            self._count(await self._sandboxes.sync(), failures)
            # Only now: conntrack would keep connections to an address that is not balanced yet as they are.
            self._sandboxes.answer(desired.names)
            # Containers that join these networks from now on find their names.
            self._named = set(desired.table.networks)
            self._table_synced.set()
            await stage.resets.end(ending)

    @contextmanager
    def _applying(self, stage: _Stage, table: EndpointTable) -> Iterator[_Failures]:
        """Yields a list for the failures of one run of the stage, and then records its outcome."""
        began = time.perf_counter()
        failures: _Failures = []
        stage.table = None
        yield failures
        self.sync_seconds.observe(time.perf_counter() - began)
        had_set_error = self.error in map(str, stage.failures)
        stage.table, stage.failures = table, failures
        if failures or had_set_error:
            self._set_error(next(map(str, self._update_failures()), ""))

    def _update_failures(self) -> _Failures:
        return [failure for stage in self._stages for failure in stage.failures]

    async def _admit_nodes(self, table: EndpointTable) -> None:
        """Updates the frame filter if the nodes or its setting have changed."""
        before = self.in_overlays
        if before is None or (before.nodes, before.overlay_filter) != (table.nodes, table.overlay_filter):
            senders = await in_thread(Senders.of, table.nodes.values(), only_nodes=table.overlay_filter)
            await self._overlays.admit(senders)

    async def _update_overlays(self, table: EndpointTable, attachment: IngressNetwork | None) -> None:
        """Updates the overlays that carry traffic, and leaves the others to the background."""
        previous_attachment, self.ingress_attachment = self.ingress_attachment, attachment
        network_ids = {spec.network_id for spec in self._specs}
        is_same = network_ids == self._created and not self._changing_overlays.locked()
        # Containers that join a network that is removed now have to wait until it exists again.
        self._created &= network_ids
        joined = {endpoint.network_id for endpoint in self._attachments.all() if endpoint.sandbox}
        in_use = {table.ingress_id, *self._created, *joined}
        specs, keys = self._current_specs(), self._keys
        try:
            if self.in_overlays is None or not await self._overlays.update_peers(specs, in_use, keys):
                await self._sync_overlays(verify=False)
            elif not is_same and not self._are_overlays_due:
                self._are_overlays_due = True
                self._background.spawn(self._create_and_remove_overlays())
        finally:
            if previous_attachment is not None and previous_attachment != self.ingress_attachment:
                await self._release(previous_attachment)

    async def _release(self, attachment: IngressNetwork) -> None:
        """Removes the overlay's port for a former address of this node, unless a container has it now."""
        if attachment.address.ip not in self._attachments.addresses().get(attachment.network_id, ()):
            await self._overlays.detach(attachment.network_id, mac_of(attachment.address.ip))

    async def _create_and_remove_overlays(self) -> None:
        failures: _Failures = []
        with self._collecting(failures):
            await self._sync_overlays(verify=False)
        if failures:
            self._set_error(str(failures[0]))

    async def _repair_ports(self, failures: _Failures) -> int:
        """Repairs the published ports, and returns the number of repairs. Adds errors to `failures`."""
        repaired = 0
        with self._collecting(failures):
            repaired += await self._ports.repair_host()
        with self._collecting(failures):
            async with self._port_stage.lock:
                # A newer table's lost connections must be found before its ports are written.
                await self._update_ports()
                assert self._port_stage.table is not None
                repaired += await self._ports.sync(self._port_stage.table, verify=True)
        return repaired

    def _count(self, outcomes: Sequence[Synced], failures: _Failures, faults: Drift | None = None) -> None:
        """Adds the outcomes to the counts of repairs and to `faults`, or else to `failures`."""
        for callers, outcome in outcomes:
            with self._collecting(failures):
                if isinstance(outcome, BaseException):
                    raise outcome
                self.repaired.update({kind: count for kind, count in outcome.items() if count})
                if faults is not None:
                    faults.drift.append((callers, outcome))

    @contextmanager
    def _collecting(self, failures: _Failures) -> Iterator[None]:
        """Collects what the kernel refuses instead of raising it. The next repair then checks everything."""
        try:
            yield
        except Exception as error:
            self._needs_full_check = True
            if not isinstance(error, SwarmletError | OSError):
                raise
            failures.append(error)

    def _read(self, table: EndpointTable) -> tuple[DesiredState, list[OverlaySpec]]:
        """Returns the desired state and the overlays that follow from the table. Blocking."""
        desired = self._reader.read(table)
        if self._ports.uses_kernel:
            desired = replace(desired, return_addresses=return_addresses(table))
        specs = self._overlay_reader.read(desired)
        # If this kernel cannot encrypt, trying it would only hold up the other networks.
        return desired, [spec for spec in specs if not (self.without_encryption and spec.encrypted)]

    def _current_specs(self) -> list[OverlaySpec]:
        """Returns the newest table's overlays, with what is attached to them now."""
        attached = self._attachments.addresses()
        if self.ingress_attachment is not None:
            attached.setdefault(self.ingress_attachment.network_id, set()).add(
                self.ingress_attachment.address.ip
            )
        return [
            replace(spec, attachments=frozenset(map(mac_of, attached.get(spec.network_id, ()))))
            for spec in self._specs
        ]

    async def _sync_overlays(self, *, verify: bool, only: Collection[NamespaceWatch] | None = None) -> None:
        """Makes all overlays match their specs, and restores interfaces that containers have lost."""
        async with self._changing_overlays:
            self._are_overlays_due = False
            specs, keys = self._current_specs(), self._keys
            if self._data_path is not None:
                self._overlays.use_data_path(self._data_path.source, self._data_path.mtu)
            before = set(self._attachments.all())
            try:
                repairs = await self._overlays.sync(
                    specs, underlay=self.address, keys=keys, verify=verify, only=only
                )
            finally:
                self._created = {spec.network_id for spec in specs} & {
                    spec.network_id for spec in self._specs
                }
                self._table_synced.set()
            self.repaired.update(repairs.drift)
            # A container that has joined meanwhile had no interface to lose.
            unchanged = before.intersection(self._attachments.all())
            again = await plug_in_again(self._overlays.attach, repairs.lost, unchanged, self.other_subnets)
            self.repaired.update({"interface": again} if again else {})
            if self._data_path is not None and verify:
                await self._update_mtus(specs)

    async def _update_mtus(self, specs: Sequence[OverlaySpec]) -> None:
        """Updates the containers' MTUs: they may be older than the data path, or than its present MTU."""
        mtus = {spec.network_id: await self._overlays.mtu(spec) for spec in specs}
        # With a lower MTU, even for a moment, Linux deletes an interface's IPv6 addresses.
        interfaces = [
            (
                Path(endpoint.sandbox),
                endpoint.network_id,
                endpoint.ip,
                IPV6_MTU_MIN if endpoint.address6 else 0,
            )
            for endpoint in self._attachments.all()
            if endpoint.sandbox
        ]
        if self.table is not None and (attachment := own_attachment(self.table, self._node_id)) is not None:
            interfaces.append(
                (Names.of(self._node_id).namespace, attachment.network_id, attachment.address.ip, 0)
            )
        desired: dict[Path, dict[str, int]] = {}
        for sandbox, network_id, address, mtu_min in interfaces:
            if network_id in mtus and is_sandbox(sandbox):
                desired.setdefault(sandbox, {})[mac_of(address)] = max(mtus[network_id], mtu_min)
        for sandbox, mtu_by_mac in desired.items():
            if self._mtus.get(sandbox) != mtu_by_mac:
                await asyncio.to_thread(set_mtus, sandbox, mtu_by_mac)
        self._mtus = desired

    def _set_error(self, error: str) -> None:
        """Sets `error`, and logs a new error or the recovery from one."""
        if error and error != self.error:
            log.error("cannot set up the cluster's networks in the kernel, trying again", error=error)
        elif self.error and not error:
            log.info("the cluster's networks are set up in the kernel again")
        self.error = error
