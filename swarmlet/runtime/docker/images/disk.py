"""The free space on an engine's disk: measured often, reported to the managers seldom."""

import asyncio
import os
from collections.abc import Awaitable, Callable

import structlog

from swarmlet.api import pb
from swarmlet.rules.nodes.disks import NEARLY_FULL_PERCENT, used_percent
from swarmlet.runtime.docker.api.engine import Json
from swarmlet.runtime.docker.images.image_store import image_directory

REPORT_STEP_PERCENT = 2
"""Smaller changes are not reported: each report is a write on all managers."""
NOTABLE_PERCENT = 10
"""A service that takes less of a full disk is not named as its cause."""

_log = structlog.get_logger(__name__)


class EngineDisk:
    def __init__(self, info: Callable[[], Awaitable[Json]]) -> None:
        self._info = info
        self._located: tuple[Json, str] | None = None
        self.reported: pb.Disk | None = None
        """For the node's description."""
        self.is_described = asyncio.Event()
        """Whether a description has the present fault."""
        self.fault = ""
        self._write_error = ""
        self._examined: pb.Disk | None = None

    def describe(self) -> pb.Disk | None:
        """Returns the disk's state for the node's description, and sets `is_described`."""
        self.is_described.set()
        return self.reported

    async def directories(self) -> list[str]:
        """Where the engine keeps volumes and images. Raises EngineUnavailable."""
        return sorted({(await self._info()).get("DockerRootDir", ""), await self._image_directory()} - {""})

    async def set_fault(self, fault: str, write_error: str) -> None:
        """Reports why the disk cannot be written; empty: it can. Raises EngineUnavailable."""
        disk = await self.measure()
        self.fault, self._write_error = fault, write_error
        self.reported = self._with_fault(disk)
        self.is_described.clear()

    def _with_fault(self, disk: pb.Disk | None) -> pb.Disk | None:
        """Adds the current write fault to a measurement; None if there is neither."""
        if disk is None and not self.fault:
            return None
        disk = disk or pb.Disk()
        disk.fault, disk.write_error = self.fault, self._write_error
        return disk

    async def measure(self) -> pb.Disk | None:
        """The fuller of the disks of volumes and of images; None if this host can see neither.

        Raises EngineUnavailable.
        """
        disks = [await self._measure(directory) for directory in await self.directories()]
        return self._with_fault(max(filter(None, disks), key=used_percent, default=None))

    async def measure_images(self) -> pb.Disk | None:
        """Measures the disk on which removing images frees space, like `measure`."""
        return await self._measure(await self._image_directory())

    async def _image_directory(self) -> str:
        info = await self._info()
        # The description is a new object once the engine has restarted.
        if self._located is None or self._located[0] is not info:
            self._located = info, await asyncio.to_thread(image_directory, info)
        return self._located[1]

    async def _measure(self, directory: str) -> pb.Disk | None:
        """Returns the size and free space of the directory's file system; None if it cannot be read."""
        try:
            statistics = await asyncio.to_thread(os.statvfs, directory)
        except OSError as error:
            _log.debug("cannot measure the engine's disk", directory=directory, error=str(error))
            return None
        disk = pb.Disk(
            size_bytes=statistics.f_blocks * statistics.f_frsize,
            free_bytes=statistics.f_bavail * statistics.f_frsize,
        )
        # A disk that hovers around the limit stays nearly full.
        margin = REPORT_STEP_PERCENT if self.reported is not None and self.reported.nearly_full else 0
        disk.nearly_full = used_percent(disk) >= NEARLY_FULL_PERCENT - margin
        return disk

    def report(self, disk: pb.Disk | None) -> bool:
        """Replaces the reported disk usage if `disk` differs enough; returns whether it did."""
        old = self.reported
        if old is None or disk is None:
            differs = old is not disk
        else:
            step_bytes = disk.size_bytes * REPORT_STEP_PERCENT / 100
            differs = (
                old.nearly_full != disk.nearly_full or abs(old.free_bytes - disk.free_bytes) > step_bytes
            )
        if differs:
            self.reported = disk
        return differs

    async def name_largest(self, find: Callable[[], Awaitable[pb.Consumer]]) -> bool:
        """Adds the largest service to the report of a nearly full disk; returns whether it has.

        `find` may take long, so it is called once for each report, after that has been sent.
        """
        disk = self.reported
        if disk is None or not disk.nearly_full or disk is self._examined:
            return False
        largest = await find()
        self._examined = disk
        is_notable = 100 * largest.size_bytes >= NOTABLE_PERCENT * disk.size_bytes
        if is_notable:
            disk.largest_service.CopyFrom(largest)
        return is_notable
