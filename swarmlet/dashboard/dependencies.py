"""Waits for the services of a stack that is changed from a page: until they are up, or have ended."""

import asyncio
import time
from collections.abc import Callable, Set
from contextlib import aclosing, suppress
from typing import Final, Self

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition, SwarmletError
from swarmlet.api.labels import STACK_LABEL
from swarmlet.control.interface import ControlInterface
from swarmlet.convergence.convergence import Convergence
from swarmlet.convergence.goal import Goal
from swarmlet.convergence.results import REQUEUE_SECONDS, ConvergenceStatus, GaveUp, NotConverged
from swarmlet.convergence.timeout import WAIT_SECONDS_DEFAULT, WaitTimeout
from swarmlet.stack.ending_tasks import EndingTasks, of_removed_services
from swarmlet.util.task_set import cancel, first_of

WAIT_TIMEOUT_SECONDS: Final = WAIT_SECONDS_DEFAULT
ENDING_TIMEOUT_SECONDS: Final = 30.0
"""How long the tasks of removed services are waited for, beyond their grace period."""


class PageProgress:
    """The `Progress` of a deployment from a page, which shows only warnings. Used as a context manager."""

    def __init__(self, control: ControlInterface, stack: str) -> None:
        self.warnings: list[str] = []
        self._control = control
        self._stack = stack
        self._goals: dict[str, Goal] = {}
        self._watching: dict[str, asyncio.Task[str | None]] = {}
        self._up: set[str] = set()
        self._beyond_steps: set[str] = set()
        self._changed = asyncio.Event()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await cancel(*self._watching.values())

    def report(self, text: str) -> None:
        """Does nothing: the page has shown the plan."""

    def warn(self, text: str) -> None:
        self.warnings.append(text)

    async def wait_for_former_tasks(self, names: Set[str]) -> None:
        if names:
            await until_ended(self._control, self._stack, names)

    def follow(self, key: str, goal: Goal) -> None:
        """Registers the service, so that `is_up` and `failure` can watch it on demand."""
        self._goals[key] = goal

    def is_up(self, key: str) -> bool:
        return self.failure(key) is None and key in self._up

    def has_passed_steps(self, key: str) -> bool:
        self._finished_watch(key)
        return key in self._beyond_steps

    def has_succeeded(self, key: str) -> bool:
        finished_task = self._finished_watch(key)
        return finished_task is not None and finished_task.result() is None

    def failure(self, key: str) -> str | None:
        finished_task = self._finished_watch(key)
        return None if finished_task is None else finished_task.result()

    async def wait(self, is_enough: Callable[[], bool]) -> None:
        while not is_enough():
            self._changed.clear()
            await self._changed.wait()

    def _finished_watch(self, key: str) -> asyncio.Task[str | None] | None:
        """Returns the service's watch if it has finished. Starts it lazily, since few are ever needed."""

        def note(convergence: Convergence, status: ConvergenceStatus) -> None:
            if convergence.lets_dependents_start(status):
                self._up.add(key)
            if convergence.has_passed_steps:
                self._beyond_steps.add(key)
            self._changed.set()

        async def watch(goal: Goal) -> str | None:
            try:
                await until_converged(self._control, goal, note)
            except SwarmletError as error:
                return error.message
            return None

        if key in self._goals:
            self._watching[key] = asyncio.create_task(watch(self._goals.pop(key)))
            self._watching[key].add_done_callback(lambda _: self._changed.set())
        task = self._watching.get(key)
        return task if task is not None and task.done() else None


async def until_ended(control: ControlInterface, stack: str, names: Set[str]) -> None:
    """Waits for the tasks of the stack's removed services with these names, except on nodes that are down.

    Raises FailedPrecondition if one does not end in time.
    """
    stack_filters = [pb.Filter(key="label", values=[f"{STACK_LABEL}={stack}"])]
    tasks = (await control.list_tasks(pb.ListTasksRequest(filters=stack_filters))).tasks
    services = (await control.list_services(pb.ListServicesRequest(filters=stack_filters))).services
    ending = EndingTasks(task for task in of_removed_services(tasks, services) if task.service_name in names)

    async def watch_tasks() -> None:
        request = pb.WatchRequest(kinds=["task"], service_ids=sorted(ending.service_ids))
        async with aclosing(control.watch(request)) as responses:
            async for response in responses:
                ending.take(response)
                if not ending.left:
                    return

    async def poll_nodes() -> None:
        while True:
            ending.take_nodes((await control.list_nodes(pb.ListNodesRequest())).nodes)
            if not ending.left:
                return
            await asyncio.sleep(REQUEUE_SECONDS)

    if not ending.left:
        return
    timeout = asyncio.sleep(ending.grace_seconds + ENDING_TIMEOUT_SECONDS)
    for finished_task in await first_of(watch_tasks(), poll_nodes(), timeout):
        finished_task.result()
    if ending.left:
        raise FailedPrecondition(f"{ending.describe_late()}: try again later")


async def until_converged(
    control: ControlInterface, goal: Goal, on_status: Callable[[Convergence, ConvergenceStatus], None]
) -> None:
    """Returns once the service has converged. Raises FailedPrecondition if it never will.

    Calls `on_status` after each evaluation.
    """

    async def list_nodes() -> dict[str, pb.Node]:
        return {node.id: node for node in (await control.list_nodes(pb.ListNodesRequest())).nodes}

    nodes = await list_nodes()
    # A page cannot set the limit, and a migration may well need longer.
    timeout, changed = WaitTimeout(WAIT_TIMEOUT_SECONDS, is_for_all=True, spares_work=True), asyncio.Event()
    convergence = Convergence(goal, timeout, lambda: nodes)

    async def read() -> None:
        request = pb.WatchRequest(kinds=["service", "task"], service_ids=[goal.service.id])
        async with aclosing(control.watch(request)) as responses:
            async for response in responses:
                if response.snapshot:
                    convergence.forget()
                for event in response.events:
                    convergence.take(event)
                if response.snapshot and not response.events:
                    break
                changed.set()
        raise NotConverged("it was removed")

    async def poll_nodes() -> None:
        nonlocal nodes
        while True:
            await asyncio.sleep(REQUEUE_SECONDS)
            nodes = await list_nodes()

    async def evaluate() -> None:
        while True:
            if convergence.is_known:
                status = convergence.evaluate(time.monotonic())
                on_status(convergence, status)
                if status.is_over:
                    return
            changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(min(REQUEUE_SECONDS, timeout.seconds)):
                    await changed.wait()

    try:
        for finished_task in await first_of(read(), poll_nodes(), evaluate()):
            finished_task.result()
    except GaveUp as error:
        raise FailedPrecondition(f"is not up after {timeout}: {'; '.join(error.reasons)}") from None
    except NotConverged as error:
        raise FailedPrecondition(f"has failed: {error}") from None
