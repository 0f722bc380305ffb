"""Makes the node's kernel match the newest endpoint table: overlays, service addresses, published ports.

Tasks stop only once all nodes have updated their load balancers, so that work has a lock of its own:

    update    peers of the overlays in use, then balancers, then names; `sync` waits for this alone
    overlays  creates networks for containers that are yet to start, and removes unused ones
    repair    checks the namespaces in which something has changed, one at a time
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from ipaddress import IPv4Address
from pathlib import Path

import structlog

from swarmlet.api.errors import SwarmletError
from swarmlet.network.attachments import Attachments, Endpoint
from swarmlet.network.connections.resets import Holder, Resets
from swarmlet.network.desired_state import DesiredState, Reader
from swarmlet.network.diagnostics.report import Drift
from swarmlet.network.dns.names import NameTable
from swarmlet.network.ingress.namespace import Names
from swarmlet.network.ingress.published_ports import PublishedPorts, own_attachment, return_addresses
from swarmlet.network.ingress.routing_mesh import IngressNetwork
from swarmlet.network.netlink.namespaces import is_sandbox
from swarmlet.network.overlay.data_path import NO_ADDRESS, DataPath
from swarmlet.network.overlay.mtu import set_mtus
from swarmlet.network.overlay.overlays import Overlays
from swarmlet.network.overlay_spec import OverlaySpec, mac_of
from swarmlet.network.reattach import plug_in_again
from swarmlet.network.sandboxes import Sandboxes, Synced
from swarmlet.network.table import EndpointTable
from swarmlet.network.threads import in_thread
from swarmlet.network.watch import NamespaceWatch, poll_watches
from swarmlet.util.histogram import Histogram
from swarmlet.util.task_set import TaskSet

BURST_UPDATES_MIN, BURST_NAMESPACES_MIN = 3, 12
"""So many updates and changed namespaces between two polls are a burst."""
BURST_POLLS_MAX = 8
"""In a lasting burst, one of this many polls checks everything that has changed."""

log = structlog.get_logger(__name__)

_Failures = list[SwarmletError | OSError]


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
        self._applied: EndpointTable | None = None
        """The table that the kernel matches, as far as is known."""
        self.resets = Resets(node_id)
        self._table_synced = asyncio.Event()
        self._updating = asyncio.Lock()
        self._updates_begun = self._last_ended = 0
        self._update_failures: _Failures = []
        self._changing_overlays = asyncio.Lock()
        self._repairing = asyncio.Lock()
        self._needs_full_check = False
        self._updates_at_poll = self._postponed_polls = 0
        self._specs: Sequence[OverlaySpec] = ()
        self.place: IngressNetwork | None = None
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
        self.resets.table = table
        self._sandboxes.answer((await in_thread(self._desired_state, table)).names)

    async def sync(self) -> None:
        """Applies the newest table. Tries everything before it raises the first failure.

        Calls that wait share the next update, so each waits for two at most, however fast tables arrive.
        """
        begun_before = self._updates_begun
        async with self._updating:
            table = self.table
            if table is None or table is self._applied:
                return
            if self._last_ended <= begun_before:
                self._updates_begun += 1
                self._update_failures = await self._update(table)
                self._last_ended = self._updates_begun
            if self._update_failures:
                raise self._update_failures[0]

    async def repair_changed(self) -> None:
        """Repairs the namespaces in which something has changed, or all of them after a failure."""
        if self.table is None:
            return
        watches = [sandbox.watch for sandbox in self._sandboxes.opened()]
        changed = await poll_watches([*watches, *self._overlays.watches(), *self._ports.watches()])
        changed = self._due_during_burst(changed)
        self._overlays.forget_mtus()
        if self._ports.has_waiting_ports:
            changed.update(self._ports.watches())
        if self._needs_full_check:
            await self.repair()
        # Keys wear out with the packets sent, which no event announces.
        elif changed or any(spec.encrypted for spec in self._specs):
            await self.repair(only=changed)

    def _due_during_burst(self, changed: set[NamespaceWatch]) -> set[NamespaceWatch]:
        """Returns the watches to check now. In a burst of updates, containers and overlays wait for its end.

        A failover writes to most of them, and checking those writes would take processors from the starts.
        """
        updates, self._updates_at_poll = self._updates_begun - self._updates_at_poll, self._updates_begun
        is_burst = updates >= BURST_UPDATES_MIN and len(changed) >= BURST_NAMESPACES_MIN
        self._postponed_polls = (self._postponed_polls + 1) % BURST_POLLS_MAX if is_burst else 0
        if not self._postponed_polls:
            return changed
        due = changed.intersection(self._ports.watches())
        for watch in changed - due:
            watch.invalidate()
        return due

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
                if faults is not None and self._applied is self.table:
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
            if self._update_failures:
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

    def is_known(self, joined: Endpoint) -> bool:
        """Whether the managers know of the container."""
        desired = self._sandboxes.intended
        return desired is not None and desired.has(joined.network_id, self._node_id, joined.ip)

    async def close(self) -> None:
        """Cancels the background work, after waiting for a running change of the overlays."""
        async with self._changing_overlays:
            await self._background.cancel()
        await self.resets.close()

    async def clear(self) -> None:
        """Takes everything out of the kernel."""
        async with self._repairing, self._updating:
            await self.close()
            self.table = self.in_overlays = self._applied = self._sandboxes.intended = None
            self.resets.table = self.place = None
            self._specs, self._created, self._are_overlays_due = (), set(), False
            for joined in self._attachments.all():
                await self._sandboxes.exit(joined)
            await self._attachments.remove([joined.endpoint for joined in self._attachments.all()])
            await self._ports.remove()
            await self._overlays.sync(())

    async def _update(self, table: EndpointTable) -> _Failures:
        """Applies the table to overlays, published ports and containers, and returns the failures."""
        began = time.perf_counter()
        self._applied = None
        failures: _Failures = []
        ending = await self.resets.find(table, self._holders(table))
        desired = await in_thread(self._desired_state, table)
        specs = await in_thread(desired.overlay_specs, self._node_id, {})
        # If this kernel cannot encrypt, trying it would only hold up the other networks.
        self._specs = [spec for spec in specs if not (self.without_encryption and spec.encrypted)]
        self._sandboxes.intended = desired
        with self._collecting(failures):
            await self._update_overlays(desired)
        self.in_overlays = table
        await asyncio.gather(
            self._update_ports(table, failures), self._update_containers(desired.names, failures)
        )
        await self.resets.end(ending)
        self.sync_seconds.observe(time.perf_counter() - began)
        if failures:
            self._set_error(str(failures[0]))
        else:
            self._applied = table
            if self.error in map(str, self._update_failures):
                self._set_error("")
        return failures

    async def _update_overlays(self, desired: DesiredState) -> None:
        """Updates the overlays that carry traffic, and leaves the others to the background."""
        former, self.place = self.place, own_attachment(desired.table, self._node_id)
        wanted = {spec.network_id for spec in self._specs}
        is_same = wanted == self._created and not self._changing_overlays.locked()
        # Containers that join a network that is removed now have to wait until it exists again.
        self._created &= wanted
        joined = {endpoint.network_id for endpoint in self._attachments.all() if endpoint.sandbox}
        in_use = {desired.table.ingress_id, *self._created, *joined}
        specs, keys = self._current_specs(), desired.encryption_keys()
        try:
            if self.in_overlays is None or not await self._overlays.update_peers(specs, in_use, keys):
                await self._sync_overlays(verify=False)
            elif not is_same and not self._are_overlays_due:
                self._are_overlays_due = True
                self._background.spawn(self._create_and_remove_overlays())
        finally:
            if former is not None and former != self.place:
                await self._release(former)

    async def _release(self, place: IngressNetwork) -> None:
        """Removes the overlay's port for a former address of this node, unless a container has it now."""
        if place.address.ip not in self._attachments.addresses().get(place.network_id, ()):
            await self._overlays.detach(place.network_id, mac_of(place.address.ip))

    async def _create_and_remove_overlays(self) -> None:
        failures: _Failures = []
        with self._collecting(failures):
            await self._sync_overlays(verify=False)
        if failures:
            self._set_error(str(failures[0]))

    async def _update_ports(self, table: EndpointTable, failures: _Failures) -> None:
        with self._collecting(failures):
            await self._ports.sync(table, verify=False)

    async def _repair_ports(self, failures: _Failures) -> int:
        """Repairs the published ports, and returns the number of repairs. Adds errors to `failures`."""
        repaired = 0
        with self._collecting(failures):
            repaired += await self._ports.repair_host()
        with self._collecting(failures):
            async with self._updating:
                assert self.in_overlays is not None
                repaired += await self._ports.sync(self.in_overlays, verify=True)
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

    def _holders(self, table: EndpointTable) -> list[Holder]:
        """Returns the namespaces that may hold connections: established containers, and ingress."""
        holders = [Holder(sandbox.run, list(sandbox.callers)) for sandbox in self._sandboxes.established()]
        if self._ports.namespace is not None:
            holders.append(Holder(self._ports.run, [table.ingress_id]))
        return holders

    async def _update_containers(self, names: NameTable, failures: _Failures) -> None:
        """Syncs the containers' balancers, and then serves the new DNS names."""
        self._count(await self._sandboxes.sync(), failures)
        # Only now: conntrack would keep connections to an address that is not balanced yet as they are.
        self._sandboxes.answer(names)
        # Containers that join these networks from now on find their names.
        self._named = {spec.network_id for spec in self._specs}
        self._table_synced.set()

    def _desired_state(self, table: EndpointTable) -> DesiredState:
        desired = self._reader.read(table)
        return (
            replace(desired, return_addresses=return_addresses(table)) if self._ports.uses_kernel else desired
        )

    def _current_specs(self) -> list[OverlaySpec]:
        """Returns the newest table's overlays, with what is attached to them now."""
        attached = self._attachments.addresses()
        if self.place is not None:
            attached.setdefault(self.place.network_id, set()).add(self.place.address.ip)
        return [
            replace(spec, attachments=frozenset(map(mac_of, attached.get(spec.network_id, ()))))
            for spec in self._specs
        ]

    async def _sync_overlays(self, *, verify: bool, only: Collection[NamespaceWatch] | None = None) -> None:
        """Makes all overlays match their specs, and restores interfaces that containers have lost."""
        async with self._changing_overlays:
            self._are_overlays_due = False
            assert self._sandboxes.intended is not None
            specs, keys = self._current_specs(), self._sandboxes.intended.encryption_keys()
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
            again = await plug_in_again(self._overlays.attach, repairs.lost, unchanged)
            self.repaired.update({"interface": again} if again else {})
            if self._data_path is not None and verify:
                await self._update_mtus(specs)

    async def _update_mtus(self, specs: Sequence[OverlaySpec]) -> None:
        """Updates the containers' MTUs: they may be older than the data path, or than its present MTU."""
        mtus = {spec.network_id: await self._overlays.mtu(spec) for spec in specs}
        interfaces = [
            (Path(endpoint.sandbox), endpoint.network_id, endpoint.ip)
            for endpoint in self._attachments.all()
            if endpoint.sandbox
        ]
        if self.table is not None and (place := own_attachment(self.table, self._node_id)) is not None:
            interfaces.append((Names.of(self._node_id).namespace, place.network_id, place.address.ip))
        desired: dict[Path, dict[str, int]] = {}
        for sandbox, network_id, address in interfaces:
            if network_id in mtus and is_sandbox(sandbox):
                desired.setdefault(sandbox, {})[mac_of(address)] = mtus[network_id]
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
