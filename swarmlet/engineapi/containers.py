"""Containers belong to the node's engine; requests and answers are adapted to what a swarm's client expects.

The engine does not know which containers are tasks, and has networks of its own as local networks of the
swarm's. And the client uses at least LEAST_RECOMMENDED, while Debian's engines are older.
"""

from __future__ import annotations

import contextlib
import json
from typing import Any, Final
from urllib.parse import quote, urlencode

import structlog
from aiohttp import web

from swarmlet.api import networks, pb
from swarmlet.api.errors import FailedPrecondition, InvalidArgument, NotFound, SwarmletError, Unavailable
from swarmlet.control.interface import ControlInterface
from swarmlet.engineapi.daemon_interface import control_of, node_of
from swarmlet.engineapi.engine import Engine, engine_of
from swarmlet.engineapi.local_networks import (
    SWARM_ID,
    find_local,
    find_local_network,
    to_engine_filters,
    with_swarm_network_ids,
)
from swarmlet.engineapi.networks import local_network_to_join
from swarmlet.engineapi.params import filters_of, is_true, json_of
from swarmlet.engineapi.proxy import pass_on
from swarmlet.engineapi.responses import json_response
from swarmlet.engineapi.versions import version_of
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.config import TASK_ID_LABEL

_OF_EVERY_ENGINE: Final = {"", "default", *networks.PREDEFINED}
_EACH_NETWORK_SINCE: Final = (1, 44)
"""A container is created on several networks, with an address of its own on each."""
RECORD_TIMEOUT_SECONDS: Final = 3.0

log = structlog.get_logger(__name__)


async def list_containers(request: web.Request) -> web.StreamResponse:
    engine = engine_of(request, "containers")
    filters = {each.key: list(each.values) for each in filters_of(request)}
    are_tasks = {is_true(value) for value in filters.pop("is-task", ())}
    if are_tasks == {True}:
        # For the engine they are containers like all others.
        filters.setdefault("label", []).append(TASK_ID_LABEL)
    path = ""
    if filters or are_tasks:
        translated = json.dumps(await to_engine_filters(engine, filters))
        path = f"/containers/json?{urlencode({**request.query, 'filters': translated})}"

    async def edit(text: bytes) -> bytes:
        text = await with_swarm_network_ids(engine, text)
        if are_tasks != {False}:
            return text
        found = json.loads(text)
        return json.dumps([each for each in found if TASK_ID_LABEL not in (each["Labels"] or ())]).encode()

    return await pass_on(request, engine, path=path, edit=edit)


async def inspect(request: web.Request) -> web.StreamResponse:
    engine = engine_of(request, "containers")
    return await pass_on(request, engine, edit=lambda text: with_swarm_network_ids(engine, text))


async def create(request: web.Request) -> web.StreamResponse:
    engine = engine_of(request, "containers")
    given = await json_of(request)
    await _name_local_networks(engine, control_of(request), given)
    places = _object(_object(given, "NetworkingConfig"), "EndpointsConfig")
    if places and (await engine.supported_versions()).newest < _EACH_NETWORK_SINCE:
        mode = _object(given, "HostConfig").get("NetworkMode")
        first = mode if mode in places else next(iter(places))
        if address := _object(places, first).get("MacAddress"):
            # Older engines take it for the container.
            given["MacAddress"] = address
        if len(places) > 1:
            return await _create_then_connect(request, engine, given, places, first)
    return await pass_on(request, engine, json.dumps(given).encode())


def _object(given: dict[str, Any], key: str) -> dict[str, Any]:
    found = given.get(key) or {}
    if not isinstance(found, dict):
        raise InvalidArgument(f"{key}: expected an object")
    return found


async def _name_local_networks(engine: Engine, control: ControlInterface, given: dict[str, Any]) -> None:
    """Substitutes local networks for those of the swarm that the engine does not know, by id or at all.

    Raises PermissionDenied where only tasks may be.
    """
    host = _object(given, "HostConfig")
    places = _object(_object(given, "NetworkingConfig"), "EndpointsConfig")
    for reference in {str(host.get("NetworkMode", "")), *places} - _OF_EVERY_ENGINE:
        local_network = await _find_local_network(engine, control, reference)
        if local_network is not None:
            if host.get("NetworkMode") == reference:
                host["NetworkMode"] = local_network["Name"]
            if reference in places:
                places[local_network["Name"]] = places.pop(reference)


async def _find_local_network(
    engine: Engine, control: ControlInterface, reference: str
) -> dict[str, Any] | None:
    """Returns the local network that stands for a network of the swarm.

    None for the engine's own networks, and for those that may be made before the container starts.
    """
    if (
        SWARM_ID.fullmatch(reference)
        and (local_network := await find_local_network(engine, reference)) is not None
    ):
        return local_network
    if await find_local(engine, reference) is None:
        # Workers know no networks but those that their engines have.
        with contextlib.suppress(FailedPrecondition, NotFound, Unavailable):
            return await local_network_to_join(engine, control, reference)
    return None


async def _create_then_connect(
    request: web.Request, engine: Engine, given: dict[str, Any], places: dict[str, Any], first: str
) -> web.Response:
    """Creates the container on its first network, then connects the rest: the engine takes one at a time."""
    given["NetworkingConfig"] = {"EndpointsConfig": {first: places.pop(first)}}
    version = version_of(request)
    parameters = {key: text for key, text in request.query.items() if key in ("name", "platform")}
    made = await engine.send_request("/containers/create", version, "POST", given, **parameters)
    try:
        for network, place in places.items():
            joining = {"Container": made["Id"], "EndpointConfig": place}
            await engine.send_request(f"/networks/{network}/connect", version, "POST", joining)
    except EngineRefused:
        await engine.send_request(f"/containers/{made['Id']}", version, "DELETE", force="1")
        raise
    return json_response(made, 201)


async def create_exec(request: web.Request) -> web.StreamResponse:
    engine = engine_of(request, "containers")
    body = await request.read()
    with contextlib.suppress(ValueError, LookupError, TypeError, RecursionError):
        # Like the engine, which takes keys in any case, and a text in place of a list.
        command = {key.lower(): value for key, value in dict(json.loads(body)).items()}["cmd"]
        await _record(request, engine, str(command if isinstance(command, str) else command[0]))
    return await pass_on(request, engine, body)


async def attach(request: web.Request) -> web.StreamResponse:
    engine = engine_of(request, "containers")
    await _record(request, engine, "")
    return await pass_on(request, engine)


async def _record(request: web.Request, engine: Engine, program: str) -> None:
    """Adds a command in a task to the audit log. It runs even without that: the engine needs no leader."""
    if not node_of(request).info().control_available:
        return
    path = f"/containers/{quote(request.match_info['id'], safe='')}/json"
    try:
        found = await engine.send_request(path, version_of(request))
        if task_id := (found["Config"].get("Labels") or {}).get(TASK_ID_LABEL):
            record = pb.RecordExecRequest(task_id=task_id, program=program)
            await control_of(request, RECORD_TIMEOUT_SECONDS).record_exec(record)
    except EngineRefused:
        # It refuses the command too.
        return
    except SwarmletError as error:
        log.warning("a command in a task was not recorded", path=request.path, reason=error.message)


STREAMS = (attach,)
"""They end with their client, unlike changes."""

ROUTES = (
    ("POST", "/containers/{id}/exec", create_exec),
    ("POST", "/containers/{id}/attach", attach),
    ("GET", "/containers/json", list_containers),
    ("GET", "/containers/{id}/json", inspect),
    ("POST", "/containers/create", create),
)
