"""The state of a task's container or program, and what the controllers of both runtimes share."""

import asyncio
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from swarmlet.api import pb
from swarmlet.rules.tasks.stop_settings import grace_period_ns
from swarmlet.runtime.base import Execution, TaskFailed, TaskInterrupted, TaskResources
from swarmlet.runtime.early_checks import EarlyCheck
from swarmlet.util.quantities import format_duration
from swarmlet.util.task_set import first_of

HOST_SHUTDOWN = "stopped when its node was shut down"
UNHEALTHY = "task: unhealthy"
_HEALTH_OUTPUT_LENGTH_MAX = 500
_SLOW_START = (
    "(the check has never passed: if the program needs longer to start, "
    "raise --health-start-period, or healthcheck.start_period)"
)
_INHERITED_CHECK = (
    "(the health check is the image's: if it does not suit this service, "
    "turn it off with healthcheck: {disable: true}, or --no-healthcheck)"
)


@dataclass(kw_only=True)
class ContainerState:
    """The known state of one container or program. It runs only once: an end is final."""

    exit_code: int | None = None
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    health: str = ""
    """"starting", "healthy" or "unhealthy"; empty without a health check."""
    healthy: asyncio.Event = field(default_factory=asyncio.Event)
    unhealthy: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_alive(self) -> bool:
        return not self.ended.is_set()

    def end(self, exit_code: int) -> None:
        """Records that the container has ended. The first exit code wins."""
        if self.exit_code is None:
            self.exit_code = exit_code
        self.ended.set()

    def became(self, health: str) -> None:
        """Records a new health status, and updates the health events. Ignores unknown values."""
        if health not in ("starting", "healthy", "unhealthy"):
            return
        self.health = health
        if health == "healthy":
            self.unhealthy.clear()
            self.healthy.set()
        elif health == "unhealthy":
            self.healthy.clear()
            self.unhealthy.set()


class Controller:
    """The part of `base.TaskController` that both runtimes have in common."""

    def __init__(self, task: pb.Task, resources: TaskResources) -> None:
        self._task = task
        self._resources = resources
        self._begun = asyncio.Event()
        """Set once the task was started, or its start has failed."""
        self._stopping = asyncio.Event()
        self._wait_reasons: list[str] = []
        self._was_running = (
            task.status.state == pb.TASK_STATE_RUNNING and not task.status.restarts_in_place.is_starting
        )
        """Whether an earlier daemon has seen the task become healthy."""
        self._checked_since = 0.0
        """When the wait for the first health check began, by the loop's clock."""

    async def confirm_health(self, listens: asyncio.Event) -> None:
        state = await self._state()
        if state.health and state.is_alive and (check := await self._early_check()):
            await self._until_passed(state, check.until_confirmed(self.execute, listens, self._checked_since))

    async def until_unhealthy(self) -> str:
        await (await self._state()).unhealthy.wait()
        return await self._health_error()

    async def until_recovered(self) -> None:
        await (await self._state()).healthy.wait()

    def wait_reason(self) -> str:
        return self._wait_reasons[-1] if self._wait_reasons else ""

    def _forget_run(self) -> None:
        """Allows another start, after which the task has to pass its health check again."""
        self._stopping.clear()
        self._begun.clear()
        self._was_running = False

    def _refuse_unfinished_restart(self) -> None:
        """For a task that has not been started, raises TaskInterrupted if it has run before.

        Its restart in place was cut short. The host may have booted since, and the node waits for a leader.
        """
        if self._task.status.state == pb.TASK_STATE_RUNNING:
            raise TaskInterrupted("task: its daemon was stopped while it restarted the task")

    @contextmanager
    def _waiting_for(self, what: str) -> Iterator[None]:
        """Sets the task's wait reason during the block. That of an inner block takes precedence."""
        reason = f"waits for {what}"
        self._wait_reasons.append(reason)
        try:
            yield
        finally:
            self._wait_reasons.remove(reason)

    @property
    def _has_stop_signal(self) -> bool:
        """Whether the task has got its stop signal, from this daemon or an earlier one."""
        return self._task.HasField("stop_signalled_at")

    def _begin_grace_period(self) -> None:
        """Records that the task has just got its stop signal."""
        self._task.stop_signalled_at = asyncio.get_running_loop().time()
        self._resources.save_task()

    async def _wait_for_exit(self, state: ContainerState) -> None:
        """Waits until the program has exited, or its grace period is over."""
        period_ns = grace_period_ns(self._task)
        # The clock begins anew at a reboot.
        began = min(self._task.stop_signalled_at, asyncio.get_running_loop().time())
        awaited = f"its program to exit, for up to {format_duration(period_ns)}"
        with self._waiting_for(awaited), suppress(TimeoutError):
            async with asyncio.timeout_at(began + period_ns / 1e9):
                await state.ended.wait()

    async def shutdown(self) -> None:
        raise NotImplementedError

    async def execute(self, spec: pb.ExecSpec) -> Execution:
        raise NotImplementedError

    async def _early_check(self) -> EarlyCheck | None:
        """Returns the task's health check, if it runs earlier than under Docker. Raises TaskFailed."""
        raise NotImplementedError

    async def _state(self) -> ContainerState:
        """Returns the state of the task's container or program. Raises TaskFailed if there is none."""
        raise NotImplementedError

    async def _raise_for_end(self) -> None:
        """Raises TaskFailed, with the cause if it is known, unless the task has exited with 0 by itself."""
        raise NotImplementedError

    async def _health_output(self) -> str:
        """What the last health check has written."""
        raise NotImplementedError

    async def _until_healthy(self, state: ContainerState) -> None:
        if self._was_running:
            return
        self._checked_since = asyncio.get_running_loop().time()
        await self._until_passed(state, state.healthy.wait())

    async def _until_passed(self, state: ContainerState, passed: Coroutine[Any, Any, object]) -> None:
        """Waits for `passed`. Raises TaskFailed if the task fails, is stopped or turns unhealthy before."""
        with self._waiting_for("its health check to pass"):
            events = (state.unhealthy, state.ended, self._stopping)
            await first_of(passed, *(event.wait() for event in events))
        if state.ended.is_set():
            await self._raise_for_end()
        elif self._stopping.is_set():
            raise TaskFailed("task: stopped before it was healthy")
        elif state.unhealthy.is_set():
            error = await self._health_error(_SLOW_START)
            await self.shutdown()
            raise TaskFailed(error, state.exit_code)

    async def _until_ended(self, state: ContainerState) -> None:
        await state.ended.wait()
        await self._raise_for_end()

    async def _health_error(self, hint: str = "") -> str:
        """Returns the error of an unhealthy task, with the output of its last failed check."""
        output = _one_line(await self._health_output())
        is_inherited = not self._task.spec.container_spec.healthcheck.test
        reason = " ".join(filter(None, (output, hint, _INHERITED_CHECK if is_inherited else "")))
        return f"{UNHEALTHY}: {reason}" if reason else UNHEALTHY


def exit_message(exit_code: int, cause: str = "") -> str:
    """Returns the message for a task's exit in Docker's words, followed by the cause."""
    return ": ".join(filter(None, ("task", f"non-zero exit ({exit_code})" if exit_code else "", cause)))


def _one_line(output: str) -> str:
    """Returns the tail of a program's output, where the reason usually is, as one printable line."""
    text = " ".join("".join(c if c.isprintable() else " " for c in output).split())
    return text if len(text) <= _HEALTH_OUTPUT_LENGTH_MAX else f"...{text[-_HEALTH_OUTPUT_LENGTH_MAX:]}"
