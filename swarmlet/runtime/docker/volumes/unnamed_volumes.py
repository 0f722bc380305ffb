"""Keeps the volumes without a name that tasks have written to, within a limit, and removes the others.

The engine makes such a volume for a mount without a source, and for a path that the image declares and no
mount covers. A record beside the data says whose it is. It is written before the container starts, so its
time also tells the task's files from those that the engine has copied from the image.
"""

import asyncio
import os
import posixpath
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import structlog
from docker import APIClient

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.rules.data.project_files import PLACEHOLDERS, archive_targets
from swarmlet.rules.data.volumes import ANONYMOUS, inherits_unnamed, is_local
from swarmlet.runtime import archives
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine, Json
from swarmlet.runtime.docker.config import TASK_NAME_LABEL
from swarmlet.runtime.docker.volumes import volume_files
from swarmlet.runtime.docker.volumes.inventory import Inventory, pause_after

NEWEST_KEPT = 3
"""How many stay per slot and path. The largest stays too: a restart loop must not displace real data."""
KEPT_MAX = 100
"""The most volumes that a node keeps, not counting those of pinned services."""
REPORTED_MAX = 32
"""The most volumes that are reported for one container."""
_DEPENDENCY_FOLDERS = frozenset(
    [
        "node_modules",
        "bower_components",
        "vendor",
        "site-packages",
        "venv",
        ".venv",
        "__pycache__",
        "bundle",
        ".bundle",
        ".yarn",
        ".gradle",
        "deps",
        "_build",
        ".next",
        ".nuxt",
        ".svelte-kit",
        ".angular",
    ]
)

_log = structlog.get_logger(__name__)


class UnnamedVolumes:
    def __init__(self, engine: Engine, inventory: Inventory) -> None:
        self._engine = engine
        self._inventory = inventory
        self._lock = asyncio.Lock()

    async def record(self, task: pb.Task, container: Mapping[str, Any]) -> set[str]:
        """Records the task as the owner of its new container's volumes. Raises SwarmletError.

        Returns the targets of the seeded ones: new volumes that uncover the image's files in a mount of the
        project's, as for `node_modules`. Passed on, they would hide the files of the next image.
        """
        is_pinned = inherits_unnamed(task, task.spec.placement)
        inherited = {volume.name for volume in task.unnamed_volumes}
        mounts = list(_mounts(container, inherited))
        inside = inside_project_files(task)
        seeded = set()
        for mount in mounts:
            record = _record(container, mount)
            if record.name in inherited:
                earlier, _ = await asyncio.to_thread(volume_files.read_record, _volume(mount))
                if earlier is not None and earlier.is_pinned and not earlier.has_data:
                    # The time of that record still tells whether any task has written there.
                    continue
                record.is_pinned = record.has_data = True
                record.image = earlier.image if earlier is not None else ""
            elif record.target in inside and await asyncio.to_thread(_has_files, mount["Source"]):
                seeded.add(record.target)
                record.image = task.spec.container_spec.image
            else:
                record.is_pinned = is_pinned
            # A daemon that may not use the engine's files leaves these volumes to the engine.
            with suppress(OSError):
                await asyncio.to_thread(volume_files.write_record, _volume(mount), record)
        if mounts and (is_pinned or inherited):
            await self._inventory.refresh()
        return seeded

    async def watch(
        self, container: Mapping[str, Any], is_running: Callable[[], bool], on_write: Callable[[str], None]
    ) -> None:
        """Reports the container's volumes as unwritten, until it writes there or ends.

        Calls `on_write` with the name of each volume that gets data.
        """

        async def watch(volume: Json) -> None:
            """Reports the volume as unwritten, and polls it until the task writes to it or ends."""
            clock = asyncio.get_running_loop().time
            try:
                while is_running():
                    began = clock()
                    if await _is_written(volume):
                        on_write(volume["Name"])
                        return
                    self._inventory.set_unwritten(volume["Name"], True)
                    await asyncio.sleep(pause_after(clock() - began))
            finally:
                self._inventory.set_unwritten(volume["Name"], False)

        with suppress(SwarmletError, OSError):
            await asyncio.gather(*(watch(_volume(mount)) for mount in _mounts(container)))

    async def report_data(self, task: pb.Task, container: Mapping[str, Any]) -> None:
        """Reports the volumes to which an ended task has written, and those claimed for its slot."""
        claimed = {volume.name for volume in task.unnamed_volumes}
        try:
            for mount in _mounts(container):
                await self._is_kept(container, mount, is_claimed=mount["Name"] in claimed)
        except SwarmletError as error:
            _log.warning("cannot check the volumes of an ended task", error=str(error))

    async def remove_container(
        self, container_id: str, inspected: Mapping[str, Any] | None = None, *, keep_volumes: bool = False
    ) -> None:
        """Removes the container, and its unnamed volumes unless they hold data. Raises SwarmletError."""
        try:
            container = inspected or await self._engine.inspect(container_id) or {}
        except EngineRefused:
            # A damaged container can still be removed. Its volumes are unknown, so they stay.
            await self._engine.call_unless_done(APIClient.remove_container, container_id, force=True)
            return
        is_kept = {mount["Name"]: await self._is_kept(container, mount) for mount in _mounts(container)}
        # The engine removes either all of a container's unnamed volumes or none. If one has to stay, the
        # others are removed one by one afterwards.
        keeps_any = any(is_kept.values())
        await self._engine.call_unless_done(
            APIClient.remove_container, container_id, force=True, v=not (keeps_any or keep_volumes)
        )
        if not keeps_any and not keep_volumes:
            # The engine leaves those that a restart in place has passed on.
            for name in is_kept.keys() & _bound_names(container):
                await self._remove(name)
        if keeps_any and not keep_volumes:
            records = await asyncio.to_thread(_kept_records, await self._engine.call_long(APIClient.volumes))
            for name in (name for name in is_kept if not is_kept[name]):
                await self._remove(name)
            for record in surplus(records):
                if await self._remove(record.name):
                    _log.warning(
                        "removed an old volume without a name", volume=record.name, service=record.service
                    )

    async def _is_kept(self, container: Mapping[str, Any], mount: Json, *, is_claimed: bool = False) -> bool:
        """Whether the volume stays when its container goes; if so, it is reported from now on.

        It stays if a task has written to it. It also stays while it is empty if it belongs to a pinned slot,
        whose next task will mount it. Where the daemon may not read the engine's files, it cannot tell, and
        leaves the volume to the engine.
        """
        volume = _volume(mount)
        directory = volume_files.data_path(volume)
        async with self._lock:
            if not await asyncio.to_thread(volume_files.is_readable, volume):
                return False
            record, recorded_ns = await asyncio.to_thread(volume_files.read_record, volume)
            # The containers of older versions have no record.
            record = record or _record(container, mount)
            if record.has_data:
                return True
            record.has_data = await archives.has_newer_file(directory, recorded_ns)
            is_newly_claimed = is_claimed and not record.is_pinned
            if not record.has_data and not is_newly_claimed:
                return record.is_pinned
            record.is_pinned |= is_claimed
            record.size_bytes = await archives.used_bytes(directory)
            # On a full disk the volume is kept all the same.
            with suppress(OSError):
                await asyncio.to_thread(volume_files.write_record, volume, record)
        _log.info("keeping a volume without a name", volume=record.name, service=record.service)
        await self._inventory.refresh()
        return True

    async def _remove(self, name: str) -> bool:
        """Removes the volume. Returns False if it is gone already, or if a container uses it."""
        try:
            await self._engine.call_long(APIClient.remove_volume, name)
        except EngineRefused as error:
            if error.status not in (404, 409):
                raise
            return False
        return True


def surplus(records: Iterable[pb.UnnamedVolume]) -> Iterator[pb.UnnamedVolume]:
    """The kept volumes that exceed the limits, and are to be removed.

    A service that restarts in a loop leaves a new volume each time, and would fill the disk. So each slot
    keeps, for each path, only its newest volumes and its largest one. If the node still has too many, the
    service with the most loses its smallest. A volume of a pinned service is never removed.
    """
    by_place: defaultdict[tuple[str, int, str], list[pb.UnnamedVolume]] = defaultdict(list)
    for record in sorted(records, key=lambda volume: -volume.since.ToNanoseconds()):
        by_place[record.service, record.slot, record.target].append(record)
    by_service: defaultdict[str, list[pb.UnnamedVolume]] = defaultdict(list)
    for newest_first in by_place.values():
        largest = max(newest_first, key=lambda volume: volume.size_bytes)
        for position, record in enumerate(newest_first):
            if record.is_pinned:
                continue
            if position >= NEWEST_KEPT and record is not largest:
                yield record
            else:
                by_service[record.service].append(record)
    for _ in range(sum(map(len, by_service.values())) - KEPT_MAX):
        most = max(by_service.values(), key=len)
        smallest = min(most, key=lambda volume: (volume.size_bytes, volume.since.ToNanoseconds()))
        most.remove(smallest)
        yield smallest


def inside_project_files(task: pb.Task) -> set[str]:
    """The targets of the task's mounts without a source that lie in a mount of a project's files."""
    spec = task.spec.container_spec
    outer = tuple(f"{posixpath.normpath(target)}/" for target in archive_targets(spec))
    return {posixpath.normpath(m.target) for m in spec.mounts if not m.source and m.target.startswith(outer)}


def _has_files(directory: str) -> bool:
    """Whether the tree has any file other than placeholders."""
    return any(set(files) - PLACEHOLDERS for _, _, files in os.walk(directory))


async def written_names(container: Mapping[str, Any], known_names: Collection[str]) -> set[str]:
    """Returns the container's other volumes with data. Dependencies are skipped: they take long to read."""
    names = set()
    for mount in _mounts(container):
        if mount["Name"] in known_names or _has_dependencies(mount["Destination"]):
            continue
        with suppress(SwarmletError, OSError):
            if await _is_written(_volume(mount)):
                names.add(mount["Name"])
    return names


async def _is_written(volume: Json) -> bool:
    """Whether a task has written to the volume. Raises SwarmletError or OSError."""
    record, recorded_ns = await asyncio.to_thread(volume_files.read_record, volume)
    if record is not None and record.has_data:
        return True
    return await archives.has_newer_file(volume_files.data_path(volume), recorded_ns)


def reported(
    task: pb.Task, container: Mapping[str, Any], seeded: Collection[str], written: Collection[str]
) -> pb.ContainerStatus:
    """Returns a status with the container's unnamed volumes, and those of them that are `written`.

    A volume at a `seeded` target counts only once it is written, and never if it has dependencies.
    """
    inherited = {volume.name for volume in task.unnamed_volumes}
    mounts = sorted(_mounts(container, inherited), key=lambda mount: mount["Destination"])
    status = pb.ContainerStatus()
    for mount in mounts:
        volume = pb.UnnamedVolume(name=mount["Name"], target=mount["Destination"])
        if volume.target not in seeded:
            status.unnamed_volumes.append(volume)
        elif _has_dependencies(volume.target):
            continue
        else:
            volume.image = task.spec.container_spec.image
        if volume.name in written:
            status.written_volumes.append(volume)
    del status.unnamed_volumes[REPORTED_MAX:], status.written_volumes[REPORTED_MAX:]
    return status


def _has_dependencies(target: str) -> bool:
    """Whether the path names a folder that package managers and build tools fill, and can fill again."""
    return posixpath.basename(target) in _DEPENDENCY_FOLDERS


def with_inherited(mounts: list[Json], task: pb.Task) -> list[Json]:
    """A new container's mounts, with the volumes that its task takes over from earlier tasks of its slot."""
    if not task.unnamed_volumes:
        return mounts
    by_target = {posixpath.normpath(mount["Target"]): mount for mount in mounts}
    for volume in task.unnamed_volumes:
        mount = by_target.get(volume.target, {"Type": "volume", "Target": volume.target})
        by_target[volume.target] = {**mount, "Source": volume.name}
    return list(by_target.values())


def with_same_volumes(container: Mapping[str, Any]) -> Json:
    """Returns the container's HostConfig for a successor that gets the same unnamed volumes.

    They become `Binds`: a volume that `Mounts` names would no longer count as unnamed.
    """
    host = container["HostConfig"]
    requested = host.get("Mounts") or ()
    named = {mount.get("Source") for mount in requested} | _bound_names(container)
    unnamed = {
        mount["Destination"]: f"{mount['Name']}:{mount['Destination']}:{'rw' if mount['RW'] else 'ro'},nocopy"
        for mount in container.get("Mounts") or ()
        if mount["Type"] == "volume" and mount["Name"] not in named
    }
    return {
        **host,
        "Mounts": [mount for mount in requested if posixpath.normpath(mount["Target"]) not in unnamed],
        "Binds": [*(host.get("Binds") or ()), *unnamed.values()],
    }


def _bound_names(container: Mapping[str, Any]) -> set[str]:
    """Returns the sources in the container's `Binds`."""
    return {bind.partition(":")[0] for bind in container.get("HostConfig", {}).get("Binds") or ()}


def _mounts(container: Mapping[str, Any], inherited: Iterable[str] = ()) -> Iterator[Json]:
    """The writable mounts of local volumes that the engine has named, and of the `inherited` ones."""
    requested = container.get("HostConfig", {}).get("Mounts") or ()
    named = {mount.get("Source") for mount in requested}.difference(inherited)
    remote = {posixpath.normpath(mount["Target"]) for mount in requested if not is_local(_driver(mount))}
    for mount in container.get("Mounts") or ():
        is_unnamed = ANONYMOUS.fullmatch(mount.get("Name", "")) and mount["Name"] not in named
        is_on_disk = mount.get("Driver") == "local" and mount["Destination"] not in remote
        if is_unnamed and is_on_disk and mount["RW"]:
            yield mount


def _driver(mount: Json) -> pb.Driver:
    driver = (mount.get("VolumeOptions") or {}).get("DriverConfig") or {}
    return pb.Driver(name=driver.get("Name") or "", options=driver.get("Options"))


def _volume(mount: Json) -> Json:
    """Converts a container's mount to the fields of an inspected volume."""
    return {"Name": mount["Name"], "Driver": mount["Driver"], "Mountpoint": mount["Source"]}


def _record(container: Mapping[str, Any], mount: Json) -> pb.UnnamedVolume:
    """Builds the ownership record of an unnamed volume from its container's task name and mount."""
    task_name = (container["Config"]["Labels"] or {}).get(TASK_NAME_LABEL, "")
    service, _, slot_or_node = task_name.rpartition(".")[0].rpartition(".")
    slot = int(slot_or_node) if slot_or_node.isdecimal() else 0
    record = pb.UnnamedVolume(name=mount["Name"], service=service, slot=slot, target=mount["Destination"])
    record.since.FromJsonString(container["Created"])
    return record


def _kept_records(response: Json) -> list[pb.UnnamedVolume]:
    """Describes those anonymous volumes in the engine's list that hold data. Blocks."""
    volumes = (volume for volume in response.get("Volumes") or () if ANONYMOUS.fullmatch(volume["Name"]))
    records = (volume_files.read_record(volume)[0] for volume in volumes)
    return [record for record in records if record is not None and record.has_data]
