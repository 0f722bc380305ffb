"""Applies `runtime.early_checks` to a container, if its engine knows start intervals."""

from collections.abc import Mapping
from typing import Any

from swarmlet.api import docker_json, pb
from swarmlet.runtime.docker.api.engine import Engine
from swarmlet.runtime.docker.config import Json
from swarmlet.runtime.early_checks import (
    DEFAULT_INTERVAL_NS,
    DEFAULT_TIMEOUT_NS,
    EarlyCheck,
    with_early_checks,
)

_START_INTERVAL_API = (1, 44)


async def with_health_check(engine: Engine, config: Json, task: pb.Task) -> Json:
    """Returns a container's configuration with early health checks. Raises the engine's errors."""
    early = await _early_settings(engine, config["Image"], task)
    return config if early is None else config | {"Healthcheck": docker_json.to_docker(early)}


async def early_check_of(engine: Engine, inspected: Mapping[str, Any], task: pb.Task) -> EarlyCheck | None:
    """Returns the check of a container that `with_health_check` has changed. Raises the engine's errors."""
    if await _early_settings(engine, inspected["Image"], task) is None:
        return None
    # The engine has merged the image's settings into these.
    check = inspected["Config"]["Healthcheck"]
    kind, *words = check["Test"]
    shell = inspected["Config"].get("Shell") or ["/bin/sh", "-c"]
    return EarlyCheck(
        [*shell, *words] if kind == "CMD-SHELL" else words,
        interval_seconds=(check.get("Interval") or DEFAULT_INTERVAL_NS) / 1e9,
        timeout_seconds=(check.get("Timeout") or DEFAULT_TIMEOUT_NS) / 1e9,
    )


async def _early_settings(engine: Engine, image_name: str, task: pb.Task) -> pb.HealthConfig | None:
    """Returns the task's health settings with early checks; None if it gets none."""
    if await engine.version() < _START_INTERVAL_API:
        return None
    image = await engine.image_content(image_name)
    check = (image.get("Config") or {}).get("Healthcheck") or {}
    inherited = pb.HealthConfig(
        test=check.get("Test"),
        interval_ns=check.get("Interval", 0),
        start_period_ns=check.get("StartPeriod", 0),
        start_interval_ns=check.get("StartInterval", 0),
    )
    task_settings = task.spec.container_spec.healthcheck
    early = with_early_checks(task_settings, inherited)
    return None if early == task_settings else early
