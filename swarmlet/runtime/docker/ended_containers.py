"""Frees the disk space that the containers of ended tasks hold, and finds the service that takes the most."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import structlog
from docker import APIClient

from swarmlet.api import pb
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine, Json
from swarmlet.runtime.docker.config import OWNER_LABEL, SERVICE_NAME_LABEL, TASK_ID_LABEL, task_id_of

SIZE_BYTES_MIN: Final = 1 << 20
"""A smaller container stays: its log is worth more than its space."""

_log = structlog.get_logger(__name__)


class SizedContainer(NamedTuple):
    size_bytes: int
    """Its writable layer and its logs."""
    listed: Json
    """Its entry in the engine's list."""


class EndedContainers:
    """Measures and removes the containers of ended tasks. All methods raise the engine's errors."""

    def __init__(
        self,
        engine: Engine,
        info: Callable[[], Awaitable[Json]],
        *,
        owner: str,
        remove_task: Callable[[str], Awaitable[None]],
    ) -> None:
        self._engine = engine
        self._info = info
        self._owner = owner
        self._remove_task = remove_task
        self.task_ids: set[str] = set()
        """The tasks whose containers are only kept for their logs."""
        self._small: set[str] = set()
        """Those of them that need not be measured again: the engine walks all their files for that."""

    async def largest_first(self) -> list[SizedContainer]:
        """Returns the containers of ended tasks that are large enough to remove, largest first."""
        self._small &= self.task_ids
        removable_containers = []
        for task_id in self.task_ids - self._small:
            try:
                containers = await self._measure(f"{TASK_ID_LABEL}={task_id}")
            except EngineRefused as error:
                # containerd's store cannot measure a container that is dead, or is being removed.
                _log.debug("cannot measure the container of an ended task", task=task_id, error=str(error))
                continue
            if containers and containers[0].size_bytes >= SIZE_BYTES_MIN:
                removable_containers.append(containers[0])
            else:
                self._small.add(task_id)
        return sorted(removable_containers, key=lambda container: -container.size_bytes)

    async def remove(self, container: SizedContainer) -> bool:
        """Removes the container without its volumes. Returns False if the engine refuses."""
        labels = container.listed["Labels"]
        log = _log.bind(service=labels.get(SERVICE_NAME_LABEL), task=labels[TASK_ID_LABEL])
        try:
            await self._remove_task(labels[TASK_ID_LABEL])
        except EngineRefused as error:
            log.debug("cannot remove the container of an ended task", error=str(error))
            return False
        log.info("removed the container of an ended task to free disk space", bytes=container.size_bytes)
        return True

    async def largest_service(self) -> pb.Consumer:
        """Returns the service whose containers, running or ended, use the most disk space."""
        sizes = Counter({"": 0})
        for container in await self._measure():
            sizes[container.listed["Labels"].get(SERVICE_NAME_LABEL, "")] += container.size_bytes
        ((name, size_bytes),) = sizes.most_common(1)
        return pb.Consumer(name=name, size_bytes=size_bytes)

    async def _measure(self, *labels: str) -> list[SizedContainer]:
        """Returns the containers of this node's tasks that have these labels, with their disk usage."""
        filters: Json = {"label": [f"{OWNER_LABEL}={self._owner}", *labels]}
        entries = await self._engine.call_long(
            APIClient.containers, all=True, size=True, filters=dict(filters)
        )
        directory = Path((await self._info()).get("DockerRootDir", ""), "containers")
        return await asyncio.to_thread(
            lambda: [_with_size(entry, directory) for entry in entries if task_id_of(entry)]
        )


def _with_size(entry: Json, directory: Path) -> SizedContainer:
    """Pairs a listed container with the size of its writable layer and log files."""
    size_bytes = max(0, entry.get("SizeRw", 0))
    with suppress(OSError):
        for pattern in ("*.log*", "local-logs/*"):
            size_bytes += sum(path.stat().st_size for path in (directory / entry["Id"]).glob(pattern))
    return SizedContainer(size_bytes, entry)
