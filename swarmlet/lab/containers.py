"""The containers of a lab's nodes on the machine's Docker Engine, identified by labels.

Every container that a node made has the node's id as `io.swarmlet.owner`. Blocking: call it in a
thread or a command. Functions raise Unavailable when the engine does not answer. `url` is the engine's
address; if it is empty, DOCKER_HOST applies.
"""

import secrets
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

lazy from docker import APIClient

from swarmlet.api.errors import SwarmletError
from swarmlet.lab import engines
from swarmlet.runtime.engine_address import engine_url, socket_path
lazy from swarmlet.runtime.docker.api.client import pull_image
lazy from swarmlet.runtime.docker.api.connection import EngineRefused
lazy from swarmlet.runtime.docker.config import OWNER_LABEL

_THREADS_MAX = 16


def engine_responds() -> bool:
    """Whether a Docker Engine on this machine answers this user."""
    path = socket_path(engine_url())
    return path is not None and engines.engine_responds(path)


def why_unreachable() -> str:
    """Returns why this process cannot reach the default engine's containers; empty if it can.

    The engine makes a network for a moment, whose bridge must appear here. That needs no image. The default
    bridge proves nothing: another engine on this machine may have one with the same name and addresses.
    """
    bridge = f"swl{secrets.token_hex(6)}"
    name = f"swarmlet-lab-{bridge}"
    # Other projects or a VPN may have used up the engine's address pools. This subnet is reserved for tests.
    ipam: Any = {"Config": [{"Subnet": f"198.19.{secrets.randbelow(256)}.{4 * secrets.randbelow(64)}/30"}]}
    options = {"com.docker.network.bridge.name": bridge, "com.docker.network.bridge.inhibit_ipv4": "true"}
    try:
        with engines.client(engine_url()) as api:
            api.create_network(name, driver="bridge", options=options, ipam=ipam, internal=True)
            try:
                if any(interface == bridge for _, interface in socket.if_nameindex()):
                    return ""
            finally:
                api.remove_network(name)
    except SwarmletError as error:
        return f"the engine has failed to make a network for a trial ({error.message})"
    return "the engine's containers are out of reach, as with Docker Desktop or a rootless engine"


def kill(url: str, node_id: str) -> None:
    """Kills the node's running and paused containers."""
    _for_each_container(url, node_id, lambda api, container: api.kill(container), "running", "paused")


def kill_one(container_id: str) -> None:
    """Kills a container of the default engine."""
    _try(engine_url(), lambda api, container: api.kill(container), container_id)


def stop(url: str, node_id: str) -> None:
    """Stops the node's running containers gracefully."""
    _for_each_container(url, node_id, lambda api, container: api.stop(container), "running")


def pause(url: str, node_id: str) -> None:
    """Pauses the node's running containers."""
    _for_each_container(url, node_id, lambda api, container: api.pause(container), "running")


def unpause(url: str, node_id: str) -> None:
    """Resumes the node's paused containers."""
    _for_each_container(url, node_id, lambda api, container: api.unpause(container), "paused")


def remove(url: str, node_id: str) -> None:
    """Removes all of the node's containers, with their anonymous volumes."""
    _for_each_container(
        url, node_id, lambda api, container: api.remove_container(container, force=True, v=True)
    )


def has_image(name: str) -> bool:
    return _try("", lambda api, image: api.inspect_image(image), name)  # type: ignore[no-untyped-call]


def pull(image: str) -> None:
    with engines.client(engine_url()) as api:
        pull_image(api, image, {})


def remove_image(url: str, name: str) -> None:
    """Removes an image unless a container, of another lab for instance, still uses it."""
    _try(url, lambda api, image: api.remove_image(image), name)


def addresses(url: str, node_id: str) -> list[str]:
    """The IPv4 addresses of the node's running containers, on every engine network they are on."""
    networks = [container["NetworkSettings"]["Networks"] for container in _owned(url, node_id, "running")]
    return sorted(
        endpoint["IPAddress"]
        for by_name in networks
        for endpoint in by_name.values()
        if endpoint["IPAddress"]
    )


def _owned(url: str, node_id: str, *states: str) -> list[dict[str, Any]]:
    """The node's containers: all, or those in one of the `states`."""
    with engines.client(engine_url(url)) as api:
        entries = api.containers(all=True, filters={"label": f"{OWNER_LABEL}={node_id}"})
    return [container for container in entries if not states or container["State"] in states]


def _for_each_container(
    url: str, node_id: str, action: Callable[[APIClient, str], object], *states: str
) -> None:
    """Applies the action in parallel to the node's containers: all, or those in one of the `states`."""
    with ThreadPoolExecutor(_THREADS_MAX) as threads:
        list(threads.map(lambda container: _try(url, action, container["Id"]), _owned(url, node_id, *states)))


def _try(url: str, action: Callable[[APIClient, str], object], name: str) -> bool:
    """Applies the action. Returns False if the object is gone, or in a state that does not allow it."""
    try:
        with engines.client(engine_url(url)) as api:
            action(api, name)
    except EngineRefused as error:
        if error.status not in (404, 409):
            raise
        return False
    return True
