"""The addresses that this node may give to standalone containers: its shares of networks, and its leases.

When a share is used up, or a user asks for another address, the node asks the leader for a lease in its
description (see `manager.allocator.leases`). Everything is on disk before it is used, and before the leader
hears that it was given back. So after a reboot the node knows what it holds, without any manager.
"""

import asyncio
import secrets
from collections.abc import Callable, Iterator, Mapping, Set
from copy import deepcopy
from pathlib import Path

import structlog
from google.protobuf.message import DecodeError

from swarmlet.api import networks, pb
from swarmlet.api.errors import FailedPrecondition, NotFound, Unavailable
from swarmlet.util.files import replace_file
from swarmlet.util.task_set import run_to_completion

LEASE_TIMEOUT_SECONDS = 15.0
IDLE_SECONDS = 30.0
"""How long an unused lease is kept: its container may be restarting."""
OFFER_SECONDS = 30.0
"""How long the engine may take to bring a container to the address that it was given."""

type NetworkAddress = tuple[str, str]
"""A network's id, and an address with prefix length."""

log = structlog.get_logger(__name__)


class AddressBook:
    """Allocates addresses to standalone containers, from this node's shares and leases.

    Use it from one event loop, and call `load` first. Async methods raise OSError if the file cannot be
    written.
    """

    def __init__(
        self,
        path: Path,
        *,
        in_use: Callable[[], Set[NetworkAddress]],
        may_shrink: Callable[[str], bool],
        cut_off_seconds: Callable[[], float],
        changed: Callable[[], None],
    ) -> None:
        """`in_use`: what containers have. `may_shrink`: whether the engine would keep away from an address
        that leaves the share of that network. `changed` is called when `describe` has something new."""
        self._path = path
        self._in_use = in_use
        self._may_shrink = may_shrink
        self._cut_off_seconds = cut_off_seconds
        self._changed = changed
        self._networks: dict[str, pb.Network] = {}
        self._leases: dict[str, pb.AddressLease] = {}
        """Those that were granted, by id."""
        self._requests: dict[str, pb.AddressLease] = {}
        self._responses: dict[str, pb.AddressLease] = {}
        self._responded = asyncio.Condition()
        self._offered_until: dict[NetworkAddress, float] = {}
        self._idle_since: dict[str, float] = {}
        self._saved = pb.AddressBook()
        self._writing = asyncio.Lock()

    def load(self) -> None:
        """Loads the records.

        Blocking. If the file cannot be read, logs this and starts without any records.
        """
        try:
            self._saved = pb.AddressBook.FromString(self._path.read_bytes())
        except FileNotFoundError:
            return
        except (OSError, DecodeError) as error:
            log.error("cannot read the addresses of containers", path=str(self._path), error=str(error))
        self._networks = {network.id: deepcopy(network) for network in self._saved.networks}
        self._leases = {lease.id: deepcopy(lease) for lease in self._saved.leases}

    def saved_networks(self) -> dict[str, pb.Network]:
        """The attachable networks as the managers last described them. Any thread."""
        return {network.id: network for network in self._saved.networks}

    def describe(self, description: pb.NodeDescription) -> None:
        """Writes the held and requested leases, and the released addresses, into the node's description."""
        leases_by_id = {**{lease.id: lease for lease in self._saved.leases}, **self._leases, **self._requests}
        del description.lease_requests[:], description.released_addresses[:]
        description.lease_requests.extend(leases_by_id.values())
        description.released_addresses.extend(
            pb.AddressLease(network_id=network.id, address=address)
            for network in self._saved.networks
            for address in network.share.released
        )

    async def update(self, networks_by_id: Mapping[str, pb.Network]) -> None:
        """Applies the networks of a new endpoint table, which have the leader's answers."""
        attachable = [
            network for network in networks_by_id.values() if networks.takes_standalone_containers(network)
        ]
        self._networks = {network.id: self._merged(network) for network in attachable}
        self._responses = {lease.id: lease for network in attachable for lease in network.leases}
        async with self._responded:
            self._responded.notify_all()
        await self.release_unused()

    async def choose(self, network_id: str, *, ipv6: bool) -> str:
        """Reserves a free address for a new container, and leases one if needed. Raises SwarmletError."""
        busy = self._busy()
        free = (ip for ip in self._held(network_id, fixed=False) if (network_id, ip) not in busy)
        address = next((ip for ip in free if (":" in ip) == ipv6), None)
        if address is None:
            return await self._lease(pb.AddressLease(network_id=network_id, is_ipv6=ipv6))
        self._offer(network_id, address)
        return address

    async def claim(self, network_id: str, address: str) -> None:
        """Acquires the address for this node. Raises as `choose`."""
        if address in self._held(network_id, fixed=True):
            self._offer(network_id, address)
        else:
            await self._lease(pb.AddressLease(network_id=network_id, address=address, is_fixed=True))

    def forget_offer(self, network_id: str, ip: str) -> None:
        """Drops the offer of an address at which the engine has no container (any more)."""
        offers = self._offered_until.items()
        self._offered_until = {
            offer: until
            for offer, until in offers
            if (offer[0], offer[1].partition("/")[0]) != (network_id, ip)
        }

    async def release_unused(self) -> None:
        """Releases unused addresses that the leader has recalled, and idle leases. Call it periodically."""
        if self._cut_off_seconds():
            # Nobody would get it, and the node could not get it again.
            self._idle_since.clear()
        elif self._leases or any(network.share.recalled for network in self._networks.values()):
            busy = self._busy()
            self._drop_idle_leases(busy)
            for network in self._networks.values():
                share = network.share
                idle = [
                    ip for ip in share.recalled if ip not in share.released and (network.id, ip) not in busy
                ]
                if idle and self._may_shrink(network.id):
                    share.released.extend(idle)
        await self._save()

    def _drop_idle_leases(self, busy: Set[NetworkAddress]) -> None:
        now = asyncio.get_running_loop().time()
        idle = (lease.id for lease in self._leases.values() if (lease.network_id, lease.address) not in busy)
        self._idle_since = {lease_id: self._idle_since.get(lease_id, now) for lease_id in idle}
        for lease_id, since in self._idle_since.items():
            # A leader that was restored from a backup may refuse what was granted before.
            response = self._responses.get(lease_id, pb.AddressLease())
            if response.is_recalled or response.error or now - since >= IDLE_SECONDS:
                del self._leases[lease_id]

    def _merged(self, received: pb.Network) -> pb.Network:
        """Returns the network with this node's released addresses, which the leader may not know yet."""
        network = deepcopy(received)
        network.ClearField("leases")
        before = self._networks.get(received.id)
        if before is not None and before.share.released and before.share.ip_range == received.share.ip_range:
            del network.share.released[:]
            network.share.released.extend(sorted({*before.share.released, *received.share.released}))
        return network

    def _held(self, network_id: str, *, fixed: bool) -> Iterator[str]:
        """Yields the addresses that this node holds.

        `fixed`: also the addresses that users have chosen, which wait for their own containers.
        """
        network = self._networks.get(network_id)
        if network is None:
            raise NotFound(f"network {network_id} not found")
        if network.share.ip_range:
            yield from networks.addresses_of(network.share)
            yield from networks.ipv6_addresses_of(network.share, network)
        for lease in self._leases.values():
            if lease.network_id == network_id and (fixed or not lease.is_fixed):
                yield lease.address

    def _busy(self) -> Set[NetworkAddress]:
        """Returns the addresses that are in use or offered, and drops expired offers."""
        now = asyncio.get_running_loop().time()
        self._offered_until = {offer: until for offer, until in self._offered_until.items() if until > now}
        return self._offered_until.keys() | self._in_use()

    def _offer(self, network_id: str, address: str) -> None:
        """Reserves the address for OFFER_SECONDS, while the engine attaches its container."""
        self._offered_until[network_id, address] = asyncio.get_running_loop().time() + OFFER_SECONDS

    async def _lease(self, request: pb.AddressLease) -> str:
        """Requests a lease from the leader, waits for it, saves it, and returns its address."""
        name = self._networks[request.network_id].spec.name
        if len(self._leases) + len(self._requests) >= networks.LEASES_MAX:
            raise FailedPrecondition(
                f"no more addresses on network {name}: the containers of one node can have "
                f"{networks.LEASES_MAX} besides its shares"
            )
        request.id = secrets.token_hex(8)
        self._requests[request.id] = request
        self._changed()
        try:
            response = await self._wait_for_response(request.id)
            if response is None:
                what = (
                    f"address {request.address.partition('/')[0]}" if request.address else "another address"
                )
                raise Unavailable(
                    f"this node needs a manager to get {what} on network {name}, and none answers"
                )
            if response.error:
                raise FailedPrecondition(response.error)
            request.address = response.address
            self._leases[request.id] = request
            self._offer(request.network_id, request.address)
        finally:
            del self._requests[request.id]
            self._changed()
        await self._save()
        return request.address

    async def _wait_for_response(self, request_id: str) -> pb.AddressLease | None:
        """Waits for the leader's final response to a lease request; on timeout returns the latest, if any."""

        def is_final() -> bool:
            return request_id in self._responses and not self._responses[request_id].is_waiting

        try:
            async with asyncio.timeout(LEASE_TIMEOUT_SECONDS - self._cut_off_seconds()), self._responded:
                await self._responded.wait_for(is_final)
        except TimeoutError:
            log.info("no lease for a container in time", request=request_id)
        return self._responses.get(request_id)

    async def _save(self) -> None:
        """Writes the networks and leases to the file if they have changed, and then calls `changed`."""
        async with self._writing:
            book = pb.AddressBook(networks=self._networks.values(), leases=self._leases.values())
            if book != self._saved:
                await run_to_completion(
                    asyncio.to_thread(replace_file, self._path, [book.SerializeToString()])
                )
                self._saved = book
                self._changed()
