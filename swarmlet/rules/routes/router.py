"""The router: the global service of Traefik that carries the traffic of all routes.

These definitions are shared by the leader, which creates the service, and the agents, which configure it.
"""

from typing import Final

from swarmlet.api import networks, pb

ROUTER_NAME: Final = "swarmlet-router"
DEFAULT_IMAGE: Final = "traefik:v3.7"
ENTRY_POINTS: Final = {"http": 80, "https": 443}
"""Traefik's names for the ports that the router publishes on its node."""
AGENT_ENTRY_POINT: Final = "agent"
AGENT_PORT: Final = 8081
"""The port on the container's loopback interface at which the agent queries which configuration is in use."""
CHALLENGE_PORT: Final = 8082
"""The port on the container's loopback interface at which the agent responds to ACME challenges."""
CONFIG_DIRECTORY: Final = "/swarmlet"
"""The container path of the configuration. It is in the node's memory, and the agent writes to it."""


def is_router(task: pb.Task) -> bool:
    """Whether the task belongs to the Traefik service that carries the traffic of all routes."""
    return task.endpoint.spec.is_router


def why_no_routes(node: pb.Node) -> str:
    """Why the node can run neither the router nor tasks with routes; empty if it can."""
    if not networks.is_attached(node):
        return node.description.engine.without_overlays or "its tasks are not containers"
    return ""
