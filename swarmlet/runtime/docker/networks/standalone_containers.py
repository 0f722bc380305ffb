"""Standalone containers: those on the cluster's networks that belong to no task ("docker run --network").

Called by the node, through the docker runtime. The engine has each network that standalone containers may
join for as long as the node knows that network, and gets their addresses from the daemon. The
engine also provides the containers' names.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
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

_log = structlog.get_logger(__name__)


class StandaloneNetworks:
    """All methods on one event loop. Call `close` at the end."""

    def __init__(self, engine: Engine, made: EngineNetworks) -> None:
        self._engine = engine
        self._made = made
        self._known_since: dict[str, float] = {}
        self._dropped: set[str] = set()
        self._requested: dict[str, pb.Guest] = {}
        self._wake = asyncio.Event()
        self._keeping: asyncio.Task[None] | None = None

    def offer(self, known: Mapping[str, pb.Network]) -> None:
        """Lets standalone containers join those of the `known` networks that allow it, and no others. Returns
        at once.
        """
        offered = {each.id: each for each in known.values() if networks.takes_standalone_containers(each)}
        if self._made.why_no_overlays or (self._keeping is not None and offered == self._made.offered):
            return
        now = asyncio.get_running_loop().time()
        self._known_since = {i: self._known_since.get(i, now) for i in offered}
        self._dropped = (self._dropped | self._made.offered.keys()) - offered.keys()
        has_new = not offered.keys() <= self._made.offered.keys()
        self._made.offered = offered
        if has_new:
            self._made.offer_changed()
        self._wake.set()
        if self._keeping is None:
            self._keeping = asyncio.create_task(self._keep())

    async def withdraw(self) -> None:
        """Removes the networks from the engine, when the node leaves its swarm."""
        await self.close()
        with suppress(SwarmletError):
            await self._made.leave()

    def check_soon(self) -> None:
        """Schedules a check.

        Call it when the engine may have lost a network, such as by `docker network prune`.
        """
        # The engine tells its driver before it forgets the network.
        asyncio.get_running_loop().call_later(REMOVAL_SECONDS, self._wake.set)

    async def named(self, standalone_containers: Sequence[pb.Guest]) -> list[pb.Guest]:
        """The standalone containers with their containers' names from the engine; the last known ones if it
        is too slow.
        """
        requested = {
            standalone.endpoint_id: self._requested.get(standalone.endpoint_id, standalone)
            for standalone in standalone_containers
        }
        for network_id in {standalone.network_id for standalone in standalone_containers}:
            try:
                async with asyncio.timeout(REQUEST_INTERVAL_SECONDS):
                    await self._send_request(network_id, requested)
            except (TimeoutError, SwarmletError) as error:
                _log.debug("the engine does not list the containers on a network", reason=repr(error))
        self._requested = requested
        return list(requested.values())

    async def close(self) -> None:
        keeping, self._keeping = self._keeping, None
        await cancel(keeping)

    async def _keep(self) -> None:
        while True:
            self._wake.clear()
            try:
                is_done = await self._match()
            except SwarmletError as error:
                _log.warning("cannot create networks for users' containers", reason=str(error))
                is_done = False
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_SECONDS if is_done else RETRY_SECONDS):
                    await self._wake.wait()

    async def _match(self) -> bool:
        """Creates and removes networks; returns whether the engine has all that it should."""
        is_done = True
        # First, since a new one may have the name of an old one.
        for network_id in list(self._dropped):
            if await self._made.drop(network_id):
                self._dropped.discard(network_id)
            else:
                is_done = False
        now = asyncio.get_running_loop().time()
        for network in list(self._made.offered.values()):
            known_seconds = now - self._known_since.get(network.id, now)
            is_due = self._made.has_ipam or bool(network.share.ip_range) or known_seconds >= SHARE_SECONDS
            if not is_due or not await self._keep_one(network):
                is_done = False
        return is_done

    async def _keep_one(self, network: pb.Network) -> bool:
        """Keeps one network on the engine.

        A refusal is only logged, so that it does not hold up the others.
        """
        try:
            return await self._made.keep(network)
        except EngineRefused as error:
            _log.warning("cannot create a network for users' containers", reason=str(error))
            return False

    async def _send_request(self, network_id: str, requested: dict[str, pb.Guest]) -> None:
        for holder, place in (await self._made.on_network(network_id)).items():
            standalone = requested.get(str(place.get("EndpointID")))
            # Only its name can change. Asking for each of hundreds again would take too long.
            if standalone is None or (standalone.container_id, standalone.name) == (
                holder,
                place.get("Name"),
            ):
                continue
            found = pb.Guest()
            found.CopyFrom(standalone)
            found.name = str(place.get("Name") or standalone.name)
            # While a container is being connected, the engine lists its endpoint as "ep-ID" instead.
            inspected = None if holder.startswith("ep-") else await self._engine.inspect(holder)
            if inspected is not None:
                found.container_id = holder
                found.name = str(inspected.get("Name", "")).removeprefix("/") or found.name
                del found.aliases[:]
                found.aliases.extend(_aliases(inspected, found.endpoint_id))
            requested[found.endpoint_id] = found


def _aliases(inspected: Mapping[str, Any], endpoint_id: str) -> list[str]:
    settings = (inspected.get("NetworkSettings") or {}).get("Networks") or {}
    places = [place for place in settings.values() if place.get("EndpointID") == endpoint_id]
    return sorted({str(alias) for place in places for alias in place.get("Aliases") or ()})
