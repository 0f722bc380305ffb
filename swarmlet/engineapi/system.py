"""`/_ping`, `/version` and `/info`: the server's version, and this node's role in the swarm."""

import os
from typing import Any

from aiohttp import web

from swarmlet.api import pb
from swarmlet.api.architectures import go_architecture
from swarmlet.api.docker_json import to_docker
from swarmlet.api.enum_names import word_of
from swarmlet.api.errors import SwarmletError
from swarmlet.control.interface import CallOptions
from swarmlet.engineapi.daemon_interface import Node, node_of
from swarmlet.engineapi.engine import engine_or_none, newest
from swarmlet.engineapi.responses import for_docker, json_response
from swarmlet.engineapi.versions import OLDEST, version_of
from swarmlet.runtime.docker.api.connection import written
from swarmlet.runtime.process.usage import machine_memory_bytes


async def ping(request: web.Request) -> web.Response:
    engine = engine_or_none(request)
    # `newest` has waited for the engine as long as a ping may take: nothing here may wait again.
    headers = {
        "Content-Type": "text/plain; charset=utf-8",
        "Cache-Control": "no-cache, no-store, must-revalidate",
        "Pragma": "no-cache",
        "Api-Version": written(await newest(request)),
        "Builder-Version": engine.builder if engine is not None else "",
        "Docker-Experimental": "false",
        "Swarm": _swarm_status(node_of(request).info()),
    }
    return web.Response(body=b"" if request.method == "HEAD" else b"OK", headers=headers)


async def version(request: web.Request) -> web.Response:
    """The engine's version if there is one: programs derive from it what containers support."""
    system, swarmlet_version = os.uname(), node_of(request).info().version
    details = {
        "ApiVersion": written(await newest(request)),
        "MinAPIVersion": written(OLDEST),
        "Os": "linux",
        "Arch": go_architecture(system.machine),
        "KernelVersion": system.release,
    }
    component = {"Name": "Swarmlet", "Version": swarmlet_version, "Details": details}
    of_engine = await _query_engine(request, "/version")
    return json_response(
        {
            "Version": swarmlet_version,
            "GitCommit": "",
            "GoVersion": "",
            **of_engine,
            **details,
            "Platform": {"Name": "Swarmlet"},
            "Components": [component, *(of_engine.get("Components") or ())],
        }
    )


async def info(request: web.Request) -> web.Response:
    """The engine's info, with this node's role in the swarm.

    Without an engine it still has a value for each field that clients read without checking.
    """
    node, system = node_of(request), os.uname()
    swarm_info = node.info()
    of_engine = await _query_engine(request, "/info")
    return json_response(
        {
            "ID": swarm_info.node_id,
            "ServerVersion": swarm_info.version,
            "OperatingSystem": "Linux",
            "OSType": "linux",
            "OSVersion": "",
            "Architecture": system.machine,
            "KernelVersion": system.release,
            "NCPU": os.cpu_count() or 1,
            "MemTotal": machine_memory_bytes(),
            "Driver": "swarmlet",
            "DriverStatus": [],
            "DockerRootDir": "",
            "LoggingDriver": "",
            "CgroupDriver": "none",
            "Plugins": {"Volume": [], "Network": ["overlay"], "Authorization": None, "Log": []},
            "Containers": 0,
            "ContainersRunning": 0,
            "ContainersPaused": 0,
            "ContainersStopped": 0,
            "Images": 0,
            "Labels": [],
            "SecurityOptions": [],
            "Runtimes": {},
            "ExperimentalBuild": False,
            **of_engine,
            "Name": node.hostname,
            "Warnings": [*swarm_info.warnings, *(of_engine.get("Warnings") or ())],
            "Swarm": await _swarm_section(node, swarm_info),
        }
    )


async def _query_engine(request: web.Request, path: str) -> dict[str, Any]:
    """Returns the engine's JSON at `path`; only a warning if that fails, and nothing without an engine."""
    engine = engine_or_none(request)
    if engine is None:
        return {}
    try:
        return dict(await engine.send_request(path, version_of(request)))
    except SwarmletError as error:
        return {"Warnings": [f"WARNING: {error.message}"]}


async def _swarm_section(node: Node, swarm_info: pb.SwarmInfoResponse) -> dict[str, Any]:
    """Builds the `Swarm` section of `/info`. On a manager it includes the cluster and the node counts."""
    reported: dict[str, Any] = {
        "NodeID": swarm_info.node_id,
        "NodeAddr": swarm_info.node_addr,
        "LocalNodeState": word_of(pb.LocalNodeState, swarm_info.local_node_state),
        "ControlAvailable": swarm_info.control_available,
        "Error": for_docker(swarm_info.error),
        "RemoteManagers": [
            {"NodeID": manager.node_id, "Addr": manager.address} for manager in swarm_info.managers
        ]
        or None,
    }
    if swarm_info.control_available:
        # A node's state can also be read while the swarm has no leader.
        control = node.control(CallOptions(may_be_stale=True))
        try:
            cluster = to_docker((await control.get_cluster(pb.GetClusterRequest())).cluster)
            nodes = (await control.list_nodes(pb.ListNodesRequest())).nodes
        except SwarmletError as error:
            return {**reported, "Error": for_docker(error.message)}
        cluster.pop("JoinTokens", None)
        reported["Cluster"] = cluster
        reported["Nodes"] = len(nodes)
        reported["Managers"] = sum(node.HasField("manager_status") for node in nodes)
    return reported


def _swarm_status(swarm_info: pb.SwarmInfoResponse) -> str:
    """Returns the `Swarm` header of a ping response, such as "active/manager" or "inactive"."""
    if swarm_info.local_node_state != pb.LOCAL_NODE_STATE_ACTIVE:
        return word_of(pb.LocalNodeState, swarm_info.local_node_state)
    return "active/manager" if swarm_info.control_available else "active/worker"


ROUTES = (
    ("GET", "/_ping", ping),
    ("HEAD", "/_ping", ping),
    ("GET", "/version", version),
    ("GET", "/info", info),
)
