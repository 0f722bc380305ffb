"""The node's containers on cluster networks: service addresses and names work in each of them.

The driver adds and removes containers as the engine plugs them in and out. The reconciler hands over
what every new endpoint table means for them.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address
from itertools import product
from pathlib import Path

import structlog

from swarmlet.api.errors import NotFound, SwarmletError
from swarmlet.api.networks import ENGINE_ROUTER
from swarmlet.network.attachments import Attachments, Endpoint
from swarmlet.network.desired_state import DesiredState
from swarmlet.network.dns.names import NameTable
from swarmlet.network.dns.responder import Responder
from swarmlet.network.dns.upstream import Nameserver, Upstream, node_nameservers
from swarmlet.network.netlink.namespaces import is_sandbox
from swarmlet.network.proxy.backends import DRAIN_SECONDS
from swarmlet.network.sandbox import Sandbox, SandboxSpec
from swarmlet.network.threads import AT_ONCE_MAX, NFTABLES_AT_ONCE_MAX, in_thread, limited
from swarmlet.network.traffic import Traffic
from swarmlet.network.virtual_services import Address, Balancer
from swarmlet.util.task_set import TaskSet

type Synced = tuple[Mapping[str, IPv4Address], Mapping[str, int] | BaseException]
"""A container's addresses, by network, and what `Sandbox.sync` returned or raised for it."""

APPEAR_TIMEOUT_SECONDS = 120.0
"""How long the engine may take to make a container's namespace, before the container counts as gone."""
_POLL_SECONDS = 0.005
_OVERDUE_POLL_SECONDS = 0.1
OPEN_TIMEOUT_SECONDS = 10.0
"""How long a join waits for a sandbox that does not open. The engine gives a plugin's call 30 s."""
OPEN_AGAIN_SECONDS = 5.0
"""How long to wait after the kernel refused to let this process into a container's namespace."""

log = structlog.get_logger(__name__)


class Sandboxes:
    """The sandboxes of all attached containers on this node. Use it from one event loop."""

    def __init__(
        self,
        attachments: Attachments,
        *,
        node_id: str,
        make_balancer: Callable[[], Balancer],
        rng: random.Random,
        standalone_changed: Callable[[], None],
    ) -> None:
        self.intended: DesiredState | None = None
        """The desired state from the newest table. Service addresses follow with the next `sync`; names
        with `answer`, once the addresses work."""
        self._attachments = attachments
        self._node_id = node_id
        self._make_balancer = make_balancer
        self._standalone_changed = standalone_changed
        self._responder = Responder(rng)
        self.dns_counts = self._responder.counts
        self._upstream = Upstream(rng=rng)
        self._nameservers: Sequence[Nameserver] = ()
        self._by_path: dict[str, Sandbox] = {}
        self._expected_until: dict[str, float] = {}
        """By sandbox that is not open yet: the deadline for its namespace, in the loop's time."""
        self._joined: dict[tuple[str, str], Endpoint] = {}
        """By sandbox and network id."""
        self._new_task_paths: set[str] = set()
        """The sandboxes whose programs did not run before this process plugged them in."""
        self._opening: dict[str, asyncio.Task[None]] = {}
        self._traffic = VipTraffic()
        self._drain_until: dict[IPv4Address, float] = {}
        self._background = TaskSet()

    def answer(self, names: NameTable) -> None:
        """Switches the containers' DNS responder to this name table."""
        self._responder.use(names)

    async def read_nameservers(self) -> None:
        """Reads the node's own nameservers, which answer for names outside of the cluster."""
        self._nameservers = await asyncio.to_thread(node_nameservers)

    def restore(self, joined: Endpoint) -> None:
        """Takes over a container that an earlier daemon attached. It counts as gone without a namespace."""
        self._background.spawn(self._first_sync(self._admit(joined)))

    def enter(self, joined: Endpoint, until_current: Callable[[], Awaitable[object]]) -> None:
        """Makes service addresses and names work in the container as soon as its namespace exists.

        Its DNS queries wait until the addresses work, and until `until_current` has returned.
        """
        if joined.sandbox not in self._by_path and not joined.is_guest:
            self._new_task_paths.add(joined.sandbox)
        sandbox = self._admit(joined)
        if not sandbox.is_open:
            self._expected_until[joined.sandbox] = asyncio.get_running_loop().time() + APPEAR_TIMEOUT_SECONDS

        async def plug_in() -> None:
            with sandbox.holding_queries():
                await asyncio.gather(self._first_sync(sandbox), until_current())

        self._background.spawn(plug_in())

    async def until_open(self, path: str) -> None:
        """Waits until the container's DNS queries reach this process, if its namespace exists already.

        Since version 28 the engine creates it before it joins the networks, and then starts the program.
        """
        opening = self._opening.get(path)
        if opening is not None and is_sandbox(Path(path)):
            await asyncio.wait([opening], timeout=OPEN_TIMEOUT_SECONDS)

    def _admit(self, joined: Endpoint) -> Sandbox:
        """Adds the endpoint to its container's sandbox and returns that. A new one begins to open."""
        sandbox = self._by_path.get(joined.sandbox)
        if sandbox is None:
            sandbox = self._by_path[joined.sandbox] = Sandbox(
                Path(joined.sandbox),
                make_balancer=self._make_balancer,
                responder=self._responder,
                upstream=self._upstream,
                nameservers=lambda: self._nameservers if joined.asks_others else (),
                takes_names=joined.is_guest,
            )
            self._opening[joined.sandbox] = self._background.spawn(self._begin(sandbox))
        self._joined[joined.sandbox, joined.network_id] = joined
        sandbox.admit(joined.network_id, joined.ip, joined.ip6)
        return sandbox

    async def exit(self, joined: Endpoint) -> None:
        """Takes a container off a network, and releases its sandbox if that was the last."""
        self._joined.pop((joined.sandbox, joined.network_id), None)
        sandbox = self._by_path.get(joined.sandbox)
        if sandbox is None:
            return
        sandbox.forget_network(joined.network_id)
        if sandbox.callers:
            self._background.spawn(self._first_sync(sandbox))
            return
        del self._by_path[joined.sandbox], self._opening[joined.sandbox]
        self._new_task_paths.discard(joined.sandbox)
        self._expected_until.pop(joined.sandbox, None)
        if joined.is_guest:
            # The container may still be running, after "docker network disconnect".
            await sandbox.clear()
        else:
            await sandbox.close()

    def is_gone(self, path: str) -> bool:
        """Whether the container has ended: its namespace is not there, and not expected either."""
        sandbox = self._by_path.get(path)
        return not self._is_expected(path) and not is_sandbox(sandbox.path if sandbox else Path(path))

    def opened(self) -> list[Sandbox]:
        return [sandbox for sandbox in self._by_path.values() if sandbox.is_open]

    def established(self) -> list[Sandbox]:
        """Returns the open sandboxes, except those of tasks that are just being plugged in or out."""
        return [sandbox for sandbox in self.opened() if not self._is_being_plugged(sandbox)]

    async def sync(self) -> list[Synced]:
        """Updates the virtual IPs in outdated containers, except those being plugged in or out."""
        opened = self.established()
        outdated = await in_thread(
            lambda: [sandbox for sandbox in opened if sandbox.written != self._spec_for(sandbox)]
        )
        return await self._sync_all(outdated, partial(self._sync_one, verify=False))

    async def repair(self, sandboxes: Iterable[Sandbox]) -> list[Synced]:
        """Checks and repairs these containers one by one, so that a `sync` meets few of the checks."""
        check = partial(self._sync_one, verify=True)
        return [synced for sandbox in sandboxes for synced in await self._sync_all([sandbox], check)]

    def _is_being_plugged(self, sandbox: Sandbox) -> bool:
        """Whether the sandbox belongs to a new task and is in the sync that follows a join or leave."""
        return sandbox.is_beginning and str(sandbox.path) in self._new_task_paths

    async def _sync_all(
        self, sandboxes: Sequence[Sandbox], sync_one: Callable[[Sandbox], Awaitable[Mapping[str, int]]]
    ) -> list[Synced]:
        """Syncs the sandboxes concurrently. Returns the outcomes, except errors of ended containers."""
        at_once = AT_ONCE_MAX if any(sandbox.has_ipvs for sandbox in sandboxes) else NFTABLES_AT_ONCE_MAX
        outcomes = await asyncio.gather(*map(limited(sync_one, at_once), sandboxes), return_exceptions=True)
        return [
            (dict(sandbox.callers), outcome)
            for sandbox, outcome in zip(sandboxes, outcomes, strict=True)
            if not isinstance(outcome, SwarmletError | OSError) or is_sandbox(sandbox.path)
        ]

    async def repair_names(self) -> None:
        """Redirects the containers' DNS queries to this process again. Failures wait for the next repair."""
        await asyncio.gather(*map(limited(Sandbox.repair_names), self.opened()), return_exceptions=True)

    async def wait_for_connections(self) -> None:
        """Returns when the draining tasks on this node have no connections, or DRAIN_SECONDS have passed.

        Other nodes may send new ones for a moment longer, so only lasting quiet counts.
        """
        if self.intended is None:
            return
        draining = self.intended.draining(self._node_id)
        until = asyncio.get_running_loop().time() + DRAIN_SECONDS
        self._drain_until = {address: self._drain_until.get(address, until) for address in draining}
        await asyncio.gather(
            *(
                sandbox.wait_for_connections(max(self._drain_until[address] for address in addresses))
                for sandbox in self._by_path.values()
                if (addresses := draining.intersection(sandbox.callers.values()))
            )
        )

    async def traffic(self) -> Mapping[tuple[str, str], Traffic]:
        """Returns the traffic totals of virtual IPs, by service and network name."""
        return {} if self.intended is None else await self._traffic.traffic(self.opened(), self.intended)

    async def close(self) -> None:
        """Closes all sandboxes. What is in their kernel tables stays, for a successor to take over."""
        await self._background.cancel()
        await asyncio.gather(*(sandbox.close() for sandbox in self._by_path.values()))

    def _is_expected(self, path: str) -> bool:
        deadline = self._expected_until.get(path)
        return deadline is not None and asyncio.get_running_loop().time() < deadline

    async def _open(self, sandbox: Sandbox) -> None:
        """Opens the sandbox once its namespace exists. Retries until the container leaves all networks.

        There is no timeout: as long as a container is attached, the engine can still start it.
        """
        path = str(sandbox.path)
        while self._by_path.get(path) is sandbox:
            if not is_sandbox(sandbox.path):
                # The engine mounts it at a moment that no event announces.
                await asyncio.sleep(_POLL_SECONDS if self._is_expected(path) else _OVERDUE_POLL_SECONDS)
                continue
            try:
                await sandbox.open()
                return
            except (SwarmletError, OSError) as error:
                log.error("service names do not work in a container", sandbox=path, error=str(error))
            finally:
                self._expected_until.pop(path, None)
            # This process may have too many files open just now.
            await asyncio.sleep(OPEN_AGAIN_SECONDS)

    async def _begin(self, sandbox: Sandbox) -> None:
        """Opens a new sandbox, or releases it if its container has left."""
        await self._open(sandbox)
        path = str(sandbox.path)
        if any(joined.is_guest and joined.sandbox == path for joined in self._attachments.all()):
            # By now the engine knows which container the namespace belongs to.
            self._standalone_changed()
        current = self._by_path.get(path)
        if current is None:
            # The container has left the cluster's networks meanwhile, and may still be running.
            await sandbox.clear()
        elif current is not sandbox:
            await sandbox.close()
        else:
            await sandbox.watch_interfaces(lambda: self._background.spawn(self._first_sync(sandbox)))

    async def _first_sync(self, sandbox: Sandbox) -> None:
        """Syncs a sandbox whose networks or interfaces have changed, once it is open."""
        if not sandbox.is_open and (opening := self._opening.get(str(sandbox.path))):
            await asyncio.wait([opening])
        desired = self.intended
        if desired is None:
            return
        await sandbox.begin(partial(self._spec_for, sandbox))
        # `sync` may have skipped it meanwhile. A failure is left to the next repair.
        if self.intended is not desired:
            with suppress(SwarmletError, OSError):
                await self._sync_one(sandbox, verify=False)

    async def _sync_one(self, sandbox: Sandbox, *, verify: bool) -> Mapping[str, int]:
        """Syncs the sandbox and returns its repairs. Ignores failures while its first sync is running."""
        try:
            return await sandbox.sync(partial(self._spec_for, sandbox), verify=verify)
        except SwarmletError, OSError:
            if not sandbox.is_beginning:
                raise
            # The task is still starting: the shutdown of other tasks must not wait for it.
            return {}

    def _spec_for(self, sandbox: Sandbox) -> SandboxSpec:
        desired = self.intended
        if desired is None:
            return SandboxSpec()
        callers = dict(sandbox.callers)
        callers.pop(desired.table.ingress_id, None)
        services = desired.virtual_services(callers, dict(sandbox.callers6))
        joined = self._joined.get((str(sandbox.path), desired.table.ingress_id))
        if joined is None or joined.service_id == ENGINE_ROUTER:
            return SandboxSpec(services)
        return SandboxSpec(
            services,
            joined.interface,
            desired.return_addresses,
            desired.target_ports(joined.ip, joined.service_id),
            desired.preserves_ipv6(self._node_id, joined.ip, joined.service_id),
        )


class VipTraffic:
    """Traffic between the node's containers and services, by virtual IP.

    The kernel counts it in each container's namespace. Here it is added up, so that a service's totals remain
    when a container ends.
    """

    def __init__(self) -> None:
        self._totals: dict[tuple[str, str], Traffic] = {}

    async def traffic(
        self, sandboxes: Iterable[Sandbox], desired: DesiredState
    ) -> Mapping[tuple[str, str], Traffic]:
        """Adds the containers' new traffic to the totals, and returns them by service and network name.

        Only services that still exist and have had traffic are included.
        """
        requested = [sandbox for sandbox in sandboxes if sandbox.is_open]
        responses = await asyncio.gather(*map(limited(_read_traffic), requested))
        if not self._totals and not any(responses):
            # Always so with a balancer that has no counters.
            return {}
        service_by_vip = await asyncio.to_thread(desired.virtual_ips)
        for sandbox, response in zip(requested, responses, strict=True):
            for network_id, (address, traffic) in product(sandbox.callers, response.items()):
                key = service_by_vip.get((network_id, address))
                if key is not None:
                    self._totals[key] = self._totals.get(key, Traffic()).plus(traffic)
        existing = set(service_by_vip.values())
        self._totals = {key: total for key, total in self._totals.items() if key in existing}
        return self._totals


async def _read_traffic(sandbox: Sandbox) -> Mapping[Address, Traffic]:
    """Returns the container's traffic by virtual IP since the last read; nothing if that fails."""
    try:
        return await sandbox.called()
    except NotFound:
        # The container ended meanwhile.
        return {}
    except SwarmletError as error:
        path = str(sandbox.path)
        log.warning("cannot count a container's traffic to services", sandbox=path, error=str(error))
        return {}
