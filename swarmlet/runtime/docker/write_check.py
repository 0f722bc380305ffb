"""Finds out whether the engine's disk can be written, by writing to it.

Free space does not tell: a file system may be out of inodes or over its quota, or have become read-only after
an error. The result becomes a part of the node's description, through `images.disk`.
"""

import asyncio
import errno
import os
import tempfile
from collections.abc import Callable
from contextlib import suppress

import structlog
from docker import APIClient

from swarmlet.api.errors import SwarmletError
from swarmlet.rules.nodes.disks import FAILING, FULL, READ_ONLY
from swarmlet.runtime.docker.api.connection import EngineRefused
from swarmlet.runtime.docker.api.engine import Engine
from swarmlet.runtime.docker.images.disk import EngineDisk

CHECK_SECONDS = 10.0
RECHECK_SECONDS = 1.0
"""The interval while the disk has a fault, because tasks wait for it to clear."""
WRITE_BYTES = 1 << 20
"""More than the engine writes for a new container."""
_TIMEOUT_SECONDS = 3.0
"""How long the report of a task's failure waits for the check."""
_FAULTS = {
    errno.ENOSPC: FULL,
    errno.EDQUOT: FULL,
    errno.EROFS: READ_ONLY,
    errno.EIO: FAILING,
    errno.EUCLEAN: FAILING,
}

_log = structlog.get_logger(__name__)


class WriteCheck:
    """Tests periodically that the engine's disk is writable. Finds no fault until `run` is called."""

    def __init__(self, engine: Engine, disk: EngineDisk, *, owner: str) -> None:
        self._engine = engine
        self._disk = disk
        self._volume = f"swarmlet-write-check-{owner}"
        self._changed: Callable[[], None] | None = None
        self._checking = asyncio.Lock()
        self._has_fault = asyncio.Event()
        self._is_view_read_only = False
        """Whether the engine has written to a directory that is read-only for this process."""

    async def run(self, changed: Callable[[], None]) -> None:
        """Checks regularly, until it is cancelled. `changed` is called when a fault begins or ends."""
        self._changed = changed
        while True:
            await self._check(changed)
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_SECONDS):
                    await self._has_fault.wait()
                await asyncio.sleep(RECHECK_SECONDS)

    async def fault(self) -> str:
        """Checks at once. Returns the disk's fault, or an empty text if none is known.

        A new fault is in the node's description first, so that the next task is not sent here again.
        """
        if self._changed is None:
            return ""
        self._is_view_read_only = False
        with suppress(TimeoutError):
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                await self._check(self._changed)
                if self._disk.fault:
                    await self._disk.is_described.wait()
        return self._disk.fault

    async def _check(self, changed: Callable[[], None]) -> None:
        """Tests the disk once. If its fault has changed, records and logs that, and calls `changed`."""
        async with self._checking:
            try:
                fault, write_error = await self._find_fault()
                if fault == self._disk.fault:
                    return
                await self._disk.set_fault(fault, write_error)
            except SwarmletError as error:
                _log.debug("cannot check whether the engine's disk can be written", error=str(error))
                return
            if fault:
                self._has_fault.set()
                _log.error("the engine's disk cannot be written; no task can start", error=write_error)
            else:
                self._has_fault.clear()
                _log.info("the engine's disk can be written again")
            changed()

    async def _find_fault(self) -> tuple[str, str]:
        """Returns the fault and the kernel's error; both are empty if there is none."""
        for directory in await self._disk.directories():
            number = await asyncio.to_thread(try_writing, directory)
            if number == errno.EROFS and not await self._is_read_only_for_engine():
                continue
            if number in _FAULTS:
                return _FAULTS[number], f"{directory}: {os.strerror(number)}"
        return "", ""

    async def _is_read_only_for_engine(self) -> bool:
        """Whether the disk is read-only for the engine too, tested by creating a volume.

        This process may have mounts of its own, as under `ProtectSystem=`.
        """
        if self._is_view_read_only:
            return False
        try:
            await self._engine.call(APIClient.create_volume, self._volume)
            await self._engine.call(APIClient.remove_volume, self._volume)
        except EngineRefused as error:
            return os.strerror(errno.EROFS).lower() in str(error).lower()
        self._is_view_read_only = True
        return False


def try_writing(directory: str) -> int:
    """Writes a temporary file in the directory, and returns the errno; 0 if no error is known. Blocks.

    The file has no name and is not synced, so nothing is left of it, and its data never reaches the disk.
    """
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(bytes(WRITE_BYTES))
    except PermissionError:
        return _error_by_statistics(directory)
    except OSError as error:
        return error.errno or 0
    return 0


def _error_by_statistics(directory: str) -> int:
    """Predicts the errno of a write from `statvfs`, for a daemon that is not root; 0 if it would succeed."""
    try:
        statistics = os.statvfs(directory)
    except OSError as error:
        return error.errno or 0
    if statistics.f_flag & os.ST_RDONLY:
        return errno.EROFS
    # Some file systems count no inodes, or no blocks.
    lacks_blocks = statistics.f_blocks > 0 and statistics.f_bfree * statistics.f_frsize < WRITE_BYTES
    lacks_inodes = statistics.f_files > 0 and statistics.f_ffree == 0
    return errno.ENOSPC if lacks_blocks or lacks_inodes else 0
