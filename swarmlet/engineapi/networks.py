"""`/networks`: the swarm's networks together with the engine's own."""

import asyncio
import contextlib
import json
from collections.abc import Set as AbstractSet
from contextlib import aclosing, suppress
from typing import Any, Final

from aiohttp import web
from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import networks, pb
from swarmlet.api.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    Unavailable,
)
from swarmlet.api.networkresource import network_resource, network_services, read_resource
from swarmlet.control.filters import has_prefix
from swarmlet.control.interface import CallOptions, ControlInterface
from swarmlet.engineapi.daemon_interface import control_of, node_of
from swarmlet.engineapi.engine import Engine, NoEngine, engine_of, engine_or_none
from swarmlet.engineapi.local_networks import (
    await_local_network,
    containers_on,
    drop_swarm_network_id,
    find_local,
    find_local_network_by_prefix,
    swarm_network_id,
    to_swarm_network,
)
from swarmlet.engineapi.params import PruneConditions, filters_of, is_true, json_of
from swarmlet.engineapi.proxy import pass_on
from swarmlet.engineapi.responses import done, json_response
from swarmlet.engineapi.versions import version_of
from swarmlet.rules.services.in_use import rollback_specs
from swarmlet.runtime.docker.api.connection import EngineRefused

_NAMES_ARE_UNIQUE_SINCE: Final = (1, 44)
_LEADER_TIMEOUT_SECONDS: Final = 3.0
REPORT_TIMEOUT_SECONDS: Final = 10.0
"""How long a removal waits until the managers know which containers have left the network."""


async def list_networks(request: web.Request) -> web.Response:
    filters = filters_of(request)
    resources = [*await _swarm_networks(request, filters), *await _engine_networks(request)]
    return json_response(resources)


async def _swarm_networks(request: web.Request, filters: list[pb.Filter]) -> list[dict[str, Any]]:
    """Returns the swarm's networks that match the filters, as Docker's JSON."""
    engine = engine_or_none(request)
    if engine is None:
        return await _manager_networks(request, control_of(request), filters)
    if node_of(request).info().control_available:
        # Standalone containers need no leader, so without one the manager's own copy has to do.
        for options in (CallOptions(timeout_seconds=_LEADER_TIMEOUT_SECONDS), CallOptions(may_be_stale=True)):
            with contextlib.suppress(Unavailable):
                return await _manager_networks(request, node_of(request).control(options), filters)
    return await _worker_networks(request, engine, filters)


async def _manager_networks(
    request: web.Request, control: ControlInterface, filters: list[pb.Filter]
) -> list[dict[str, Any]]:
    """Lists the networks in the swarm's store."""
    dangling = [
        is_true(value) for filter_ in filters if filter_.key == "dangling" for value in filter_.values
    ]
    requested = pb.ListNetworksRequest(filters=[filter_ for filter_ in filters if filter_.key != "dangling"])
    stored_networks = list((await control.list_networks(requested)).networks)
    if engine_or_none(request) is not None:
        # Every engine has its own of these.
        stored_networks = [network for network in stored_networks if not networks.is_predefined(network)]
    if dangling:
        used = await _networks_in_use(control)
        stored_networks = [network for network in stored_networks if _is_dangling(network, used) in dangling]
    return await asyncio.to_thread(lambda: [network_resource(network) for network in stored_networks])


async def _worker_networks(
    request: web.Request, engine: Engine, filters: list[pb.Filter]
) -> list[dict[str, Any]]:
    """Lists the networks on a worker, which knows only those that its engine has."""
    # The engine has another id, driver and scope for these.
    desired = {filter_.key: list(filter_.values) for filter_ in filters}
    ids, drivers, scopes = (desired.pop(key, ()) for key in ("id", "driver", "scope"))
    entries = await engine.send_request("/networks", version_of(request), filters=json.dumps(desired))
    networks_by_id = node_of(request).known_networks()
    return [
        resource
        for resource in (
            to_swarm_network(local_network, networks_by_id)
            for local_network in entries
            if swarm_network_id(local_network)
        )
        if has_prefix(resource["Id"], ids)
        and (not drivers or resource["Driver"] in drivers)
        and (not scopes or resource["Scope"] in scopes)
    ]


def _is_dangling(network: pb.Network, used: set[str]) -> bool:
    return network.id not in used and not network.spec.ingress and not networks.is_predefined(network)


async def _engine_networks(request: web.Request) -> list[dict[str, Any]]:
    """Returns the engine's own networks, without those that represent the swarm's; none if it is down."""
    engine = engine_or_none(request)
    if engine is None:
        return []
    try:
        entries = await engine.send_request(
            "/networks", version_of(request), filters=request.query.get("filters", "")
        )
    except Unavailable:
        # The swarm's networks are listed all the same.
        return []
    return [network for network in entries if not swarm_network_id(network)]


async def inspect(request: web.Request) -> web.StreamResponse:
    """An engine's own network, or one of the swarm's with its containers on this node."""
    scope, engine = request.query.get("scope", ""), engine_or_none(request)
    local = await _find_local(request) if scope != networks.SCOPE_SWARM else None
    if engine is not None and local is not None and not swarm_network_id(local):
        return await pass_on(request, engine)
    try:
        swarm_network = await _get_swarm_network(request, local)
    except FailedPrecondition:
        if local is None and engine is not None:
            local = await _known_local_network(engine, request.match_info["id"])
        if local is None:
            raise
        return json_response(to_swarm_network(local, node_of(request).known_networks()))
    resource = network_resource(swarm_network)
    # The swarm has some that are everywhere the same, such as "host", and services ask for those.
    if scope == networks.SCOPE_LOCAL and (engine is not None or resource["Scope"] != scope):
        raise NotFound(f"network {request.match_info['id']} not found")
    if engine is not None:
        with contextlib.suppress(Unavailable):
            resource["Containers"] = await containers_on(engine, swarm_network.id) or None
    if is_true(request.query.get("verbose", "")):
        control = control_of(request)
        services = (await control.list_services(pb.ListServicesRequest())).services
        tasks = (await control.list_tasks(pb.ListTasksRequest())).tasks
        if attached := await asyncio.to_thread(network_services, swarm_network, services, tasks):
            resource["Services"] = attached
    return json_response(resource)


async def _find_local(request: web.Request) -> dict[str, Any] | None:
    """Returns the engine's network that the request names; None if there is none, or the engine is down."""
    engine, reference, local = engine_or_none(request), request.match_info["id"], None
    if engine is not None:
        with contextlib.suppress(Unavailable):
            local = await find_local(engine, reference)
    if local is None or reference in (local["Name"], local["Id"]):
        return local
    # A name such as "db" may also begin an id. As in Docker, the name wins.
    control = node_of(request).control(CallOptions(may_be_stale=True))
    return None if await _swarm_has_name(control, reference) else local


async def _swarm_has_name(control: ControlInterface, name: str) -> bool:
    """Whether the swarm is known to have a network of exactly this name, which is not predefined."""
    try:
        network = (await control.get_network(pb.GetNetworkRequest(reference=name))).network
    except FailedPrecondition, InvalidArgument, NotFound, Unavailable:
        return False
    return network.spec.name == name and not networks.is_predefined(network)


async def _known_local_network(engine: Engine, reference: str) -> dict[str, Any]:
    """Returns the local network of a swarm network, for a node that is no manager and knows no others.

    Raises NotFound, as Docker does: clients create a network after that error.
    """
    local = await find_local_network_by_prefix(engine, reference) or await find_local(engine, reference)
    if local is None or not swarm_network_id(local):
        raise NotFound(f"network {reference} not found")
    return local


async def _get_swarm_network(request: web.Request, local: dict[str, Any] | None) -> pb.Network:
    """Returns the swarm's network that `local` represents, or else the one that the request names."""
    control, reference = control_of(request), request.match_info["id"]
    if local is not None:
        # It may be about to go, and another one may have its name by now.
        with contextlib.suppress(NotFound):
            return (
                await control.get_network(pb.GetNetworkRequest(reference=swarm_network_id(local)))
            ).network
    return (await control.get_network(pb.GetNetworkRequest(reference=reference))).network


async def create(request: web.Request) -> web.StreamResponse:
    """Creates a network: in the swarm if it is an overlay or has swarm scope, else on the engine."""
    request_body = {key.casefold(): value for key, value in (await json_of(request)).items()}
    if request_body.get("configonly"):
        # A configuration-only network is local and has no driver, whatever the request says.
        return await _create_local(request, engine_of(request, "networks"), request_body | {"driver": ""})
    driver = request_body.get("driver") or "bridge"
    engine = engine_or_none(request)
    if driver != networks.OVERLAY and request_body.get("scope") != networks.SCOPE_SWARM:
        if engine is None:
            raise NoEngine(
                f"a network with driver {driver} needs a Docker Engine, which this node does not have: use "
                "--driver overlay for a swarm network"
            )
        return await _create_local(request, engine, request_body)
    if request_body.get("enableipv4") is False:
        raise InvalidArgument("IPv4 cannot be disabled in a Swarm scoped network")
    requested = pb.CreateNetworkRequest(spec=read_resource({**request_body, "driver": driver}))
    if engine is not None and (name := requested.spec.name):
        with contextlib.suppress(Unavailable):
            local = await find_local(engine, name)
            if local is not None and local["Name"] == name and not swarm_network_id(local):
                raise _name_conflict(name)
    created = await control_of(request).create_network(requested)
    return json_response({"Id": created.network_id, "Warning": "; ".join(created.warnings)}, 201)


async def _create_local(
    request: web.Request, engine: Engine, request_body: dict[str, Any]
) -> web.StreamResponse:
    """Creates a network on the engine, unless the engine or the swarm has one of that name."""
    if name := str(request_body.get("name") or ""):
        if await _swarm_has_name(control_of(request), name):
            raise _name_conflict(name)
        if version_of(request) >= _NAMES_ARE_UNIQUE_SINCE:
            # Older engines check for duplicates only with this field, which newer clients leave out.
            request_body["checkduplicate"] = True
    return await pass_on(request, engine, json.dumps(request_body).encode())


def _name_conflict(name: str) -> AlreadyExists:
    return AlreadyExists(f"network with name {name} already exists")


async def remove(request: web.Request) -> web.StreamResponse:
    """Removes one of the engine's own networks, or one of the swarm's."""
    local, engine = await _find_local(request), engine_or_none(request)
    if engine is not None and local is not None and not swarm_network_id(local):
        return await pass_on(request, engine)
    control = control_of(request)
    try:
        network_id = (await _get_swarm_network(request, local)).id
    except FailedPrecondition:
        if local is None and engine is not None:
            # Only a network that exists needs a manager.
            await _known_local_network(engine, request.match_info["id"])
        raise
    try:
        await control.remove_network(pb.RemoveNetworkRequest(network_id=network_id))
    except FailedPrecondition:
        if engine is None:
            raise
        # `docker compose down` removes containers a moment before, which only their engine knows yet.
        await _wait_for_former_containers(request, engine, network_id)
        await control.remove_network(pb.RemoveNetworkRequest(network_id=network_id, no_wait=True))
    return done(204)


async def _wait_for_former_containers(request: web.Request, engine: Engine, network_id: str) -> None:
    """Waits until the managers know which of this node's containers have left the network."""
    with contextlib.suppress(Unavailable):
        current = await containers_on(engine, network_id)
        endpoints = {container["EndpointID"] for container in current.values()}
        await _wait_for_report(control_of(request), node_of(request).info().node_id, network_id, endpoints)


async def change_members(request: web.Request) -> web.StreamResponse:
    """Connects one of the engine's containers to a network, or disconnects it."""
    engine = engine_of(request, "containers")
    request_body = await json_of(request)
    drop_swarm_network_id(request_body.get("EndpointConfig"))
    path = ""
    if await find_local(engine, request.match_info["id"]) is None:
        local_network = await local_network_to_join(engine, control_of(request), request.match_info["id"])
        path = f"/networks/{local_network['Id']}/{request.match_info['change']}"
    return await pass_on(request, engine, json.dumps(request_body).encode(), path=path)


async def local_network_to_join(engine: Engine, control: ControlInterface, reference: str) -> dict[str, Any]:
    """Returns the local network through which a standalone container joins a swarm network.

    Raises PermissionDenied if only tasks may join it.
    """
    try:
        network = (await control.get_network(pb.GetNetworkRequest(reference=reference))).network
    except FailedPrecondition:
        return await _known_local_network(engine, reference)
    local_network = (
        await await_local_network(engine, network.id)
        if networks.takes_standalone_containers(network)
        else None
    )
    if local_network is None:
        raise PermissionDenied(
            f"Could not attach to network {reference}: network {network.spec.name} not manually attachable"
        )
    return local_network


async def prune(request: web.Request) -> web.Response:
    """Removes unused networks: the engine's, and on managers also the swarm's."""
    filters = {filter_.key: list(filter_.values) for filter_ in filters_of(request)}
    conditions = PruneConditions(filters)
    engine = engine_or_none(request)
    removed: list[str] = []
    if engine is not None:
        removed += await _prune_engine_networks(engine, conditions)
    if engine is None or node_of(request).info().control_available:
        removed += await _prune_swarm_networks(control_of(request), conditions)
    return json_response({"NetworksDeleted": removed or None})


async def _prune_engine_networks(engine: Engine, conditions: PruneConditions) -> list[str]:
    """Removes the engine's own unused networks one by one, and returns their names.

    Its own prune spares only what matches all `label!` filters, so ours would cancel the client's.
    """
    removed = []
    for network in await engine.send_request("/networks", filters=json.dumps({"type": ["custom"]})):
        created_at = Timestamp()
        created_at.FromJsonString(network["Created"])
        is_spared = swarm_network_id(network) or network.get("ConfigOnly") or network.get("Ingress")
        if is_spared or not conditions.are_met_by(network.get("Labels") or {}, created_at):
            continue
        # The engine refuses if the network is in use.
        with contextlib.suppress(EngineRefused):
            await engine.send_request(f"/networks/{network['Id']}", method="DELETE")
            removed.append(network["Name"])
    return removed


async def _prune_swarm_networks(control: ControlInterface, conditions: PruneConditions) -> list[str]:
    custom = pb.ListNetworksRequest(filters=[pb.Filter(key="type", values=["custom"])])
    removed = []
    for network in (await control.list_networks(custom)).networks:
        if network.spec.ingress or not conditions.are_met_by(network.spec.labels, network.created_at):
            continue
        with contextlib.suppress(FailedPrecondition, NotFound):
            await control.remove_network(pb.RemoveNetworkRequest(network_id=network.id, no_wait=True))
            removed.append(network.spec.name)
    return removed


ROUTES = (
    ("GET", "/networks", list_networks),
    ("GET", "/networks/{id}", inspect),
    ("POST", "/networks/create", create),
    ("DELETE", "/networks/{id}", remove),
    ("POST", "/networks/{id}/{change:connect|disconnect}", change_members),
    ("POST", "/networks/prune", prune),
)


async def _networks_in_use(control: ControlInterface) -> set[str]:
    """The ids of networks that a service, its rollback, a task or another container uses."""
    services = (await control.list_services(pb.ListServicesRequest())).services
    tasks = (await control.list_tasks(pb.ListTasksRequest())).tasks
    nodes = (await control.list_nodes(pb.ListNodesRequest())).nodes
    specs = [*(service.spec.task_template for service in services), *(task.spec for task in tasks)]
    specs += (spec.task_template for service in services for spec in rollback_specs(service))
    used = {attachment.target for spec in specs for attachment in spec.networks}
    return used | {standalone.network_id for node in nodes for standalone in node.description.guests}


async def _wait_for_report(
    control: ControlInterface, node_id: str, network_id: str, endpoints: AbstractSet[str]
) -> None:
    """Returns when the node is known to have no other containers on the network than those with `endpoints`.

    Also returns after REPORT_TIMEOUT_SECONDS; control then refuses to remove the network.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(REPORT_TIMEOUT_SECONDS):
            async with aclosing(control.watch(pb.WatchRequest(kinds=["node"]))) as responses:
                async for response in responses:
                    for node in (event.object.node for event in response.events):
                        if node.id == node_id and _standalone_endpoint_ids(node, network_id) <= endpoints:
                            return


def _standalone_endpoint_ids(node: pb.Node, network_id: str) -> set[str]:
    return {
        standalone.endpoint_id
        for standalone in node.description.guests
        if standalone.network_id == network_id
    }
