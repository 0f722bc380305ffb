"""The local socket's calls for configuration-only networks. They need an engine, but no swarm."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition

if TYPE_CHECKING:
    from swarmlet.runtime.docker.api.engine import Engine

LIST_TIMEOUT_SECONDS = 2.0
"""An engine that hangs must not hold up `network ls`."""


@dataclass
class ConfigNetworks:
    """Creates, lists and removes configuration-only networks in this node's Docker Engine.

    The engine's client is imported on demand: nodes without an engine do not load it.
    """

    engine_url: Callable[[], str]

    async def create(self, request: pb.CreateNetworkRequest) -> pb.CreateNetworkResponse:
        async with self._engine_client() as engine:
            from swarmlet.runtime.docker.networks.config_networks import create_config_network

            return pb.CreateNetworkResponse(network_id=await create_config_network(engine, request.spec))

    async def list(self, request: pb.ListConfigNetworksRequest) -> pb.ListNetworksResponse:
        response = pb.ListNetworksResponse()
        with suppress(TimeoutError):
            async with asyncio.timeout(LIST_TIMEOUT_SECONDS), self._engine_client() as engine:
                from swarmlet.control.filters import matching_networks
                from swarmlet.runtime.docker.networks.config_networks import list_config_networks

                config_networks = await list_config_networks(engine)
                response.networks.extend(await matching_networks(config_networks, request.filters))
        return response

    async def remove(self, request: pb.RemoveNetworkRequest) -> pb.RemoveNetworkResponse:
        async with self._engine_client() as engine:
            from swarmlet.runtime.docker.networks.config_networks import remove_config_network

            await remove_config_network(engine, request.network_id)
        return pb.RemoveNetworkResponse()

    @asynccontextmanager
    async def _engine_client(self) -> AsyncIterator[Engine]:
        url = self.engine_url()
        if not url:
            raise FailedPrecondition("a configuration network needs a Docker Engine, which this node lacks")
        from swarmlet.runtime.docker.api.engine import Engine

        engine = Engine(url, labels={})
        try:
            yield engine
        finally:
            await engine.close()
