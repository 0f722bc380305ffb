"""Twins: the engine's networks that represent the swarm's on this node.

A network of the swarm has a twin on the engine while containers are on it, or may join it. Clients
see only the swarm's network: in every answer the twin has its id, name and driver, and it is found
by them.
"""

from __future__ import annotations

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
TWIN_SECONDS_MAX: Final = 5.0
"""How long a container waits for a new network: nodes get their shares of it in a moment."""


def stands_for(network: Mapping[str, Any]) -> str:
    """The id of the swarm's network; empty for one of the engine's own networks."""
    return str((network.get("Labels") or {}).get(networks.ENGINE_NETWORK_LABEL, ""))


def as_the_swarms(twin: Mapping[str, Any], known: Mapping[str, pb.Network]) -> dict[str, Any]:
    """The twin described as the swarm's network, for workers. `known`: those that the node was sent."""
    spec = known.get(stands_for(twin), pb.Network()).spec
    own = (networks.ENGINE_NETWORK_LABEL, OWNER_LABEL)
    driver = networks.OVERLAY if twin.get("Driver") == networks.ENGINE_DRIVER else twin.get("Driver")
    return {
        **twin,
        "Id": stands_for(twin),
        "Scope": networks.SCOPE_SWARM,
        "Driver": driver,
        "Ingress": spec.ingress,
        "Attachable": spec.attachable,
        "Options": {k: v for k, v in (twin.get("Options") or {}).items() if not k.startswith("swarmlet.")},
        "Labels": {k: v for k, v in (twin.get("Labels") or {}).items() if k not in own},
    }


async def find_local(engine: Engine, reference: str) -> dict[str, Any] | None:
    """The engine's network with that id or name, a twin or not; None if there is none."""
    if "/" in reference:
        return None
    try:
        return dict(await engine.ask(f"/networks/{reference}"))
    except EngineRefused as error:
        if error.status == 404:
            return None
        raise


async def find_twin(engine: Engine, network_id: str) -> dict[str, Any] | None:
    label = f"{networks.ENGINE_NETWORK_LABEL}={network_id}"
    found = await engine.ask("/networks", filters=json.dumps({"label": [label]}))
    return dict(found[0]) if found else None


async def containers_on(engine: Engine, network_id: str) -> dict[str, Any]:
    """This node's containers on the swarm's network, by their ids."""
    twin = await find_twin(engine, network_id)
    # A list has no containers.
    twin = await find_local(engine, str(twin["Id"])) if twin is not None else None
    return (twin or {}).get("Containers") or {}


async def find_twin_by_prefix(engine: Engine, reference: str) -> dict[str, Any] | None:
    """The twin of the only network of the swarm whose id begins like that, with its containers."""
    found = [twin for twin, network in (await twins_ids(engine)).items() if network.startswith(reference)]
    return await find_local(engine, found[0]) if len(found) == 1 else None


async def twins_ids(engine: Engine) -> dict[str, str]:
    """Maps the ids of twins to those of the swarm's networks."""
    found = await engine.ask("/networks", filters=json.dumps({"label": [networks.ENGINE_NETWORK_LABEL]}))
    return {each["Id"]: stands_for(each) for each in found}


async def with_the_swarms_ids(engine: Engine, text: bytes) -> bytes:
    """The engine's description of containers, with the ids of the swarm's networks instead of the twins'."""
    for twin_id, network_id in (await twins_ids(engine)).items():
        text = text.replace(twin_id.encode(), network_id.encode())
    return text


async def for_the_engine(engine: Engine, filters: dict[str, list[str]]) -> dict[str, list[str]]:
    """Filters with the ids of twins instead of the swarm's, which the engine does not know."""
    if not any(map(SWARM_ID.fullmatch, filters.get("network", ()))):
        return filters
    twins = {network_id: twin_id for twin_id, network_id in (await twins_ids(engine)).items()}
    return filters | {"network": [twins.get(each, each) for each in filters["network"]]}


async def await_twin(engine: Engine, network_id: str) -> dict[str, Any] | None:
    """Waits for the network's twin; None if none appears in time: then only tasks may join the network."""
    made = urlencode({"filters": json.dumps({"type": ["network"], "event": ["create"]})})
    async with engine.request("GET", await engine.target(f"/events?{made}", NEWEST)) as events:
        with contextlib.suppress(TimeoutError, aiohttp.ClientError):
            async with asyncio.timeout(TWIN_SECONDS_MAX):
                while (twin := await find_twin(engine, network_id)) is None:
                    if not await events.content.readany():
                        break
                return twin
    return None
