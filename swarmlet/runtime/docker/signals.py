"""Sends a task's container its stop signal once, and kills it, although requests may fail or get lost."""

import asyncio
from contextlib import suppress

import structlog
from docker import APIClient

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.taskstate import is_to_run
from swarmlet.rules.tasks.stop_settings import grace_period_ns, stop_signal
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.containers import Container, Containers
from swarmlet.runtime.docker.exits import signal_number

_KILL_SECONDS = 10.0
"""How long a killed container may take to end before it is killed again."""

_log = structlog.get_logger(__name__)


class Signals:
    """Signals one task's container. Methods raise the engine's errors, and the caller retries."""

    def __init__(self, containers: Containers, task: pb.Task) -> None:
        self._containers = containers
        self._task = task
        self._is_uncertain = not is_to_run(task.desired_state)
        """Whether an earlier request, or an earlier daemon, may have sent the stop signal."""
        self._refused_since: float | None = None

    async def send_stop_signal(self, container: Container) -> bool:
        """Returns True once the container has got its stop signal.

        Returns False if it does not run, or if the engine has refused the signal for a whole grace period.
        """
        signal = stop_signal(self._task) or await self._image_signal(container)
        if self._is_uncertain and await self._has_received(container, signal):
            return True
        self._is_uncertain = True
        try:
            return await self._send(container, signal)
        except EngineRefused as error:
            now = asyncio.get_running_loop().time()
            if self._refused_since is None:
                self._refused_since = now
            if now - self._refused_since < grace_period_ns(self._task) / 1e9:
                raise
            _log.warning("the engine refuses a task's stop signal", task=self._task.id, error=str(error))
            return False

    async def kill(self, container: Container) -> None:
        """Sends SIGKILL until the container has ended."""
        while container.is_alive and await self._send(container, "SIGKILL"):
            with suppress(TimeoutError):
                async with asyncio.timeout(_KILL_SECONDS):
                    await container.ended.wait()

    async def _image_signal(self, container: Container) -> str:
        """Returns the image's stop signal, also for a container that cannot be inspected."""
        engine = self._containers.engine
        with suppress(EngineRefused):
            if not container.inspected and (entry := await engine.list_entry(container.id)):
                image = await engine.find(APIClient.inspect_image, entry["ImageID"]) or {}
                return str((image.get("Config") or {}).get("StopSignal") or container.stop_signal)
        return container.stop_signal

    async def _has_received(self, container: Container, signal: str) -> bool:
        """Whether the engine's events show the signal. In doubt, a second signal is better than none."""
        with suppress(SwarmletError):
            container.signals |= await self._containers.engine.recent_signals(container.id)
        return signal_number(signal) in container.signals

    async def _send(self, container: Container, signal: str) -> bool:
        """Sends the container a signal. Returns False if it does not run."""
        try:
            await self._containers.engine.call_on_container(APIClient.kill, container.id, signal)
        except EngineRefused as error:
            if error.status not in (404, 409):
                raise
            with suppress(EngineRefused):
                await self._containers.observe(container)
            return container.is_running
        return True
