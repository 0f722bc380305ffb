"""`/nodes`: listed, shown, changed and removed."""

from typing import Any

from aiohttp import web

from swarmlet.api import networks, pb
from swarmlet.api.docker_json import from_docker, to_docker
from swarmlet.api.errors import InvalidArgument
from swarmlet.engineapi.daemon_interface import control_of
from swarmlet.engineapi.params import filters_of, flag, json_of, object_version
from swarmlet.engineapi.responses import done, json_response, listing


async def list_nodes(request: web.Request) -> web.Response:
    requested = pb.ListNodesRequest(filters=filters_of(request))
    return await listing((await control_of(request).list_nodes(requested)).nodes, _to_docker_node)


async def inspect_node(request: web.Request) -> web.Response:
    requested = pb.GetNodeRequest(reference=request.match_info["id"])
    return json_response(_to_docker_node((await control_of(request).get_node(requested)).node))


async def update_node(request: web.Request) -> web.Response:
    version = object_version(request, "node")
    request_body = {key.casefold(): value for key, value in (await json_of(request)).items()}
    for key in ("Role", "Availability"):
        if not request_body.get(key.casefold()):
            # A missing field would mean the enum's first value, and so demote a manager.
            raise InvalidArgument(f'invalid {key}: ""')
    spec = from_docker(pb.NodeSpec, request_body)
    requested = pb.UpdateNodeRequest(node_id=request.match_info["id"], version=version, spec=spec)
    await control_of(request).update_node(requested)
    return done()


async def remove_node(request: web.Request) -> web.Response:
    requested = pb.RemoveNodeRequest(node_id=request.match_info["id"], force=flag(request, "force"))
    await control_of(request).remove_node(requested)
    return done()


def _to_docker_node(node: pb.Node) -> dict[str, Any]:
    document = to_docker(node)
    if node.HasField("manager_status"):
        # Docker leaves out a false one, and Ansible's inventory looks for it.
        document["ManagerStatus"]["Leader"] = node.manager_status.leader
    engine = document["Description"].get("Engine", {})
    # The driver of this swarm's own networks is of no use to clients.
    engine["Plugins"] = [
        plugin for plugin in engine.get("Plugins", []) if plugin["Name"] != networks.ENGINE_DRIVER
    ]
    return document


ROUTES = (
    ("GET", "/nodes", list_nodes),
    ("GET", "/nodes/{id}", inspect_node),
    ("POST", "/nodes/{id}/update", update_node),
    ("DELETE", "/nodes/{id}", remove_node),
)
