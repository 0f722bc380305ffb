"""`service exec`, `attach` and `stats`: finds the tasks, and sends the requests to their nodes."""

import shlex
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing

from swarmlet.api import pb
from swarmlet.api.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    SwarmletError,
    Unavailable,
)
from swarmlet.api.tasktemplates import container_name
from swarmlet.control.agents import AgentCaller, request_all
from swarmlet.control.references import find_named, find_service_or_tasks, find_slot, find_task
from swarmlet.control.validation.privileges import check_privileges
from swarmlet.store.tables import Tables

_STARTED = (pb.TASK_STATE_STARTING, pb.TASK_STATE_RUNNING)


async def execute(
    view: Tables, agents: AgentCaller, requests: AsyncIterator[pb.ExecRequest]
) -> AsyncGenerator[pb.ExecOutput]:
    """Runs the command in the first request, with the other requests as its input.

    Raises InvalidArgument, NotFound, and FailedPrecondition if no command can run in the task.
    """
    first = await anext(requests, None)
    if first is None or not first.reference:
        raise InvalidArgument("the first request of an exec must name a task or a service")
    check_privileges(view, ["privileged"] if first.spec.privileged else [])
    task = running_task(view, first.reference)
    request = pb.AgentCall(exec=pb.ExecCall(task_id=task.id, spec=first.spec))
    inputs = (request.input async for request in requests)
    try:
        async with aclosing(agents.call(task.node_id, request, inputs)) as responses:
            async for response in responses:
                yield response.exec
    except Unavailable as error:
        raise FailedPrecondition(
            f"node {view.hostname(task.node_id)} of task {task.name}: {error}"
        ) from error


def engine_advice(view: Tables, request: pb.ExecRequest) -> str:
    """Says how to run the command with the engine of the task's node; empty if the task has no container."""
    try:
        task = running_task(view, request.reference)
    except SwarmletError:
        return ""
    node, spec = view.nodes.get(task.node_id), request.spec
    if node is None or node.description.engine.runtime != "docker":
        return ""
    words = ["docker", "attach"]
    if spec.command:
        switches = {"-d": spec.detach, "-i": spec.stdin, "-t": spec.tty, "--privileged": spec.privileged}
        # Values of variables and arguments may be secrets, so they are left out.
        variables = (("-e", entry.partition("=")[0]) for entry in spec.env)
        values = [("-u", spec.user), ("-w", spec.dir), *variables]
        words = ["docker", "exec", *(flag for flag, is_set in switches.items() if is_set)]
        words += (word for flag, value in values if value for word in (flag, value))
    command = shlex.join([*words, container_name(task), *spec.command[:1]])
    rest = " ..." if spec.command[1:] else ""
    return f"The engine needs no leader. On {view.hostname(node.id)}, run: {command}{rest}"


async def service_stats(
    view: Tables, agents: AgentCaller, request: pb.ServiceStatsRequest
) -> AsyncGenerator[pb.ServiceStatsResponse]:
    """The resource usage of the requested tasks, by node, once or repeatedly. Raises NotFound."""
    requested = pb.StatsCall(follow=request.follow)
    for reference in request.references:
        service, tasks = find_service_or_tasks(view, reference)
        requested.service_ids.extend([service.id] if service else [])
        requested.task_ids.extend(task.id for task in tasks)
    # Nodes may be removed meanwhile.
    hostnames: dict[str, str] = {}

    def ready_node_ids() -> list[str]:
        ready_ids = [node.id for node in view.nodes if node.status.state == pb.NODE_STATE_READY]
        hostnames.update(
            (node_id, view.hostname(node_id)) for node_id in ready_ids if node_id not in hostnames
        )
        return ready_ids

    call = pb.AgentCall(stats=requested)
    async with aclosing(
        request_all(agents, ready_node_ids(), call, follow=ready_node_ids if request.follow else None)
    ) as responses:
        async for node_id, response in responses:
            if isinstance(response, SwarmletError):
                yield pb.ServiceStatsResponse(warnings=[f"no stats of node {hostnames[node_id]}: {response}"])
            else:
                response.stats.node_id = node_id
                yield pb.ServiceStatsResponse(stats=response.stats)


def running_task(view: Tables, reference: str) -> pb.Task:
    """A running task by its id or name, by service and slot ("web.2"), or the first of a service.

    Raises NotFound, and FailedPrecondition when none runs.
    """
    try:
        tasks = list(view.tasks.find("service", find_named(view.services, reference).id))
    except NotFound:
        slot = find_slot(view, reference)
        if slot is None:
            return _named_task(view, reference)
        tasks = slot
    tasks = [task for task in tasks if task.status.state in _STARTED]
    if not tasks:
        raise FailedPrecondition(f'no task of {reference} is running: "swarmlet service ps" shows why')
    # A task that is not healthy yet, or is being replaced, is used only if there is no other.
    # The latter comes last: on a lost node it keeps the state Running, and cannot be reached.
    return min(tasks, key=lambda t: (t.desired_state, -t.status.state, t.slot, t.node_id))


def _named_task(view: Tables, reference: str) -> pb.Task:
    """Finds a task by id or name. Raises NotFound, and FailedPrecondition if it is not running."""
    try:
        task = find_task(view, reference)
    except NotFound:
        raise NotFound(f"no such task or service: {reference}") from None
    if task.status.state not in _STARTED:
        raise FailedPrecondition(
            f"task {task.name} is not running: name its service instead, to use a task that runs"
        )
    return task
