"""Applies `runtime.early_checks` to a container, if its engine knows start intervals."""

from __future__ import annotations

from docker import APIClient

from swarmlet.api import docker_json, pb
from swarmlet.runtime.docker.api.engine import Engine
from swarmlet.runtime.docker.config import Json
from swarmlet.runtime.early_checks import with_early_checks

_START_INTERVAL_API = (1, 44)


async def with_health_check(engine: Engine, config: Json, task: pb.Task) -> Json:
    """Returns a container's configuration with early health checks. Raises the engine's errors."""
    if await engine.version() < _START_INTERVAL_API:
        return config
    image = await engine.find(APIClient.inspect_image, config["Image"]) or {}
    check = (image.get("Config") or {}).get("Healthcheck") or {}
    inherited = pb.HealthConfig(
        test=check.get("Test"),
        interval_ns=check.get("Interval", 0),
        start_period_ns=check.get("StartPeriod", 0),
        start_interval_ns=check.get("StartInterval", 0),
    )
    own = task.spec.container_spec.healthcheck
    early = with_early_checks(own, inherited)
    return config if early == own else config | {"Healthcheck": docker_json.to_docker(early)}
