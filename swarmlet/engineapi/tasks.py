"""`/tasks`: listed and shown.

The progress display of `docker service create`, `update` and `scale` asks for a service's tasks five
times a second, and a hundred displays would keep a leader busy. So its request is held until there is
a change that the display has not seen, or until the display may be about to end. A display is
recognised by its connection, which it keeps.

Its last request is held until the update is over, so that it does not report success too early. All other
clients get the tasks as they are.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final
from weakref import WeakKeyDictionary

from aiohttp import web

from swarmlet.api import pb
from swarmlet.api.defaults import UPDATE_MONITOR_NS
from swarmlet.api.docker_json import to_docker
from swarmlet.api.enum_names import word_of
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import is_terminal
from swarmlet.control.interface import CallOptions, ControlInterface
from swarmlet.convergence.docker_progress import DockerProgress, docker_progress
from swarmlet.convergence.goal import monitor_of
from swarmlet.engineapi.daemon_interface import control_of, node_of
from swarmlet.engineapi.params import filters_of
from swarmlet.engineapi.responses import adapt_task_spec, json_response, listing

_PROGRESS_FILTER: Final = "_up-to-date"
"""Only the progress display uses this filter."""
HOLD_TIMEOUT_SECONDS: Final = 10.0
ENDING_SECONDS: Final = 1.0
"""In this time before its end a display polls once more."""
LAST_HOLD_SECONDS: Final = 30.0
"""How long a display's last request is held at most. Proxies commonly give up after a minute."""


@dataclass
class ClientView:
    """The state of a service that Docker's progress display has last seen on one connection."""

    version: int = -1
    """The highest version index of the service and its tasks."""
    ends_at: float = math.inf
    """When the display's countdown to its success ends, by the loop's clock; infinite without one."""


Displays = WeakKeyDictionary[asyncio.BaseTransport, dict[str, ClientView]]
DISPLAYS = web.AppKey("displays", Displays)


async def list_tasks(request: web.Request) -> web.Response:
    """Lists the matching tasks except one-off ones. A progress display's request waits for a change."""
    filters = filters_of(request)
    is_display = any(filter_.key == _PROGRESS_FILTER for filter_ in filters)
    services = [value for filter_ in filters if filter_.key == "service" for value in filter_.values]
    control = control_of(request)
    if is_display and len(services) == 1 and request.transport is not None:
        view = request.app[DISPLAYS].setdefault(request.transport, {}).setdefault(services[0], ClientView())
        service = await _await_change(control, services[0], view)
        # The watch has brought this manager up to date, so it can answer without asking the leader again.
        control = node_of(request).control(CallOptions(may_be_stale=True))
        if service is not None and not is_job(service.spec.mode):
            return await listing(await _displayed_tasks(control, service.id, view), _to_docker_task)
    replicas = await _replicas(control, filters)
    if is_display:
        # The display counts a job's tasks from 0, as Docker's swarm.
        for task in replicas:
            if task.HasField("job_iteration") and task.slot:
                task.slot -= 1
    return await listing(replicas, _to_docker_task)


async def inspect_task(request: web.Request) -> web.Response:
    requested = pb.GetTaskRequest(reference=request.match_info["id"])
    return json_response(_to_docker_task((await control_of(request).get_task(requested)).task))


def _to_docker_task(task: pb.Task) -> dict[str, Any]:
    document = to_docker(task)
    adapt_task_spec(document.get("Spec", {}))
    if "DesiredState" in document:
        document["DesiredState"] = word_of(pb.TaskState, _desired_state(task))
    for attachment in document.get("NetworksAttachments", ()):
        # Docker lists only the IPv4 address. Traefik would take the last one, and Prometheus each.
        if addresses := [address for address in attachment.get("Addresses", ()) if ":" not in address]:
            attachment["Addresses"] = addresses
    return document


def _desired_state(task: pb.Task) -> pb.TaskState.ValueType:
    """Returns the desired state that Docker's clients see.

    A service without replicas keeps its ended tasks, which Docker deletes. swarm-cronjob would take them
    for running ones, and skip the job for ever.
    """
    is_history = task.desired_state == pb.TASK_STATE_REMOVE and is_terminal(task.status.state)
    return pb.TASK_STATE_SHUTDOWN if is_history else task.desired_state


async def _replicas(control: ControlInterface, filters: Sequence[pb.Filter]) -> list[pb.Task]:
    """Lists tasks without the one-off ones, which proxies and Prometheus would take for replicas."""
    request = pb.ListTasksRequest(filters=filters)
    states: list[str] = []
    for filter_ in request.filters:
        if filter_.key == "desired-state":
            states += map(str.lower, filter_.values)
            if "shutdown" in states:
                filter_.values.append("remove")
    response = await control.list_tasks(request)
    return [
        task
        for task in response.tasks
        if not task.one_off and (not states or word_of(pb.TaskState, _desired_state(task)) in states)
    ]


async def _await_change(control: ControlInterface, service_id: str, view: ClientView) -> pb.Service | None:
    """Long-polls until a display's service changes. Returns the service as it was; None if there is none."""
    async with contextlib.aclosing(control.watch(pb.WatchRequest(service_id=service_id))) as responses:
        events = (await anext(responses, pb.WatchResponse())).events
        version = _newest_version(events)
        if events and view.version == version:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_hold_seconds(view)):
                    updates = await anext(responses, pb.WatchResponse())
                version = max(version, _newest_version(updates.events))
    view.version = version
    return next((event.object.service for event in events if event.object.HasField("service")), None)


async def _displayed_tasks(control: ControlInterface, service_id: str, view: ClientView) -> Sequence[pb.Task]:
    """Returns the tasks for a display, and tracks its countdown in `view`.

    If the display is about to end too early, this first waits. After LAST_HOLD_SECONDS, an unfinished update
    restarts the countdown. Tasks that are slow to stop do not, since Docker does not wait for them at all.
    """
    clock = asyncio.get_running_loop()
    progress = await _read_progress(control, service_id)
    # The display takes 0 for "not set".
    monitor_seconds = monitor_of(progress.service) or UPDATE_MONITOR_NS / 1e9
    if progress.is_premature and min(view.ends_at - clock.time(), monitor_seconds) <= ENDING_SECONDS:
        changes = control.watch(pb.WatchRequest(service_id=service_id))
        with contextlib.suppress(TimeoutError):
            async with contextlib.aclosing(changes), asyncio.timeout(LAST_HOLD_SECONDS):
                async for _ in changes:
                    progress = await _read_progress(control, service_id)
                    if not progress.is_premature:
                        break
        if progress.is_premature and progress.is_rolling:
            progress = progress.unconverged()
    view.ends_at = min(view.ends_at, clock.time() + monitor_seconds) if progress.looks_converged else math.inf
    return progress.tasks


async def _read_progress(control: ControlInterface, service_id: str) -> DockerProgress:
    service = (await control.get_service(pb.GetServiceRequest(reference=service_id))).service
    tasks = await _replicas(control, [pb.Filter(key="service", values=[service_id])])
    nodes = (await control.list_nodes(pb.ListNodesRequest())).nodes
    return docker_progress(service, tasks, {node.id: node for node in nodes}, time.time())


def _newest_version(events: Sequence[pb.WatchEvent]) -> int:
    return max((_version_index(event.object) for event in events), default=0)


def _version_index(value: pb.StoreObject) -> int:
    return value.service.version.index if value.HasField("service") else value.task.version.index


def _hold_seconds(view: ClientView) -> float:
    """Returns how long a response may be held back without delaying the end of the display."""
    left_seconds = view.ends_at - asyncio.get_running_loop().time()
    if left_seconds > 0:
        return min(HOLD_TIMEOUT_SECONDS, left_seconds)
    return 0.0 if left_seconds > -ENDING_SECONDS else HOLD_TIMEOUT_SECONDS


ROUTES = (("GET", "/tasks", list_tasks), ("GET", "/tasks/{id}", inspect_task))
