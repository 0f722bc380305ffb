"""Runs the leader's background jobs, and restarts one that fails without disturbing the others.

A job keeps its progress in the store and reads it when it starts, as it must for a new leader anyway. So it
needs no retry loop of its own for a write that was not committed: it lets the error out, and starts again.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

import structlog

from swarmlet.api.errors import SwarmletError
from swarmlet.util.backoff import Backoff

type Job = Callable[[], Awaitable[None]]
"""Runs until it is cancelled. It is called again after every failure."""

BACKOFF_SECONDS_MIN: Final = 0.5
BACKOFF_SECONDS_MAX: Final = 10.0
STABLE_SECONDS: Final = 60.0
"""A job that ran for this long is restarted after the shortest delay again."""

log = structlog.get_logger(__name__)


async def supervise(jobs: Mapping[str, Job]) -> None:
    """Runs the jobs until cancelled. Their names are for the log."""
    async with asyncio.TaskGroup() as group:
        for name, job in jobs.items():
            group.create_task(_keep_running(name, job), name=name)


async def _keep_running(name: str, job: Job) -> None:
    clock = asyncio.get_running_loop().time
    backoff = Backoff(BACKOFF_SECONDS_MIN, BACKOFF_SECONDS_MAX)
    while True:
        started_at = clock()
        try:
            # In a task of its own: a TaskGroup whose child fails leaves its parent marked as cancelling.
            await asyncio.ensure_future(job())
        except* SwarmletError as errors:
            log.warning("a job of the leader was interrupted", job=name, error=str(errors.exceptions[0]))
        except* Exception:
            log.exception("a job of the leader failed", job=name)
        # An error in a job's clean-up takes the place of its cancellation.
        if (task := asyncio.current_task()) is not None and task.cancelling():
            raise asyncio.CancelledError
        if clock() - started_at >= STABLE_SECONDS:
            backoff.reset()
        await asyncio.sleep(backoff.next_seconds())
