"""The cluster's network driver for the node's engine: containers get their endpoints on overlay networks.

`plugin.server` translates the engine's calls into those of `OverlayDriver`. Containers that do not belong to
a task are called standalone containers.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Interface, IPv6Interface
from pathlib import Path

import structlog

from swarmlet.api import networks
from swarmlet.api.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    SwarmletError,
    Unavailable,
)
from swarmlet.network.attachments import Attachments, Endpoint
from swarmlet.network.overlay.overlays import Overlays
from swarmlet.network.overlay_spec import mac_of
from swarmlet.network.plugin.address_book import AddressBook, NetworkAddress
from swarmlet.network.reconciler import Reconciler
from swarmlet.network.sandboxes import Sandboxes

TABLE_TIMEOUT_SECONDS = 15.0
"""How long a container that is plugged in waits until the node has received its network."""
KNOWN_TIMEOUT_SECONDS = 3.0
"""How long a container that no task made waits until the managers know of it."""
UNPLACED_TIMEOUT_SECONDS = 120.0
"""How long the engine may take between announcing a container and plugging it in or forgetting it."""

log = structlog.get_logger(__name__)


@dataclass(eq=False)
class OverlayDriver:
    """Attaches the engine's containers to overlays. For one event loop; raises SwarmletError or OSError.

    Every call may be repeated: the engine does so when it got no answer.
    """

    _attachments: Attachments
    _overlays: Overlays
    _sandboxes: Sandboxes
    _reconciler: Reconciler
    _standalone_changed: Callable[[], None]
    _addresses: AddressBook
    _cut_off_seconds: Callable[[], float]
    _unplaced_since: dict[str, float] = field(default_factory=dict)
    _created: set[str] = field(default_factory=set)
    """The endpoints that the engine has created through this process."""

    async def network_created(self, engine_network: str, options: Mapping[str, str]) -> None:
        """Records a new network of the engine. `options`: those that the network was created with."""
        network_id = options.get(networks.ENGINE_NETWORK_OPTION)
        if not network_id:
            raise InvalidArgument(
                'create networks of this driver with "swarmlet network create", not with the engine'
            )
        has_ipam = networks.ENGINE_IPAM_OPTION in options
        await self._attachments.add_network(engine_network, network_id, has_ipam=has_ipam)

    async def network_removed(self, engine_network: str) -> None:
        await self._attachments.remove_network(engine_network)
        self._standalone_changed()

    async def choose_address(self, network_id: str, *, ipv6: bool) -> str:
        """Returns a free address for a standalone container, with prefix length."""
        await self._until_synced(network_id)
        return await self._addresses.choose(network_id, ipv6=ipv6)

    async def address_released(self, network_id: str, ip: str) -> None:
        """Cancels the reservation of an address that the engine has released."""
        self._addresses.forget_offer(network_id, ip)

    def addresses_in_use(self) -> set[NetworkAddress]:
        return {
            (endpoint.network_id, address)
            for endpoint in self._live_endpoints()
            for address in (endpoint.address, endpoint.address6)
            if address
        }

    async def attach(
        self,
        engine_network: str,
        endpoint: str,
        address: IPv4Interface,
        options: Mapping[str, str],
        address6: IPv6Interface | None = None,
    ) -> str:
        """Notes that a container is to have these addresses on a network. Returns its MAC address."""
        network_id = self._attachments.network_of(engine_network)
        if network_id is None:
            raise NotFound(f"no cluster network is known for the engine's network {engine_network}")
        table = self._reconciler.table
        network = table.networks.get(network_id) if table is not None else None
        if self._reconciler.without_encryption and network is not None and networks.is_encrypted(network):
            raise FailedPrecondition(self._reconciler.without_encryption)
        is_guest = not options.get(networks.ENGINE_TASK_OPTION)
        if is_guest:
            await self._admit(network_id, endpoint, [str(ip) for ip in (address, address6) if ip])
        # An engine that was killed assigns an address again without ever having released it.
        for other in self._attachments.all():
            if other.endpoint != endpoint and (other.network_id, other.ip) == (network_id, address.ip):
                await self.detach(other.endpoint)
        asks = options.get(networks.NAMES_ONLY_OPTION) != "true"
        own6 = str(address6 or "")
        service_id = options.get(networks.ENGINE_SERVICE_OPTION, "")
        self._created.add(endpoint)
        await self._attachments.put(
            Endpoint(endpoint, network_id, str(address), "", asks, is_guest, own6, service_id)
        )
        if is_guest:
            self._standalone_changed()
        return mac_of(address.ip)

    async def join(self, endpoint: str, sandbox: Path) -> str:
        """Connects the endpoint to its overlay. Returns the interface to move into the container."""
        joined = self._attachments.get(endpoint)
        if joined is None:
            raise NotFound(f"endpoint {endpoint} was not created")
        await self._until_synced(joined.network_id)
        if joined.is_guest and self._cut_off_seconds() < KNOWN_TIMEOUT_SECONDS:
            # Its packets and names lead nowhere until the other nodes know of it, and this node of them.
            # Without a manager, it reaches the containers that this node knows.
            await self._reconciler.until(lambda: self._reconciler.is_known(joined), KNOWN_TIMEOUT_SECONDS)
        # A container that was disconnected while there was no daemon is connected again at another address.
        location = joined.network_id, str(sandbox)
        for other in self._attachments.all():
            if other.endpoint != endpoint and (other.network_id, other.sandbox) == location:
                await self.detach(other.endpoint)
        interface = await self._overlays.attach(joined.network_id, mac_of(joined.ip))
        if self._attachments.get(endpoint) is None:
            # Another container may have its address by now, and with it the port.
            if joined.ip not in self._attachments.addresses().get(joined.network_id, ()):
                await self._overlays.detach(joined.network_id, mac_of(joined.ip))
            raise NotFound(f"endpoint {endpoint} was removed while it waited for its network")
        # In this order: with a sandbox that `_sandboxes` does not expect yet, it would count as gone.
        placed = replace(joined, sandbox=str(sandbox))
        self._sandboxes.enter(placed, self._reconciler.until_names_are_current)
        await self._attachments.put(placed)
        await self._sandboxes.until_open(placed.sandbox)
        return interface

    def other_subnets(self, endpoint: str) -> Sequence[networks.IPNetwork]:
        """Returns the further subnets of the endpoint's network, for which its container needs routes."""
        joined = self._attachments.get(endpoint)
        return () if joined is None else self._reconciler.other_subnets(joined)

    async def leave(self, endpoint: str) -> None:
        """Takes the endpoint out of its container's sandbox. Its address and port stay until `detach`."""
        joined = self._attachments.get(endpoint)
        if joined is None or not joined.sandbox:
            return
        try:
            await self._attachments.put(replace(joined, sandbox=""))
        finally:
            # Also if the disk is full: this process's open sockets would keep the namespace alive.
            await self._sandboxes.exit(joined)

    async def detach(self, endpoint: str) -> None:
        """Deletes the endpoint and its veth pair, which frees its address. Ignores unknown endpoints."""
        joined = self._attachments.get(endpoint)
        if joined is None:
            return
        await self._overlays.detach(joined.network_id, mac_of(joined.ip))
        # A call of `join` may have given it a sandbox meanwhile.
        await self._sandboxes.exit(self._attachments.get(endpoint) or joined)
        self._created.discard(endpoint)
        await self._attachments.remove([endpoint])
        if joined.is_guest:
            self._standalone_changed()

    async def forget_gone(self) -> None:
        """Detaches the containers whose end the engine could not report."""
        now = asyncio.get_running_loop().time()
        unplaced = {joined.endpoint for joined in self._attachments.all() if not joined.sandbox}
        self._unplaced_since = {endpoint: self._unplaced_since.get(endpoint, now) for endpoint in unplaced}
        for joined in [joined for joined in self._attachments.all() if self._is_gone(joined, now)]:
            log.info(
                "detaching a container that no longer exists",
                endpoint=joined.endpoint,
                address=joined.address,
            )
            with suppress(SwarmletError):
                await self.detach(joined.endpoint)

    def _is_gone(self, joined: Endpoint, now: float) -> bool:
        """Whether the endpoint's container has ended, or the endpoint has had no sandbox for too long."""
        if joined.sandbox:
            return self._sandboxes.is_gone(joined.sandbox)
        return now - self._unplaced_since[joined.endpoint] > UNPLACED_TIMEOUT_SECONDS

    async def _until_synced(self, network_id: str) -> None:
        """Waits until containers can join the network. Raises Unavailable on timeout."""
        if not await self._reconciler.until(
            lambda: network_id in self._reconciler.networks, TABLE_TIMEOUT_SECONDS
        ):
            raise Unavailable(f"no manager has told this node of network {network_id} yet; try again")

    async def _admit(self, network_id: str, endpoint: str, addresses: Sequence[str]) -> None:
        """Checks that a standalone container may join the network, and claims its addresses for this node.

        Raises NotFound when the managers do not know the network (any more), PermissionDenied, in Docker's
        words, when it takes no standalone containers, and as `AddressBook.claim`.
        """
        await self._until_synced(network_id)
        table = self._reconciler.table
        network = table.networks.get(network_id) if table is not None else None
        if network is None:
            raise NotFound(f"network {network_id} not found")
        name = network.spec.name
        if not networks.takes_standalone_containers(network):
            raise PermissionDenied(
                f"Could not attach to network {name}: rpc error: code = PermissionDenied "
                f"desc = network {name} not manually attachable"
            )
        for address in addresses:
            await self._addresses.claim(network_id, address)
        # An engine with its own IPAM has checked this, and knows better which containers it still has.
        for other in self._live_endpoints() if self._attachments.has_ipam(network_id) else ():
            taken = [ip for ip in addresses if ip in (other.address, other.address6)]
            if taken and other.network_id == network_id and other.endpoint != endpoint:
                raise FailedPrecondition(
                    f"address {taken[0].partition('/')[0]} on network {name} is already in use by another "
                    "container on this node"
                )

    def _live_endpoints(self) -> Iterator[Endpoint]:
        """Yields the endpoints, except those whose end the engine could not report, as before a reboot."""
        for joined in self._attachments.all():
            if (
                not self._sandboxes.is_gone(joined.sandbox)
                if joined.sandbox
                else joined.endpoint in self._created
            ):
                yield joined
