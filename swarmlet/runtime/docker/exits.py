"""Why a container has ended or is unhealthy, as far as its engine knows.

An exit code alone does not tell: a server that the engine stops exits with 0, like a job that is done.
"""

import asyncio
import signal
import time
from contextlib import suppress
from datetime import datetime

from docker import APIClient

from swarmlet.api.errors import SwarmletError
from swarmlet.rules.nodes import memory
from swarmlet.runtime import procfs
from swarmlet.runtime.base import TaskFailed, TaskInterrupted
from swarmlet.runtime.container_state import HOST_SHUTDOWN, exit_message
from swarmlet.runtime.docker.api.engine import Engine, Json
from swarmlet.runtime.docker.containers import Container
from swarmlet.runtime.docker.oom_watch import KILLED_EXIT_CODE

_DETAILS_TIMEOUT_SECONDS = 2.0
"""For inspecting a failed container. Short, because the task's replacement waits meanwhile."""
_POWER_LOSS = "ended when its node lost power or crashed"
_SIGRTMIN = 34


async def raise_for_end(engine: Engine, container: Container) -> None:
    """Raises TaskFailed unless the container exited with 0 by itself. Also raises the engine's errors."""
    code = container.exit_code or 0
    if container.damage:
        raise TaskInterrupted(exit_message(0, f"ended, and its container is damaged: {container.damage}"))
    if not container.is_watched and (
        reason := await _restart_since(engine, container.inspected.get("State", {}))
    ):
        # After a power loss the engine makes up an exit code.
        raise TaskInterrupted(exit_message(0 if reason == _POWER_LOSS else code, reason), code)
    if not container.is_watched:
        with suppress(SwarmletError):
            container.signals |= await engine.recent_signals(container.id)
    # Other signals, such as SIGHUP, do not ask for an end.
    if signal_number(container.stop_signal) in container.signals:
        raise TaskInterrupted(exit_message(code, "stopped by its engine, or with `docker stop`"), code)
    if code:
        if cause := _memory_cause(container, await _state(engine, container)):
            container.oom.note_fatal_kill(cause)
        raise TaskFailed(exit_message(code, cause), code)


async def health_output(engine: Engine, container: Container) -> str:
    """What the last health check that failed has written."""
    log = ((await _state(engine, container)).get("Health") or {}).get("Log") or ()
    return next((str(check.get("Output", "")) for check in reversed(log) if check.get("ExitCode")), "")


def _memory_cause(container: Container, state: Json) -> str:
    """Returns the cause if the container has ended for lack of memory, or seems to have; else empty."""
    if container.oom.exit_cause or signal.SIGKILL in container.signals:
        return container.oom.exit_cause
    limit = container.inspected.get("HostConfig", {}).get("Memory")
    is_host_oom = not limit or container.oom.was_killed_below_its_limit()
    if container.oom.explains(container.exit_code or 0, is_flagged=bool(state.get("OOMKilled"))):
        return memory.NODE_OUT_OF_MEMORY if is_host_oom else memory.OUT_OF_MEMORY
    # containerd misses the kernel's notice now and then, most often right after the start. With control
    # groups v1 it is never notified of a host-wide OOM kill.
    if state.get("ExitCode") == KILLED_EXIT_CODE and container.oom.has_host_just_killed():
        is_host_oom = is_host_oom or 0 < container.oom.used_bytes() < limit / 2
        return memory.PROBABLY_NODE_OUT_OF_MEMORY if is_host_oom else memory.PROBABLY_OUT_OF_MEMORY
    return ""


async def _state(engine: Engine, container: Container) -> Json:
    """Returns the container's State; empty if the engine does not respond at once."""
    with suppress(SwarmletError, TimeoutError):
        async with asyncio.timeout(_DETAILS_TIMEOUT_SECONDS):
            return dict((await engine.inspect(container.id) or {}).get("State", {}))
    return {}


async def _restart_since(engine: Engine, state: Json) -> str:
    """Returns a message if a restart of the host or the engine has ended the container; else empty.

    The engine does not record that it stopped a container. One that ended by itself while no daemon was
    watching, before such a restart, therefore counts as stopped: to run twice is better than never.
    """
    started, finished = _seconds(state.get("StartedAt")), _seconds(state.get("FinishedAt"))
    if not started or not finished:
        return ""
    booted = procfs.boot_time()
    if finished < booted:
        return HOST_SHUTDOWN
    # The engine creates its default network at every start, after it has marked lost containers as ended.
    bridge = await engine.find(APIClient.inspect_network, "bridge") or {}
    engine_started = _seconds(bridge.get("Created"))
    # One from the future says only that the clock was set back.
    if engine_started and not finished < engine_started < time.time():
        return ""
    if started < booted:
        return _POWER_LOSS
    if not bridge or (await engine.call(APIClient.info)).get("LiveRestoreEnabled"):
        return ""
    return "ended when its engine was restarted"


def _seconds(text: str | None) -> float:
    """Parses a timestamp to seconds since the epoch; 0 for a time that was never set."""
    return 0.0 if not text or text.startswith("0001") else datetime.fromisoformat(text).timestamp()


def signal_number(name: str) -> int:
    """Returns the signal's number, as in the engine's events; 0 if it is unknown."""
    name = name.upper().removeprefix("SIG")
    with suppress(KeyError, ValueError):
        if name.startswith("RTMIN"):
            return _SIGRTMIN + int(name.removeprefix("RTMIN") or 0)
        return int(name) if name.isdecimal() else signal.Signals[f"SIG{name}"]
    return 0
