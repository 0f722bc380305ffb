"""Makes the node's kernel match the newest endpoint table: overlays, service addresses, published ports."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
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
from swarmlet.network.netlink.namespaces import is_sandbox
from swarmlet.network.overlay.data_path import NO_ADDRESS, DataPath
from swarmlet.network.overlay.mtu import set_mtus
from swarmlet.network.overlay.overlays import Overlays
from swarmlet.network.overlay_spec import EncryptionKeys, OverlaySpec, mac_of
from swarmlet.network.reattach import plug_in_again
from swarmlet.network.sandboxes import Sandboxes, Synced
from swarmlet.network.table import EndpointTable
from swarmlet.util.histogram import Histogram

log = structlog.get_logger(__name__)


class Reconciler:
    """One event loop. Until the first table, everything stays as a predecessor left it."""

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
        self.networks: set[str] = set()
        """Ids of the networks whose overlays are in the kernel."""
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
        self._taken_up: EndpointTable | None = None
        """The table that the kernel matches, as far as is known."""
        self.resets = Resets(node_id)
        self._table_synced = asyncio.Event()
        self._syncing = asyncio.Lock()

    @property
    def address(self) -> IPv4Address:
        """The node's own address for VXLAN packets."""
        return self._address if self._data_path is None else self._data_path.address or NO_ADDRESS

    async def remember(self, table: EndpointTable) -> None:
        """Answers names from a predecessor's last table until there is a newer one."""
        self.resets.table = table
        self._sandboxes.answer((await asyncio.to_thread(self._read, table)).names)

    async def sync(self, *, verify: bool, faults: Drift | None = None) -> None:
        """Applies the newest table; with `verify`, also finds and repairs what other programs have changed.

        Tries everything before it raises the first failure. `faults` collects what differed.
        """
        async with self._syncing:
            table = self.table
            if table is None or (table is self._taken_up and not verify):
                # If several tables came meanwhile, an earlier call has already applied the newest.
                return
            began = time.perf_counter()
            matched = self._taken_up is table
            self._taken_up = None
            ending = await self.resets.find(table, self._holders(table))
            desired = self._sandboxes.intended
            if desired is None or desired.table is not table:
                desired = self._sandboxes.intended = await asyncio.to_thread(self._read, table)
            specs = await self._overlay_specs(desired)
            # Containers that join a network that is removed now have to wait until it exists again.
            self.networks &= {spec.network_id for spec in specs}
            failures: list[SwarmletError | OSError] = []
            try:
                if faults is not None and matched:
                    faults.overlays = await self._overlays.compare(specs)
                await self._sync_overlays(specs, desired.encryption_keys(), verify=verify)
            except (SwarmletError, OSError) as error:
                failures.append(error)
            self.in_overlays = table
            (ports,), containers = await asyncio.gather(
                asyncio.gather(self._ports.sync(table, verify=verify), return_exceptions=True),
                self._sync_containers(desired.names, {spec.network_id for spec in specs}, verify=verify),
            )
            await self.resets.end(ending)
            published = ports if isinstance(ports, BaseException) else {"published_port": ports}
            for callers, outcome in (*containers, ({}, published)):
                if isinstance(outcome, SwarmletError | OSError):
                    failures.append(outcome)
                elif isinstance(outcome, BaseException):
                    raise outcome
                else:
                    self.repaired.update({kind: count for kind, count in outcome.items() if count})
                    if faults is not None:
                        faults.drift.append((callers, outcome))
            self.sync_seconds.observe(time.perf_counter() - began)
            self._report(str(failures[0]) if failures else "")
            if failures:
                raise failures[0]
            self._taken_up = table

    async def until(self, is_so: Callable[[], bool], seconds_max: float) -> bool:
        """Waits until `is_so`, checked whenever a table was applied; False if that takes too long."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds_max):
                while not is_so():
                    self._table_synced.clear()
                    await self._table_synced.wait()
        return is_so()

    def is_known(self, joined: Endpoint) -> bool:
        """Whether the managers know of the container."""
        desired = self._sandboxes.intended
        return desired is not None and desired.has(joined.network_id, self._node_id, joined.ip)

    async def clear(self) -> None:
        """Takes everything out of the kernel."""
        async with self._syncing:
            self.table = self.in_overlays = self._taken_up = self._sandboxes.intended = None
            self.resets.table = None
            await self.resets.close()
            self.networks.clear()
            for joined in self._attachments.all():
                await self._sandboxes.exit(joined)
            await self._attachments.remove([joined.endpoint for joined in self._attachments.all()])
            await self._ports.remove()
            await self._overlays.sync(())

    def _holders(self, table: EndpointTable) -> list[Holder]:
        holders = [Holder(sandbox.run, list(sandbox.callers)) for sandbox in self._sandboxes.opened()]
        if self._ports.namespace is not None:
            holders.append(Holder(self._ports.run, [table.ingress_id]))
        return holders

    async def _sync_containers(self, names: NameTable, networks: set[str], *, verify: bool) -> list[Synced]:
        containers = await self._sandboxes.sync(verify=verify)
        # Only now: conntrack would keep connections to an address that is not balanced yet as they are.
        self._sandboxes.answer(names)
        # Containers that join these networks from now on find their names.
        self.networks = networks
        self._table_synced.set()
        return containers

    def _read(self, table: EndpointTable) -> DesiredState:
        desired = self._reader.read(table)
        return (
            replace(desired, return_addresses=return_addresses(table)) if self._ports.uses_kernel else desired
        )

    async def _overlay_specs(self, desired: DesiredState) -> list[OverlaySpec]:
        attached = self._attachments.addresses()
        place = own_attachment(desired.table, self._node_id)
        if place is not None:
            attached.setdefault(place.network_id, set()).add(place.address.ip)
        specs = await asyncio.to_thread(desired.overlay_specs, self._node_id, attached)
        # If this kernel cannot encrypt, trying it would only hold up the other networks.
        return [spec for spec in specs if not (self.without_encryption and spec.encrypted)]

    async def _sync_overlays(
        self, specs: Sequence[OverlaySpec], keys: EncryptionKeys | None, *, verify: bool
    ) -> None:
        if self._data_path is not None:
            self._overlays.use_data_path(self._data_path.source, self._data_path.mtu)
        repairs = await self._overlays.sync(specs, underlay=self.address, keys=keys, verify=verify)
        self.repaired.update(repairs.drift)
        again = await plug_in_again(self._overlays.attach, repairs.lost, self._attachments.all())
        self.repaired.update({"interface": again} if again else {})
        if self._data_path is not None and verify:
            await self._follow_mtu(specs)

    async def _follow_mtu(self, specs: Sequence[OverlaySpec]) -> None:
        """Updates the containers' MTUs: they may be older than the data path, or than its present MTU."""
        mtus = {spec.network_id: await self._overlays.mtu(spec) for spec in specs}
        ends = [(Path(e.sandbox), e.network_id, e.ip) for e in self._attachments.all() if e.sandbox]
        if self.table is not None and (place := own_attachment(self.table, self._node_id)) is not None:
            ends.append((Names.of(self._node_id).namespace, place.network_id, place.address.ip))
        desired: dict[Path, dict[str, int]] = {}
        for sandbox, network_id, address in ends:
            if network_id in mtus and is_sandbox(sandbox):
                desired.setdefault(sandbox, {})[mac_of(address)] = mtus[network_id]
        for sandbox, of_sandbox in desired.items():
            if self._mtus.get(sandbox) != of_sandbox:
                await asyncio.to_thread(set_mtus, sandbox, of_sandbox)
        self._mtus = desired

    def _report(self, error: str) -> None:
        if error and error != self.error:
            log.error("cannot set up the cluster's networks in the kernel, trying again", error=error)
        elif self.error and not error:
            log.info("the cluster's networks are set up in the kernel again")
        self.error = error
