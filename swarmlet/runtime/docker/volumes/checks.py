"""Checks a task's named volumes on the engine: their options, their marks, and their other writers.

The engine creates a missing volume with a container, but uses an existing one whatever its options are.
"""

import asyncio
import posixpath
import re
from collections.abc import Iterable, Mapping

import structlog
from docker import APIClient

from swarmlet.api import pb
from swarmlet.rules.data.volumes import describe_mark, written_names
from swarmlet.runtime.base import TaskRejected
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine, Json
from swarmlet.runtime.docker.config import TASK_NAME_LABEL
from swarmlet.runtime.docker.volumes.volume_files import read_mark

NOT_RUNNING = ("created", "exited", "removing", "dead")
_LOCAL = "local"
_log = structlog.get_logger(__name__)


async def reconcile_volumes(engine: Engine, mounts: Iterable[Json]) -> None:
    """Checks the options of existing volumes before a container is created with these mounts.

    Raises TaskRejected. A volume with other options is removed if it is unused and has no data of its own. A
    mount without options takes any volume: somebody may have created it by hand.
    """
    for mount in mounts:
        driver = (mount.get("VolumeOptions") or {}).get("DriverConfig") or {}
        name = mount.get("Source")
        desired = driver.get("Options")
        if mount["Type"] != "volume" or not name or not desired:
            continue
        volume = await engine.find(APIClient.inspect_volume, name)
        if volume is None:
            continue
        current = volume.get("Options") or {}
        # Of a plugin's volume that was created on another node, this engine knows no options.
        if current == desired or (not current and volume["Driver"] != _LOCAL):
            continue
        # A local volume with a device only says where the data is, so removing it deletes nothing.
        is_only_a_mount = volume["Driver"] == _LOCAL and "device" in current
        if not (is_only_a_mount and await _remove(engine, name)):
            raise TaskRejected(
                _options_conflict_message(name, current, desired, is_only_a_mount=is_only_a_mount)
            )


async def reject_superseded(engine: Engine, names: Iterable[str]) -> None:
    """Raises TaskRejected if one of these volumes is marked: the swarm's state may be older than the mark."""
    for name in names:
        volume = await engine.find(APIClient.inspect_volume, name)
        if volume is not None and (mark := await asyncio.to_thread(read_mark, volume)) is not None:
            raise TaskRejected(
                f'volume {name} on this node was {describe_mark(mark)}: see "swarmlet volume ls"'
            )


async def other_writer(engine: Engine, task: pb.Task) -> str:
    """The name of another running replica of the task's service that writes to one of its volumes, or "".

    The engine also knows those that the agent does not: of an earlier swarm, or of a lost state directory.
    """
    replica = re.compile(rf"{re.escape(task.service_name)}\.\d+\.(?!{task.id})\w+")
    for volume in written_names(task):
        for container in await writers_of(engine, volume):
            name = str((container.get("Labels") or {}).get(TASK_NAME_LABEL, ""))
            if replica.fullmatch(name):
                return name
    return ""


async def writers_of(engine: Engine, volume: str) -> list[Json]:
    """The running containers that may write to the volume."""
    containers = await containers_of(engine, volume)
    return [
        container
        for container in containers
        if container["State"] not in NOT_RUNNING and may_write(container, volume)
    ]


async def containers_of(engine: Engine, volume: str) -> list[Json]:
    """Returns all containers that mount the volume, running or not."""
    entries = await engine.call(APIClient.containers, all=True, filters={"volume": volume})
    return await with_true_states(engine, entries)


async def with_true_states(engine: Engine, entries: Iterable[Json]) -> list[Json]:
    """Returns the listed containers with their state from a fresh inspection; removed ones are dropped.

    The list shows what the engine has last saved. That is outdated for a moment after a container's end, and
    permanently if the disk was full then.
    """
    inspected = [(entry, await engine.inspect(entry["Id"])) for entry in entries]
    return [
        {**entry, "State": description["State"]["Status"]} for entry, description in inspected if description
    ]


def may_write(container: Json, name: str) -> bool:
    """Whether the container has mounted the volume, or a single file of it, for writing."""
    mounts = container["Mounts"]
    directories = {mount["Source"] for mount in mounts if mount.get("Name") == name and mount.get("Source")}
    writable = (mount for mount in mounts if mount.get("RW"))
    return any(
        m.get("Name") == name or posixpath.dirname(m.get("Source", "")) in directories for m in writable
    )


async def _remove(engine: Engine, name: str) -> bool:
    """Removes the volume. Returns False if a container uses it."""
    try:
        await engine.call(APIClient.remove_volume, name)
    except EngineRefused as error:
        if error.status not in (404, 409):
            raise
        return error.status == 404
    _log.info("volume removed, to be created with other options", volume=name)
    return True


def _options_conflict_message(
    name: str, current: Mapping[str, str], desired: Mapping[str, str], *, is_only_a_mount: bool
) -> str:
    # Without the values, which may have a file server's password.
    keys = ", ".join(sorted(key for key in {*current, *desired} if current.get(key) != desired.get(key)))
    remedy = (
        "remove the services that use it and create them again"
        if is_only_a_mount
        else f"move its data and run `docker volume rm {name}` on the node"
    )
    return f"volume {name} exists on this node with other options ({keys}): use another name, or {remedy}"
