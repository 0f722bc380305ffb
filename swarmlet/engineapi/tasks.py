"""`/tasks`: listed and shown.

The progress display of `docker service create`, `update` and `scale` asks for a service's tasks five
times a second, and a hundred displays would keep a leader busy. So its request is held until there is
a change that the display has not seen, or until the display may be about to end. A display is
recognised by its connection, which it keeps.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final
from weakref import WeakKeyDictionary

from aiohttp import web

from swarmlet.api import pb
from swarmlet.api.defaults import with_defaults
from swarmlet.api.docker_json import to_docker
from swarmlet.control.interface import CallOptions, ControlInterface
from swarmlet.engineapi.daemon_interface import control_of, node_of
from swarmlet.engineapi.params import filters_of
from swarmlet.engineapi.responses import adapt_task_spec, json_response, listing

_PROGRESS_FILTER: Final = "_up-to-date"
"""Only the progress display uses this filter."""
HOLD_TIMEOUT_SECONDS: Final = 10.0
ENDING_SECONDS: Final = 1.0
"""In this time before its end a display polls once more."""


@dataclass(frozen=True)
class ClientView:
    """The state of a service that a display has seen, on its connection."""

    version: int
    """The highest version index of the service and its tasks."""
    since: float


Displays = WeakKeyDictionary[asyncio.BaseTransport, dict[str, ClientView]]
DISPLAYS = web.AppKey("displays", Displays)


async def list_tasks(request: web.Request) -> web.Response:
    """Lists the matching tasks except one-off ones. A progress display's request waits for a change."""
    filters = filters_of(request)
    control = await _await_change(request, filters)
    listed = await control.list_tasks(pb.ListTasksRequest(filters=filters))
    # Proxies and Prometheus would take one-off tasks for replicas.
    found = [task for task in listed.tasks if not task.one_off]
    if any(filter_.key == _PROGRESS_FILTER for filter_ in filters):
        # The display counts a job's tasks from 0, as Docker's swarm.
        for task in found:
            if task.HasField("job_iteration") and task.slot:
                task.slot -= 1
    return await listing(found, _to_docker_task)


async def inspect_task(request: web.Request) -> web.Response:
    requested = pb.GetTaskRequest(reference=request.match_info["id"])
    return json_response(_to_docker_task((await control_of(request).get_task(requested)).task))


def _to_docker_task(task: pb.Task) -> dict[str, Any]:
    document = to_docker(task)
    adapt_task_spec(document.get("Spec", {}))
    return document


async def _await_change(request: web.Request, filters: Sequence[pb.Filter]) -> ControlInterface:
    """Long-polls for a progress display until its service changes; returns the control API to read from.

    Returns at once if the filters are not those of a display.
    """
    services = [value for filter_ in filters if filter_.key == "service" for value in filter_.values]
    if (
        len(services) != 1
        or not any(filter_.key == _PROGRESS_FILTER for filter_ in filters)
        or request.transport is None
    ):
        return control_of(request)
    clock = asyncio.get_running_loop()
    displayed = request.app[DISPLAYS].setdefault(request.transport, {})
    watched = control_of(request).watch(pb.WatchRequest(service_id=services[0]))
    # The watch has brought this manager up to date, so it can answer without asking the leader again.
    current = node_of(request).control(CallOptions(may_be_stale=True))
    async with contextlib.aclosing(watched) as responses:
        present = await anext(responses, None)
        if present is None or not present.events:
            return current
        version, shown = _newest_version(present.events), displayed.get(services[0])
        if shown is not None and shown.version == version:
            held_seconds = _hold_seconds(present.events, clock.time() - shown.since)
            try:
                async with asyncio.timeout(held_seconds):
                    updates = await anext(responses, None)
            except TimeoutError:
                return current
            version = max(version, _newest_version(updates.events if updates is not None else ()))
    displayed[services[0]] = ClientView(version, clock.time())
    return current


def _newest_version(events: Sequence[pb.WatchEvent]) -> int:
    return max((_version_index(event.object) for event in events), default=0)


def _version_index(value: pb.StoreObject) -> int:
    return value.service.version.index if value.HasField("service") else value.task.version.index


def _hold_seconds(events: Sequence[pb.WatchEvent], shown_seconds: float) -> float:
    """Returns how long the response may be held back.

    The client's progress display ends when nothing has happened for the time that an update is monitored.
    """
    services = [event.object.service for event in events if event.object.HasField("service")]
    monitor_ns = max(
        (with_defaults(service).spec.update_config.monitor_ns for service in services), default=0
    )
    left_seconds = monitor_ns / 1e9 - shown_seconds
    if left_seconds > 0:
        return min(HOLD_TIMEOUT_SECONDS, left_seconds)
    return 0.0 if left_seconds > -ENDING_SECONDS else HOLD_TIMEOUT_SECONDS


ROUTES = (("GET", "/tasks", list_tasks), ("GET", "/tasks/{id}", inspect_task))
