"""Containers belong to the node's engine; requests and answers are adapted to what a swarm's client expects.

The engine does not know which containers are tasks, and has networks of its own as local networks of the
swarm's. And the client uses at least LEAST_RECOMMENDED, while Debian's engines are older.
"""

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
    drop_swarm_network_id,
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

_PREDEFINED_NETWORKS: Final = {"", "default", *networks.PREDEFINED}
_MULTIPLE_NETWORKS_SINCE: Final = (1, 44)
"""From this API version, a container can be created on several networks, with a MAC address on each."""
RECORD_TIMEOUT_SECONDS: Final = 3.0

log = structlog.get_logger(__name__)


async def list_containers(request: web.Request) -> web.StreamResponse:
    """Lists the engine's containers with the swarm's network ids, and implements the `is-task` filter."""
    engine = engine_of(request, "containers")
    filters = {filter_.key: list(filter_.values) for filter_ in filters_of(request)}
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
        entries = json.loads(text)
        return json.dumps(
            [container for container in entries if TASK_ID_LABEL not in (container["Labels"] or ())]
        ).encode()

    return await pass_on(request, engine, path=path, edit=edit)


async def inspect(request: web.Request) -> web.StreamResponse:
    """Returns the engine's description of a container, with the swarm's network ids."""
    engine = engine_of(request, "containers")
    return await pass_on(request, engine, edit=lambda text: with_swarm_network_ids(engine, text))


async def create(request: web.Request) -> web.StreamResponse:
    """Creates a container on the engine, translating the swarm's networks and adapting to older engines."""
    engine = engine_of(request, "containers")
    create_body = await json_of(request)
    await _name_local_networks(engine, control_of(request), create_body)
    endpoints = _object_field(_object_field(create_body, "NetworkingConfig"), "EndpointsConfig")
    if endpoints and (await engine.supported_versions()).newest < _MULTIPLE_NETWORKS_SINCE:
        mode = _object_field(create_body, "HostConfig").get("NetworkMode")
        first = mode if mode in endpoints else next(iter(endpoints))
        if address := _object_field(endpoints, first).get("MacAddress"):
            # Older engines take it for the container.
            create_body["MacAddress"] = address
        if len(endpoints) > 1:
            return await _create_then_connect(request, engine, create_body, endpoints, first)
    return await pass_on(request, engine, json.dumps(create_body).encode())


def _object_field(create_body: dict[str, Any], key: str) -> dict[str, Any]:
    """Returns the JSON object at `key`; empty if absent. Raises InvalidArgument for another type."""
    field_value = create_body.get(key) or {}
    if not isinstance(field_value, dict):
        raise InvalidArgument(f"{key}: expected an object")
    return field_value


async def _name_local_networks(
    engine: Engine, control: ControlInterface, create_body: dict[str, Any]
) -> None:
    """Replaces references to the swarm's networks in a create request with their local networks' names.

    Raises PermissionDenied for a network that only tasks may join.
    """
    host = _object_field(create_body, "HostConfig")
    endpoints = _object_field(_object_field(create_body, "NetworkingConfig"), "EndpointsConfig")
    for endpoint in endpoints.values():
        drop_swarm_network_id(endpoint)
    for reference in {str(host.get("NetworkMode", "")), *endpoints} - _PREDEFINED_NETWORKS:
        local_network = await _find_local_network(engine, control, reference)
        if local_network is not None:
            if host.get("NetworkMode") == reference:
                host["NetworkMode"] = local_network["Name"]
            if reference in endpoints:
                endpoints[local_network["Name"]] = endpoints.pop(reference)


async def _find_local_network(
    engine: Engine, control: ControlInterface, reference: str
) -> dict[str, Any] | None:
    """Returns the local network that stands for a network of the swarm.

    None for the engine's own networks, and for those that may be created before the container starts.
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
    request: web.Request, engine: Engine, create_body: dict[str, Any], endpoints: dict[str, Any], first: str
) -> web.Response:
    """Creates the container on its first network, then connects the rest: the engine takes one at a time."""
    create_body["NetworkingConfig"] = {"EndpointsConfig": {first: endpoints.pop(first)}}
    version = version_of(request)
    parameters = {key: text for key, text in request.query.items() if key in ("name", "platform")}
    created = await engine.send_request("/containers/create", version, "POST", create_body, **parameters)
    try:
        for network, endpoint in endpoints.items():
            joining = {"Container": created["Id"], "EndpointConfig": endpoint}
            await engine.send_request(f"/networks/{network}/connect", version, "POST", joining)
    except EngineRefused:
        await engine.send_request(f"/containers/{created['Id']}", version, "DELETE", force="1")
        raise
    return json_response(created, 201)


async def create_exec(request: web.Request) -> web.StreamResponse:
    """Forwards the creation of an exec to the engine, and audits it if the container is a task."""
    engine = engine_of(request, "containers")
    body = await request.read()
    with contextlib.suppress(ValueError, LookupError, TypeError, RecursionError):
        # Like the engine, which takes keys in any case, and a text in place of a list.
        command = {key.lower(): value for key, value in dict(json.loads(body)).items()}["cmd"]
        await _audit_exec(request, engine, str(command if isinstance(command, str) else command[0]))
    return await pass_on(request, engine, body)


async def attach(request: web.Request) -> web.StreamResponse:
    """Forwards an attach request to the engine, and audits it if the container is a task."""
    engine = engine_of(request, "containers")
    await _audit_exec(request, engine, "")
    return await pass_on(request, engine)


async def _audit_exec(request: web.Request, engine: Engine, program: str) -> None:
    """Records an exec or attach in the audit log, if this is a manager and the container is a task.

    A failure is only logged, and the command still runs: the engine needs no leader.
    """
    if not node_of(request).info().control_available:
        return
    path = f"/containers/{quote(request.match_info['id'], safe='')}/json"
    try:
        description = await engine.send_request(path, version_of(request))
        if task_id := (description["Config"].get("Labels") or {}).get(TASK_ID_LABEL):
            record = pb.RecordExecRequest(task_id=task_id, program=program)
            await control_of(request, RECORD_TIMEOUT_SECONDS).record_exec(record)
    except EngineRefused:
        # It refuses the command too.
        return
    except SwarmletError as error:
        log.warning("a command in a task was not recorded", path=request.path, reason=error.message)


STREAMS = (attach,)
"""The POST handlers that are cancelled when their client disconnects, unlike those that make changes."""

ROUTES = (
    ("POST", "/containers/{id}/exec", create_exec),
    ("POST", "/containers/{id}/attach", attach),
    ("GET", "/containers/json", list_containers),
    ("GET", "/containers/{id}/json", inspect),
    ("POST", "/containers/create", create),
)
