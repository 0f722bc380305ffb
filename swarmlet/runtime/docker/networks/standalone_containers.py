"""Standalone containers: those on the cluster's networks that belong to no task ("docker run --network").

Called by the node, through the docker runtime. The engine has each network that standalone containers may
join for as long as the node knows that network, and gets their addresses from the daemon. The
engine also provides the containers' names.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import structlog

from swarmlet.api import networks, pb
from swarmlet.api.errors import SwarmletError
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine
from swarmlet.runtime.docker.networks.engine_networks import EngineNetworks
from swarmlet.util.task_set import cancel

POLL_SECONDS: Final = 30.0
"""The pause between checks for networks that were removed, or are still in use."""
RETRY_SECONDS: Final = 3.0
SHARE_SECONDS: Final = 2.0
"""How long to wait for a network's share: the managers assign it a moment after the network."""
REMOVAL_SECONDS: Final = 0.5
REQUEST_INTERVAL_SECONDS: Final = 2.0
"""The timeout for containers' names: the engine itself may be waiting for us."""
NAMES_RETRY_SECONDS: Final = 0.2
"""The first pause before missing names are requested again. It doubles up to POLL_SECONDS."""

_log = structlog.get_logger(__name__)


class StandaloneNetworks:
    """Keeps the attachable networks on the engine. Use it on one event loop, and `close` it at the end."""

    def __init__(self, engine: Engine, engine_networks: EngineNetworks) -> None:
        self._engine = engine
        self._networks = engine_networks
        self._known_since: dict[str, float] = {}
        self._for_tasks: set[str] = set()
        """The ids of the known networks that are not attachable. They are removed with their last task."""
        self._by_endpoint: dict[str, pb.Guest] = {}
        self._wake = asyncio.Event()
        self._reconciler: asyncio.Task[None] | None = None
        self._names_retry: asyncio.TimerHandle | None = None
        self._names_retry_seconds = NAMES_RETRY_SECONDS
        self.names_missing: Callable[[], None] = lambda: None
        """Called when `named` should be called again."""

    def offer(self, networks_by_id: Mapping[str, pb.Network]) -> None:
        """Sets the networks that standalone containers may join: the attachable ones among `networks_by_id`.

        They are created, and others removed, in the background.
        """
        offered = {
            network.id: network
            for network in networks_by_id.values()
            if networks.takes_standalone_containers(network)
        }
        self._for_tasks = networks_by_id.keys() - offered.keys()
        if self._networks.why_no_overlays or (
            self._reconciler is not None and offered == self._networks.offered
        ):
            return
        now = asyncio.get_running_loop().time()
        self._known_since = {network_id: self._known_since.get(network_id, now) for network_id in offered}
        has_new = not offered.keys() <= self._networks.offered.keys()
        self._networks.offered = offered
        if has_new:
            self._networks.offer_changed()
        self._wake.set()
        if self._reconciler is None:
            self._reconciler = asyncio.create_task(self._reconcile_forever())

    async def withdraw(self) -> None:
        """Removes the networks from the engine, when the node leaves its swarm."""
        await self.close()
        with suppress(SwarmletError):
            await self._networks.leave()

    def check_soon(self) -> None:
        """Schedules a reconciliation of the engine's networks.

        Call it when the engine may have lost a network, such as by `docker network prune`.
        """
        # The engine tells its driver before it forgets the network.
        asyncio.get_running_loop().call_later(REMOVAL_SECONDS, self._wake.set)

    async def named(self, standalone_containers: Sequence[pb.Guest]) -> list[pb.Guest]:
        """Returns the containers with their names from the engine, or the last known ones on a timeout."""
        by_endpoint = {
            standalone.endpoint_id: self._by_endpoint.get(standalone.endpoint_id, standalone)
            for standalone in standalone_containers
        }
        for network_id in {standalone.network_id for standalone in standalone_containers}:
            try:
                async with asyncio.timeout(REQUEST_INTERVAL_SECONDS):
                    await self._look_up_names(network_id, by_endpoint)
            except (TimeoutError, SwarmletError) as error:
                _log.debug("the engine does not list the containers on a network", reason=repr(error))
        if by_endpoint.keys() - self._by_endpoint.keys():
            self._names_retry_seconds = NAMES_RETRY_SECONDS
        self._by_endpoint = by_endpoint
        self._cancel_names_retry()
        # The engine creates an endpoint before it says which container has it.
        if not all(standalone.container_id for standalone in by_endpoint.values()):
            self._names_retry = asyncio.get_running_loop().call_later(
                self._names_retry_seconds, self.names_missing
            )
            self._names_retry_seconds = min(2 * self._names_retry_seconds, POLL_SECONDS)
        return list(by_endpoint.values())

    async def close(self) -> None:
        reconciler, self._reconciler = self._reconciler, None
        self._cancel_names_retry()
        await cancel(reconciler)

    def _cancel_names_retry(self) -> None:
        if self._names_retry is not None:
            self._names_retry.cancel()

    async def _reconcile_forever(self) -> None:
        while True:
            self._wake.clear()
            try:
                is_done = await self._reconcile()
            except SwarmletError as error:
                _log.warning("cannot create networks for users' containers", reason=str(error))
                is_done = False
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_SECONDS if is_done else RETRY_SECONDS):
                    await self._wake.wait()

    async def _reconcile(self) -> bool:
        """Creates and removes networks; returns whether the engine has all that it should."""
        is_done = True
        # First, since a new one may have the name of an old one.
        for network_id in await self._networks.overlay_ids():
            is_known = network_id in self._networks.offered or network_id in self._for_tasks
            if not is_known and not await self._networks.drop(network_id):
                is_done = False
        now = asyncio.get_running_loop().time()
        for network in list(self._networks.offered.values()):
            known_seconds = now - self._known_since.get(network.id, now)
            is_due = self._networks.has_ipam or bool(network.share.ip_range) or known_seconds >= SHARE_SECONDS
            if not is_due or not await self._keep_one(network):
                is_done = False
        return is_done

    async def _keep_one(self, network: pb.Network) -> bool:
        """Creates or updates one network, and returns whether it is current. A refusal is only logged."""
        try:
            return await self._networks.keep(network)
        except EngineRefused as error:
            _log.warning("cannot create a network for users' containers", reason=str(error))
            return False

    async def _look_up_names(self, network_id: str, by_endpoint: dict[str, pb.Guest]) -> None:
        """Updates the names, ids and aliases in `by_endpoint` from the engine's containers on the network."""
        for container_id, endpoint in (await self._networks.on_network(network_id)).items():
            standalone = by_endpoint.get(str(endpoint.get("EndpointID")))
            # Only its name can change. Inspecting hundreds of containers again would take too long.
            if standalone is None or (standalone.container_id, standalone.name) == (
                container_id,
                endpoint.get("Name"),
            ):
                continue
            named_container = pb.Guest()
            named_container.CopyFrom(standalone)
            named_container.name = str(endpoint.get("Name") or standalone.name)
            # While a container is being connected, the engine lists its endpoint as "ep-ID" instead.
            inspected = None if container_id.startswith("ep-") else await self._engine.inspect(container_id)
            if inspected is not None:
                named_container.container_id = container_id
                named_container.name = (
                    str(inspected.get("Name", "")).removeprefix("/") or named_container.name
                )
                del named_container.aliases[:]
                named_container.aliases.extend(_aliases(inspected, named_container.endpoint_id))
            by_endpoint[named_container.endpoint_id] = named_container


def _aliases(inspected: Mapping[str, Any], endpoint_id: str) -> list[str]:
    settings = (inspected.get("NetworkSettings") or {}).get("Networks") or {}
    endpoints = [endpoint for endpoint in settings.values() if endpoint.get("EndpointID") == endpoint_id]
    # From API 1.45 on, the container's hostname is only among the DNSNames.
    names = (endpoint.get(key) or () for endpoint in endpoints for key in ("Aliases", "DNSNames"))
    return sorted({str(name) for name_list in names for name in name_list})
