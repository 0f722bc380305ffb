"""Docker's health checks for runtimes that have no engine to run them.

Knows intervals, retries and states; how a probe is executed is the runtime's business (a callable).
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from swarmlet.api import pb
from swarmlet.runtime.base import TaskRejected
from swarmlet.runtime.container_state import ContainerState
from swarmlet.runtime.early_checks import EarlyCheck, with_early_checks


@dataclass(frozen=True)
class HealthCheck:
    """A health check's command and timing. The defaults are Docker's."""

    command: tuple[str, ...]
    interval_seconds: float = 30.0
    timeout_seconds: float = 30.0
    start_period_seconds: float = 0.0
    start_interval_seconds: float = 5.0
    retries: int = 3

    @staticmethod
    def from_spec(config: pb.HealthConfig) -> HealthCheck | None:
        """Builds the health check.

        None if the spec has no test, or NONE. Raises TaskRejected for an unknown kind of test.
        """
        if not config.test or config.test[0] == "NONE":
            return None
        kind, *words = config.test
        if kind == "CMD-SHELL":
            words = ["/bin/sh", "-c", *words]
        elif kind != "CMD":
            raise TaskRejected(f"unknown type {kind!r} of health check: use CMD, CMD-SHELL or NONE")
        if not words:
            raise TaskRejected(f"health check {kind} has no command")
        config = with_early_checks(config, pb.HealthConfig())
        settings: dict[str, Any] = {
            "interval_seconds": config.interval_ns / 1e9,
            "timeout_seconds": config.timeout_ns / 1e9,
            "start_period_seconds": config.start_period_ns / 1e9,
            "start_interval_seconds": config.start_interval_ns / 1e9,
            "retries": config.retries,
        }
        return HealthCheck(tuple(words), **{name: value for name, value in settings.items() if value})


def early_check_of(config: pb.HealthConfig) -> EarlyCheck | None:
    """Returns the spec's health check, if it runs earlier than under Docker."""
    check = HealthCheck.from_spec(config)
    if check is None or with_early_checks(config, pb.HealthConfig()) == config:
        return None
    return EarlyCheck(check.command, check.interval_seconds, check.timeout_seconds)


async def monitor_health(
    check: HealthCheck, probe: Callable[[float], Awaitable[bool]], state: ContainerState
) -> None:
    """Probes the task until cancelled. An unhealthy task may recover.

    `probe` is given the timeout in seconds and returns whether the check passed in time. Failures
    within the start period do not count until the first success.
    """
    loop = asyncio.get_running_loop()
    started = loop.time()

    def is_in_start_period() -> bool:
        return state.health == "starting" and loop.time() - started < check.start_period_seconds

    failing_streak = 0
    while True:
        pause_seconds = check.interval_seconds
        await asyncio.sleep(
            min(check.start_interval_seconds, pause_seconds) if is_in_start_period() else pause_seconds
        )
        was_in_start_period = is_in_start_period()
        if await probe(check.timeout_seconds):
            failing_streak = 0
            state.became("healthy")
        elif not was_in_start_period:
            failing_streak += 1
            if failing_streak >= check.retries:
                state.became("unhealthy")
