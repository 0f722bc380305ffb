"""Makes a task's first health check run within seconds, instead of after a whole interval.

Docker checks more often only during a start period. A check without one therefore gets a start period of one
interval. Failures count from its end, which is when the first check would have run, so no task fails sooner.

An early pass counts only if the task listens where others can reach it. On an empty volume, the official
images of MySQL and PostgreSQL first run a temporary server on a Unix socket, and the usual checks pass
against that. For such a task the check runs again once it listens, or when Docker would run it first.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.runtime.base import Execution, TaskFailed

DEFAULT_INTERVAL_NS = DEFAULT_TIMEOUT_NS = 30 * 10**9
START_INTERVAL_NS = 2 * 10**9


@dataclass(frozen=True)
class EarlyCheck:
    """A health check that runs earlier than it would under Docker."""

    command: Sequence[str]
    interval_seconds: float
    timeout_seconds: float

    async def until_confirmed(
        self,
        execute: Callable[[pb.ExecSpec], Awaitable[Execution]],
        listens: asyncio.Event,
        started_at: float,
    ) -> None:
        """Runs the check until it passes. `started_at` is the task's start, by the loop's clock."""
        loop = asyncio.get_running_loop()
        due_at = started_at + self.interval_seconds
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(due_at):
                    await listens.wait()
            if await self._passes(execute):
                return
            due_at = loop.time() + self.interval_seconds
            if listens.is_set():
                await asyncio.sleep(START_INTERVAL_NS / 1e9)

    async def _passes(self, execute: Callable[[pb.ExecSpec], Awaitable[Execution]]) -> bool:
        """Runs the check once, and returns whether it exited with 0 in time."""
        with suppress(TaskFailed, SwarmletError, TimeoutError):
            execution = await execute(pb.ExecSpec(command=self.command))
            try:
                async with asyncio.timeout(self.timeout_seconds):
                    while await execution.read() is not None:
                        pass
                    return await execution.exit_code() == 0
            finally:
                await execution.close()
        return False


def with_early_checks(task_settings: pb.HealthConfig, image: pb.HealthConfig) -> pb.HealthConfig:
    """Returns the task's settings with a start period, if they need one. Unset values are the image's."""
    test = task_settings.test or image.test
    interval_ns = task_settings.interval_ns or image.interval_ns or DEFAULT_INTERVAL_NS
    start_interval_ns = task_settings.start_interval_ns or image.start_interval_ns or START_INTERVAL_NS
    has_start_period = task_settings.start_period_ns or image.start_period_ns
    if not test or test[0] == "NONE" or has_start_period or interval_ns <= start_interval_ns:
        return task_settings
    early = deepcopy(task_settings)
    early.start_period_ns = interval_ns
    early.start_interval_ns = start_interval_ns
    return early
