"""`/volumes/prune`: clients mean anonymous volumes, which older engines cannot tell from named ones."""

from __future__ import annotations

import json
import re
from typing import Any, Final
from urllib.parse import urlencode

from aiohttp import web
from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.engineapi.engine import Engine, engine_of
from swarmlet.engineapi.params import PruneConditions, filters_of, is_true
from swarmlet.engineapi.proxy import pass_on
from swarmlet.engineapi.responses import json_response
from swarmlet.engineapi.versions import version_of
from swarmlet.runtime.docker.api.connection import EngineRefused

_ONLY_ANONYMOUS_SINCE: Final = (1, 42)
_ANONYMOUS = re.compile(r"[0-9a-f]{64}")


async def prune(request: web.Request) -> web.StreamResponse:
    """Prunes the engine's unused volumes. On old engines, emulates the default of only anonymous ones."""
    engine = engine_of(request, "volumes")
    is_supported = (await engine.supported_versions()).newest >= _ONLY_ANONYMOUS_SINCE
    if is_supported or version_of(request) < _ONLY_ANONYMOUS_SINCE:
        return await pass_on(request, engine)
    filters = {filter_.key: list(filter_.values) for filter_ in filters_of(request)}
    if any(map(is_true, filters.pop("all", ()))):
        path = "/volumes/prune?" + urlencode({"filters": json.dumps(filters)})
        return await pass_on(request, engine, path=path)
    return json_response(await _prune_anonymous(engine, PruneConditions(filters)))


async def _prune_anonymous(engine: Engine, conditions: PruneConditions) -> dict[str, Any]:
    removed, reclaimed_bytes = [], 0
    # No timeout: the engine may take long to measure its disk usage.
    async with engine.request("GET", "/system/df") as response:
        found = await response.json(content_type=None)
    if not response.ok:
        raise EngineRefused(response.status, found["message"])
    for volume in found.get("Volumes") or ():
        usage, created_at = volume.get("UsageData") or {}, Timestamp()
        created_at.FromJsonString(volume["CreatedAt"])
        is_unused = usage.get("RefCount") == 0 and _ANONYMOUS.fullmatch(volume["Name"])
        if not is_unused or not conditions.are_met_by(volume.get("Labels") or {}, created_at):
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
