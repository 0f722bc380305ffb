"""Limits the log of a task's container if neither its service nor the engine does.

Only the `json-file` driver, the engine's default, writes without a limit.
"""

import asyncio
from typing import Final

import structlog
from docker import APIClient

from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine
from swarmlet.runtime.docker.config import Json

LIMIT: Final = {"max-size": "10m", "max-file": "3"}
_DRIVER = "json-file"

_log = structlog.get_logger(__name__)


class LogLimit:
    def __init__(self, engine: Engine, owner: str) -> None:
        self._engine = engine
        self._probe_name = f"swarmlet-log-probe-{owner}"
        self._defaults: Json | None = None
        self._probing = asyncio.Lock()

    def engine_changed(self) -> None:
        """Drops the cached log defaults of the engine."""
        self._defaults = None

    async def applied_to(self, config: Json) -> Json:
        """A container's configuration, with the limit if it needs one. Raises EngineUnavailable."""
        log_config = config["HostConfig"].get("LogConfig") or {"Type": "", "Config": {}}
        if log_config["Type"] not in ("", _DRIVER) or "max-size" in log_config["Config"]:
            return config
        try:
            defaults = await self._engine_defaults(config["Image"])
        except EngineRefused as error:
            _log.warning("cannot find out whether the engine limits logs", error=str(error))
            return config
        if (log_config["Type"] or defaults["Type"]) != _DRIVER or "max-size" in defaults["Config"]:
            return config
        limited = {"Type": _DRIVER, "Config": LIMIT | defaults["Config"] | log_config["Config"]}
        return config | {"HostConfig": config["HostConfig"] | {"LogConfig": limited}}

    async def _engine_defaults(self, image: str) -> Json:
        """The engine's default driver, and its options for `json-file`."""
        async with self._probing:
            if self._defaults is None:
                driver = (await self._engine.call(APIClient.info)).get("LoggingDriver", "")
                options = await self._probe(image) if driver == _DRIVER else {}
                self._defaults = {"Type": driver, "Config": options}
            return self._defaults

    async def _probe(self, image: str) -> Json:
        """Returns the engine's default log options.

        Only containers show them, so one is created but not started.
        """
        name = self._probe_name
        config = {"Image": image, "Entrypoint": ["none"], "HostConfig": {"NetworkMode": "none"}}
        # A daemon that was killed may have left it.
        await self._engine.call_unless_done(APIClient.remove_container, name, v=True)
        await self._engine.call_long(APIClient.create_container_from_config, config, name)
        try:
            probe = await self._engine.call(APIClient.inspect_container, name)
        finally:
            await self._engine.call_unless_done(APIClient.remove_container, name, v=True)
        return dict(probe["HostConfig"]["LogConfig"]["Config"] or {})
