"""Waits for the services of a stack that is changed from a page: until they are up, or have ended."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Mapping, Set
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, Final, Self

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.api.labels import STACK_LABEL
from swarmlet.control.interface import ControlInterface
from swarmlet.manager.orchestrator.tasks import takes_tasks
from swarmlet.monitoring.problems.detection import health_of
from swarmlet.monitoring.rows import service_row, task_row
from swarmlet.rules.constraints import node_matches
from swarmlet.rules.revision import Revision, is_unseen
from swarmlet.util.task_set import cancel

WAIT_TIMEOUT_SECONDS: Final = 120.0
ENDING_TIMEOUT_SECONDS: Final = 30.0
"""How long the tasks of removed services are waited for."""
_PAUSED: Final = frozenset({"paused", "rollback_paused"})
_ROLLED_BACK: Final = frozenset({"rollback_started", "rollback_completed"})


class PageProgress:
    """The `Progress` of a deployment from a page, which shows only warnings. Used as a context manager."""

    def __init__(self, control: ControlInterface, stack: str) -> None:
        self.warnings: list[str] = []
        self._control = control
        self._stack = stack
        self._unwatched: dict[str, Callable[[], Coroutine[Any, Any, None]]] = {}
        self._watching: dict[str, asyncio.Task[str | None]] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await cancel(*self._watching.values())

    def report(self, text: str) -> None:
        """Does nothing: the page has shown the plan."""

    def warn(self, text: str) -> None:
        self.warnings.append(text)

    async def wait_for_former_tasks(self, names: Set[str]) -> None:
        if not names:
            return
        own = [pb.Filter(key="label", values=[f"{STACK_LABEL}={self._stack}"])]
        tasks = (await self._control.list_tasks(pb.ListTasksRequest(filters=own))).tasks
        if former := {task.service_id for task in tasks if task.service_name in names}:
            await until_ended(self._control, sorted(former))

    def follow(self, key: str, service: pb.Service, *, is_changed: bool, must_complete: bool) -> None:
        self._unwatched[key] = partial(
            until_up, self._control, service.id, must_complete=must_complete, is_changed=is_changed
        )

    def is_up(self, key: str) -> bool:
        ended = self._ended(key)
        return ended is not None and ended.result() is None

    def failure(self, key: str) -> str | None:
        ended = self._ended(key)
        return None if ended is None else ended.result()

    async def wait(self, is_enough: Callable[[], bool]) -> None:
        while not is_enough():
            running = [task for task in self._watching.values() if not task.done()]
            await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)

    def _ended(self, key: str) -> asyncio.Task[str | None] | None:
        """The watch of a service, if it has ended. It begins here: most services are never waited for."""

        async def watch(until: Callable[[], Coroutine[Any, Any, None]]) -> str | None:
            try:
                await until()
            except SwarmletError as error:
                return error.message
            return None

        if key in self._unwatched:
            self._watching[key] = asyncio.create_task(watch(self._unwatched.pop(key)))
        task = self._watching.get(key)
        return task if task is not None and task.done() else None


async def until_ended(control: ControlInterface, service_ids: list[str]) -> None:
    """Returns when no task of the removed services is left, or after ENDING_TIMEOUT_SECONDS."""
    tasks: set[str] = set()
    request = pb.WatchRequest(kinds=["task"], service_ids=service_ids)
    with suppress(TimeoutError, SwarmletError):
        async with asyncio.timeout(ENDING_TIMEOUT_SECONDS), aclosing(control.watch(request)) as responses:
            async for response in responses:
                if response.snapshot:
                    tasks.clear()
                for event in response.events:
                    is_gone = event.kind == pb.CHANGE_KIND_DELETE
                    (tasks.discard if is_gone else tasks.add)(event.object.task.id)
                if not tasks:
                    return


async def until_up(
    control: ControlInterface, service_id: str, *, must_complete: bool, is_changed: bool
) -> None:
    """Returns once the service's tasks are healthy or, with `must_complete`, have succeeded.

    `is_changed`: it was just updated, so that a rollback means that this has failed.
    Raises FailedPrecondition with the reason after WAIT_TIMEOUT_SECONDS.
    """
    service: pb.Service | None = None
    tasks: dict[str, pb.Task] = {}
    nodes = {node.id: node for node in (await control.list_nodes(pb.ListNodesRequest())).nodes}
    try:
        async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
            request = pb.WatchRequest(kinds=["service", "task"], service_ids=[service_id])
            async with aclosing(control.watch(request)) as responses:
                async for response in responses:
                    if response.snapshot:
                        service = None
                        tasks.clear()
                    for event in response.events:
                        found, is_gone = event.object, event.kind == pb.CHANGE_KIND_DELETE
                        if found.HasField("service"):
                            service = None if is_gone else found.service
                        elif is_gone:
                            tasks.pop(found.task.id, None)
                        else:
                            tasks[found.task.id] = found.task
                    if service is None:
                        continue
                    _check_update(service, is_changed=is_changed)
                    if _is_up(service, tasks, nodes, must_complete=must_complete):
                        return
    except TimeoutError:
        pass
    rows = [task_row(task) for task in tasks.values()]
    reason = "" if service is None else health_of(service_row(service), rows, time.time()).reason
    raise FailedPrecondition(f"is not up after {WAIT_TIMEOUT_SECONDS:.0f} s{reason and f': {reason}'}")


def _check_update(service: pb.Service, *, is_changed: bool) -> None:
    """Raises FailedPrecondition when the service will not be up as it was asked for."""
    update = service_row(service)["update"]
    state = update["state"]
    if state in _PAUSED or (is_changed and state in _ROLLED_BACK):
        raise FailedPrecondition(update["message"] or f"its update is {state.replace('_', ' ')}")


def _is_up(
    service: pb.Service, tasks: Mapping[str, pb.Task], nodes: Mapping[str, pb.Node], *, must_complete: bool
) -> bool:
    if is_unseen(service) or service.gate.stage == pb.ROLLOUT_STAGE_PRE_START:
        return False
    row = service_row(service)
    revision = Revision(service, nodes.get)

    def is_current(task: pb.Task) -> bool:
        # What replaces no task, such as scaling, leaves them with the version before.
        return (
            row["update"]["state"] in ("completed", "held")
            or task.spec_version == service.spec_version
            or not revision.is_outdated(task)
        )

    current = [task_row(task) for task in tasks.values() if is_current(task) and not task.one_off]
    health = health_of(row, current, time.time())
    if row["replicas"] is None:
        # Some nodes may not have their task yet.
        constraints = service.spec.task_template.placement.constraints
        fit = [node for node in nodes.values() if takes_tasks(node) and node_matches(constraints, node)]
        health.wanted = max(health.wanted, len(fit))
    if must_complete and row["iteration"] is None:
        # No job, but a service that runs once.
        return len([task for task in current if task["state"] == "complete"]) >= health.wanted
    return (health.running if row["iteration"] is None else health.completed) >= health.wanted
