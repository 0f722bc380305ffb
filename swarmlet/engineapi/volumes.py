"""`/volumes/prune`: an engine would prune pinned anonymous volumes, and an older one named volumes too."""

import asyncio
import json
from collections.abc import Callable
from typing import Final
from urllib.parse import urlencode

from aiohttp import web
from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.engineapi.engine import Engine, engine_of
from swarmlet.engineapi.params import PruneConditions, filters_of, is_true
from swarmlet.engineapi.proxy import pass_on
from swarmlet.engineapi.responses import json_response
from swarmlet.engineapi.versions import NEWEST, version_of
from swarmlet.rules.data.volumes import ANONYMOUS
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Json
from swarmlet.runtime.docker.volumes.volume_files import is_pinned

_ONLY_ANONYMOUS_SINCE: Final = (1, 42)
_ANONYMOUS_LABEL: Final = "com.docker.volume.anonymous"


async def prune(request: web.Request) -> web.StreamResponse:
    """Prunes the engine's unused volumes, one by one if the engine would remove too many."""
    engine = engine_of(request, "volumes")
    knows_anonymous = (await engine.supported_versions()).newest >= _ONLY_ANONYMOUS_SINCE
    filters = {filter_.key: list(filter_.values) for filter_ in filters_of(request)}
    is_old_client = version_of(request) < _ONLY_ANONYMOUS_SINCE
    is_all = any(map(is_true, filters.pop("all", ()))) or is_old_client
    pinned = await asyncio.to_thread(_pinned_names, await engine.send_request("/volumes"))
    if not pinned and (knows_anonymous or is_old_client):
        return await pass_on(request, engine)
    if not pinned and is_all:
        path = "/volumes/prune?" + urlencode({"filters": json.dumps(filters)})
        return await pass_on(request, engine, path=path)

    def is_meant(volume: Json) -> bool:
        has_label = _ANONYMOUS_LABEL in (volume.get("Labels") or {})
        is_anonymous = has_label if knows_anonymous else bool(ANONYMOUS.fullmatch(volume["Name"]))
        return (is_all or is_anonymous) and volume["Name"] not in pinned

    return json_response(await _prune_each(engine, PruneConditions(filters), is_meant))


def _pinned_names(listing: Json) -> set[str]:
    """Returns the anonymous volumes of pinned services, which no container uses while these stop. Blocks."""
    volumes = listing.get("Volumes") or ()
    return {volume["Name"] for volume in volumes if ANONYMOUS.fullmatch(volume["Name"]) and is_pinned(volume)}


async def _prune_each(engine: Engine, conditions: PruneConditions, is_meant: Callable[[Json], bool]) -> Json:
    removed, reclaimed_bytes = [], 0
    # No timeout: the engine may take long to measure its disk usage.
    async with engine.request("GET", await engine.target("/system/df", NEWEST)) as response:
        listing = await response.json(content_type=None)
    if not response.ok:
        raise EngineRefused(response.status, listing["message"])
    for volume in listing.get("Volumes") or ():
        usage, created_at = volume.get("UsageData") or {}, Timestamp()
        created_at.FromJsonString(volume["CreatedAt"])
        is_unused = usage.get("RefCount") == 0 and not volume.get("Options")
        if not (is_unused and is_meant(volume)) or not conditions.are_met_by(
            volume.get("Labels") or {}, created_at
        ):
            continue
        try:
            await engine.send_request(f"/volumes/{volume['Name']}", method="DELETE")
        except EngineRefused:
            # It is in use again, or was removed meanwhile.
            continue
        removed.append(volume["Name"])
        reclaimed_bytes += max(0, usage.get("Size", 0))
    return {"VolumesDeleted": removed, "SpaceReclaimed": reclaimed_bytes}


ROUTES = (("POST", "/volumes/prune", prune),)
