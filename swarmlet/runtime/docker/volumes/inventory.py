"""The local volumes that an engine has, kept current for the node's description.

Listed apart from the rest of the description: a volume plugin that hangs holds up the engine's list.
"""

import asyncio
import os
import re
from collections.abc import Awaitable, Callable, Set
from contextlib import aclosing, suppress
from copy import deepcopy
from pathlib import Path

import structlog
from docker import APIClient

from swarmlet.api import pb
from swarmlet.api.errors import SwarmletError
from swarmlet.api.networks import CONFIG_ONLY_DRIVER
from swarmlet.rules.data.project_files import FOLDER_LABEL, RECORD, REMOTE_VOLUMES_MAX
from swarmlet.rules.data.volumes import ANONYMOUS, is_local
from swarmlet.runtime.docker.api.engine import Engine, Json
from swarmlet.runtime.docker.volumes.host_paths import HostPaths
from swarmlet.runtime.docker.volumes.mount_table import read_mounts
from swarmlet.runtime.docker.volumes.volume_files import (
    IMPORT_LABEL,
    has_entries,
    is_pinned,
    is_readable,
    read_mark,
    read_record,
)
from swarmlet.runtime.folder_files import Folder

FOLDERS_MAX = 200
"""The most unused folders whose files are compared with the project's. Further ones count as written to."""
_FIRST_LIST_TIMEOUT_SECONDS = 1.0
_RETRY_SECONDS = 1.0
_EVENTS = ["create", "destroy", "unmount"]

_log = structlog.get_logger(__name__)


class Inventory:
    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._current = pb.VolumeInventory(keeps_folders=os.geteuid() == 0)
        self._folders: dict[Path, Folder] = {}
        self.paths = HostPaths()
        self._unwritten: set[str] = set()
        self._is_listed: asyncio.Event | None = None
        self._changed: Callable[[], None] = lambda: None
        self._listing = asyncio.Lock()
        self._is_outdated = asyncio.Event()
        self.mounted: dict[str, dict[str, Path]] = {}
        """By task id, the directories of its volumes. A former folder may be mounted as data."""

    async def current(self) -> pb.VolumeInventory:
        """Returns the inventory, which is incomplete unless `follow` has listed the volumes."""
        if self._is_listed is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(_FIRST_LIST_TIMEOUT_SECONDS):
                    await self._is_listed.wait()
            self._is_listed.set()
        # The engine has no event for the host's mounts.
        inventory = await asyncio.to_thread(read_mounts)
        inventory.MergeFrom(self._current)
        await self.paths.describe(inventory)
        return inventory

    async def refresh(self) -> None:
        """Lists the volumes again, also for changes without an engine event. Raises SwarmletError."""
        async with self._listing:
            response = await self._engine.call_long(APIClient.volumes)
            before = self._current
            mounted = {name for directories in self.mounted.values() for name in directories}
            self._current = await asyncio.to_thread(self._build, response.get("Volumes") or [], mounted)
            self._current.unwritten.extend(sorted(self._unwritten)[:FOLDERS_MAX])
        if self._is_listed is not None:
            self._is_listed.set()
        if self._current != before:
            self._changed()

    def set_unwritten(self, name: str, is_unwritten: bool) -> None:
        """Reports whether a running task has yet to write to its volume without a name."""
        if is_unwritten != (name in self._unwritten):
            self._unwritten ^= {name}
            self._current = deepcopy(self._current)
            self._current.unwritten[:] = sorted(self._unwritten)[:FOLDERS_MAX]
            self._changed()

    def folder(self, directory: Path) -> Folder:
        """Returns the shared `Folder` through which the volume's data directory is read and changed."""
        return self._folders.setdefault(directory, Folder(directory))

    def _build(self, volumes: list[Json], mounted: Set[str]) -> pb.VolumeInventory:
        """Builds the inventory, with the reports of project folders and the volumes' origins. Blocks."""
        volumes = sorted(volumes, key=lambda volume: volume["Name"])
        inventory = _inventory(volumes)
        inventory.keeps_folders = self._current.keeps_folders
        for directory in self._folders.keys() - {Path(volume.get("Mountpoint", "")) for volume in volumes}:
            self._folders.pop(directory, None)
        names = set(inventory.names)
        reported = [volume for volume in volumes if volume["Name"] in names]
        for number, volume in enumerate(filter(_is_folder, reported)):
            name = volume["Name"]
            folder = self.folder(Path(volume["Mountpoint"]))
            is_compared = number < FOLDERS_MAX or name in mounted
            inventory.folders.append(folder.report(name) if is_compared else folder.brief_report(name))
        _add_origins(inventory, reported)
        return inventory

    def _affects_inventory(self, event: Json) -> bool:
        """Whether a volume event may change the inventory."""
        if self._listing.locked():
            # The listing may have passed that volume already.
            return True
        name = event["Actor"]["ID"]
        if event.get("Action") == "unmount":
            # The container that has ended may have filled it.
            return name in self._current.empty
        return not ANONYMOUS.fullmatch(name) or name in self._current.names

    async def follow(self, changed: Callable[[], None], connected: Callable[[], Awaitable[None]]) -> None:
        """Lists the volumes again whenever one is made or removed, until it is cancelled.

        Also calls `changed` for configuration-only networks, which the description lists too.
        `connected` runs after the first listing of each connection to the engine.
        """
        self._is_listed = asyncio.Event()
        self._changed = changed
        async with asyncio.TaskGroup() as group:
            group.create_task(self._refresh_when_outdated())
            await self._follow_events(connected)

    async def _refresh_when_outdated(self) -> None:
        """Lists the volumes again after engine events, once for all that came during the last listing."""
        while True:
            await self._is_outdated.wait()
            self._is_outdated.clear()
            try:
                await self.refresh()
            except SwarmletError as error:
                _log.debug("cannot list the engine's volumes", error=str(error))
                self._is_outdated.set()
                await asyncio.sleep(_RETRY_SECONDS)

    async def _follow_events(self, connected: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                events = self._engine.events({"type": ["volume", "network"], "event": _EVENTS})
                async with aclosing(events):
                    async for event in events:
                        if event is None:
                            await self.refresh()
                            await connected()
                        elif event.get("Type") == "network":
                            if event["Actor"]["Attributes"].get("type") == CONFIG_ONLY_DRIVER:
                                self._changed()
                        elif self._affects_inventory(event):
                            self._is_outdated.set()
            except SwarmletError as error:
                _log.debug("cannot follow the engine's volumes", error=str(error))
            await asyncio.sleep(_RETRY_SECONDS)


def pause_after(check_seconds: float) -> float:
    """The seconds until the next check for writes, so that large volumes take a fiftieth of the time."""
    return min(max(1.0, check_seconds * 50), 30.0)


def _is_folder(volume: Json) -> bool:
    """Whether the volume gets a project's files. Blocks.

    One that began as a data folder lacks the label, since an engine cannot add one. Its record file shows it.
    """
    if FOLDER_LABEL in (volume.get("Labels") or {}):
        return True
    return "_dir-" in volume["Name"] and os.path.lexists(Path(volume.get("Mountpoint", ""), RECORD))


def _inventory(volumes: list[Json]) -> pb.VolumeInventory:
    """Lists the named volumes, and the unnamed ones that hold data or belong to a pinned service. Blocks."""
    inventory = pb.VolumeInventory(is_complete=True)
    for volume in volumes:
        if ANONYMOUS.fullmatch(volume["Name"]):
            record, _ = read_record(volume)
            if not (record is not None and record.has_data) and not is_pinned(volume):
                continue
            inventory.unnamed.extend(filter(None, [record]))
        elif not is_local(pb.Driver(name=volume["Driver"], options=volume.get("Options"))):
            inventory.remote.append(volume["Name"])
            continue
        inventory.names.append(volume["Name"])
        inventory.superseded.extend(filter(None, [read_mark(volume)]))
    del inventory.remote[REMOTE_VOLUMES_MAX:]
    return inventory


def _add_origins(inventory: pb.VolumeInventory, volumes: list[Json]) -> None:
    """Adds which of the volumes were imported, and which have no file. Blocks."""
    for volume in volumes:
        imported = (volume.get("Labels") or {}).get(IMPORT_LABEL, "")
        if re.fullmatch(r"[0-9]{1,19}", imported):
            inventory.imported.add(name=volume["Name"]).at.FromNanoseconds(int(imported))
        # With options, the directory is only a mount point.
        with suppress(OSError):
            is_known = not volume.get("Options") and volume.get("Mountpoint") and is_readable(volume)
            if is_known and not has_entries(Path(volume["Mountpoint"])):
                inventory.empty.append(volume["Name"])
