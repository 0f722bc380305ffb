"""Local networks: the engine's networks that represent the swarm's networks on this node.

A network of the swarm has a local network on the engine while containers are on it, or may join it. Clients
see only the swarm's network: in every answer the local network has its id, name and driver, and it is found
by them.
"""

import asyncio
import contextlib
import json
import re
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import urlencode

import aiohttp

from swarmlet.api import networks, pb
from swarmlet.engineapi.engine import Engine
from swarmlet.engineapi.versions import NEWEST
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.config import OWNER_LABEL

SWARM_ID: Final = re.compile(r"[0-9a-z]{25}")
LOCAL_NETWORK_TIMEOUT_SECONDS: Final = 5.0
"""How long a container waits for a new network: nodes get their shares of it in a moment."""


def swarm_network_id(network: Mapping[str, Any]) -> str:
    """Returns the id of the swarm network that an engine network represents; empty if it represents none."""
    return str((network.get("Labels") or {}).get(networks.ENGINE_NETWORK_LABEL, ""))


def to_swarm_network(
    local_network: Mapping[str, Any], networks_by_id: Mapping[str, pb.Network]
) -> dict[str, Any]:
    """Rewrites a local network's JSON to describe the swarm's network, for responses on workers.

    `networks_by_id` are the networks that the managers have sent to this node.
    """
    spec = networks_by_id.get(swarm_network_id(local_network), pb.Network()).spec
    internal_labels = (networks.ENGINE_NETWORK_LABEL, OWNER_LABEL)
    driver = (
        networks.OVERLAY
        if local_network.get("Driver") == networks.ENGINE_DRIVER
        else local_network.get("Driver")
    )
    ipam = local_network.get("IPAM") or {}
    if ipam.get("Driver") == networks.ENGINE_IPAM_DRIVER:
        local_network = {**local_network, "IPAM": {**ipam, "Driver": networks.DEFAULT_IPAM, "Options": None}}
    return {
        **local_network,
        "Id": swarm_network_id(local_network),
        "Scope": networks.SCOPE_SWARM,
        "Driver": driver,
        "Ingress": spec.ingress,
        "Attachable": spec.attachable,
        "ConfigFrom": {"Network": spec.config_from.network},
        "Options": {
            k: v for k, v in (local_network.get("Options") or {}).items() if not k.startswith("swarmlet.")
        },
        "Labels": {k: v for k, v in (local_network.get("Labels") or {}).items() if k not in internal_labels},
    }


async def find_local(engine: Engine, reference: str) -> dict[str, Any] | None:
    """The engine's network with that id or name, a local network or not; None if there is none."""
    if "/" in reference:
        return None
    try:
        return dict(await engine.send_request(f"/networks/{reference}"))
    except EngineRefused as error:
        if error.status == 404:
            return None
        raise


async def find_local_network(engine: Engine, network_id: str) -> dict[str, Any] | None:
    """Returns the engine's network that represents the swarm's network with this id, if there is one."""
    label = f"{networks.ENGINE_NETWORK_LABEL}={network_id}"
    entries = await engine.send_request("/networks", filters=json.dumps({"label": [label]}))
    return dict(entries[0]) if entries else None


async def containers_on(engine: Engine, network_id: str) -> dict[str, Any]:
    """This node's containers on the swarm's network, by their ids."""
    local_network = await find_local_network(engine, network_id)
    # A list has no containers.
    local_network = await find_local(engine, str(local_network["Id"])) if local_network is not None else None
    return (local_network or {}).get("Containers") or {}


async def find_local_network_by_prefix(engine: Engine, reference: str) -> dict[str, Any] | None:
    """The local network of the only network of the swarm whose id begins like that, with its containers."""
    entries = [
        local_network
        for local_network, network in (await local_network_ids(engine)).items()
        if network.startswith(reference)
    ]
    return await find_local(engine, entries[0]) if len(entries) == 1 else None


async def local_network_ids(engine: Engine) -> dict[str, str]:
    """Maps the ids of local networks to those of the swarm's networks."""
    entries = await engine.send_request(
        "/networks", filters=json.dumps({"label": [networks.ENGINE_NETWORK_LABEL]})
    )
    return {network["Id"]: swarm_network_id(network) for network in entries}


async def with_swarm_network_ids(engine: Engine, text: bytes) -> bytes:
    """Replaces the ids of local networks in an engine's response with those of the swarm's networks."""
    for local_network_id, network_id in (await local_network_ids(engine)).items():
        text = text.replace(local_network_id.encode(), network_id.encode())
    return text


def drop_swarm_network_id(endpoint: object) -> None:
    """Removes a swarm network's id from endpoint settings that a client has copied from a container.

    The engine does not know that id, and would prefer it to the network that the request names.
    """
    if isinstance(endpoint, dict) and SWARM_ID.fullmatch(str(endpoint.get("NetworkID"))):
        del endpoint["NetworkID"]


async def to_engine_filters(engine: Engine, filters: dict[str, list[str]]) -> dict[str, list[str]]:
    """Adds the ids of local networks to filters by the swarm's ids, which may be short, as in Docker."""
    references = tuple(filters.get("network", ()))
    if not references:
        return filters
    ids = await local_network_ids(engine)
    local_ids = [local_id for local_id, network_id in ids.items() if network_id.startswith(references)]
    return filters | {"network": [*references, *local_ids]}


async def await_local_network(engine: Engine, network_id: str) -> dict[str, Any] | None:
    """Waits for the engine's network that represents a swarm network, and returns it.

    None if it does not appear in time: then only tasks may join the network.
    """
    query = urlencode({"filters": json.dumps({"type": ["network"], "event": ["create"]})})
    async with engine.request("GET", await engine.target(f"/events?{query}", NEWEST)) as events:
        with contextlib.suppress(TimeoutError, aiohttp.ClientError):
            async with asyncio.timeout(LOCAL_NETWORK_TIMEOUT_SECONDS):
                while (local_network := await find_local_network(engine, network_id)) is None:
                    if not await events.content.readany():
                        break
                return local_network
    return None
