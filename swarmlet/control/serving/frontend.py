"""Code shared by the two front ends of the control API: the Docker Engine API and the dashboard."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from datetime import UTC, datetime
from typing import Any, Final, Protocol

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, Unavailable
from swarmlet.api.logposition import LogPosition
from swarmlet.control.interface import CallOptions, ControlInterface, Unary
from swarmlet.control.serving.forwarding import DEADLINE_SECONDS
from swarmlet.registry.pinning import PinnedImage, outdated_error, pin, warnings_of
from swarmlet.rules.services.unpinned_images import misses_rebuild, rebuild_warning

LEADERLESS_TIMEOUT_SECONDS: Final = 30.0
"""How long a reader waits for a new leader."""
_PAUSE_SECONDS: Final = 0.5
_ATTEMPT_TIMEOUT_SECONDS: Final = 1.5 * DEADLINE_SECONDS
"""Calls that no leader answers have failed by then."""


class Node(Protocol):
    """The daemon that a front end belongs to."""

    @property
    def hostname(self) -> str: ...

    def info(self) -> pb.SwarmInfoResponse:
        """The node's own role in a swarm, known without a request to others."""

    def control(self, options: CallOptions = CallOptions()) -> ControlInterface:
        """Returns the control API that currently serves requests on this node."""


async def send_request(control: ControlInterface, name: str, /, **fields: Any) -> Any:
    """Calls the operation `name` with a request built from `fields`, and returns its response."""
    operation: Unary[Any, Any] = getattr(ControlInterface, name)
    return await operation.of(control)(operation.request(**fields))


async def followed_logs(
    control: Callable[[], ControlInterface], requested: pb.ServiceLogsRequest
) -> AsyncIterator[pb.ServiceLogsResponse]:
    """Yields a service's log lines, and resumes without duplicates if the leader is lost."""
    clock = asyncio.get_running_loop()
    position, leader_seen_at = LogPosition(requested.options, datetime.now(UTC)), clock.time()
    request = pb.ServiceLogsRequest()
    request.CopyFrom(requested)
    while True:
        requested_at = clock.time()
        try:
            async with aclosing(control().service_logs(request)) as responses:
                async for response in responses:
                    leader_seen_at = clock.time()
                    new = position.new_of(response.lines)
                    yield pb.ServiceLogsResponse(
                        lines=new, warnings=response.warnings, is_history=response.is_history
                    )
            return
        except Unavailable:
            if clock.time() - requested_at > _ATTEMPT_TIMEOUT_SECONDS:
                # There was a leader until now, but no new line.
                leader_seen_at = clock.time()
            elif clock.time() - leader_seen_at > LEADERLESS_TIMEOUT_SECONDS:
                raise
        await asyncio.sleep(_PAUSE_SECONDS)
        request.options.CopyFrom(position.resumed())


async def pin_image(node: Node, task: pb.TaskSpec, current: pb.Service | None = None) -> list[str]:
    """Pins the task's image to its digest; returns warnings if no digest can be found.

    `current`: the service to be updated, whose stored login is used if the task has none.
    Only for users who may update it. Raises FailedPrecondition if it would stay on its old digest.
    """
    container = task.container_spec
    if not container.image or "@" in container.image or not await _is_for_containers(node):
        return []
    pinned = None
    if current is not None and not container.pull_auth:
        request = pb.ResolveImagesRequest(images={current.id: container.image})
        if resolved := (await node.control().resolve_images(request)).images.get(current.id):
            pinned = PinnedImage.from_message(resolved)
    if pinned is None or pinned.is_denied:
        pinned = await asyncio.to_thread(pin, container.image, container.pull_auth)
    if error := outdated_error(pinned, current):
        raise FailedPrecondition(error)
    pinned.apply_to(task)
    return warnings_of([pinned])


async def rebuild_warnings(node: Node, current: pb.Service, spec: pb.ServiceSpec) -> list[str]:
    """Returns a warning if the update to `spec` would miss an image that was rebuilt under its tag."""
    is_missed = misses_rebuild(current, spec) and await _is_for_containers(node)
    return [rebuild_warning([spec.name])] if is_missed else []


async def _is_for_containers(node: Node) -> bool:
    """Whether any node runs a Docker engine. This node may be a manager without tasks."""
    if node.info().runtime == "docker":
        return True
    response = await node.control().list_nodes(pb.ListNodesRequest())
    return any(other.description.engine.runtime == "docker" for other in response.nodes)
