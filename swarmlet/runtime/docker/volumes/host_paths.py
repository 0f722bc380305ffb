"""Finds out which paths of this host have files, so that no task creates an empty one on another node."""

import asyncio
import os
from collections.abc import Iterable, Sequence
from itertools import islice

from swarmlet.api import pb
from swarmlet.rules.data.created_paths import WATCHED_PATHS_MAX

_TIMEOUT_SECONDS = 1.5
"""Less than an agent waits for a description."""
_FOLDERS_MAX = 1000
"""A tree with more folders counts as data, even without a file."""


class HostPaths:
    def __init__(self) -> None:
        self.watched: Sequence[str] = ()
        """The paths that the leader asks about."""
        self._filled: list[str] = []
        self._checks: dict[str, tuple[asyncio.Task[bool], float]] = {}
        """The checks under way by path, each with the loop's time from which it counts as hung."""

    async def describe(self, inventory: pb.VolumeInventory) -> None:
        """Adds to the inventory which of the watched paths have files.

        A path with files stays in the report when its services are removed: this node may be down when they
        are deployed again.
        """
        watched = self.watched
        earlier = [path for path in self._filled if path not in watched][:WATCHED_PATHS_MAX]
        self._filled = await self.filled([*watched, *earlier])
        inventory.checks_mounts = True
        inventory.filled_paths.extend(self._filled)
        inventory.empty_paths.extend(sorted({*watched} - {*self._filled}))

    async def filled(self, paths: Iterable[str]) -> list[str]:
        """Returns those of the paths that have files, or that lie on a mount which does not answer."""
        now = asyncio.get_running_loop().time()
        paths = sorted({*paths})
        for path in paths:
            # A file server that is down blocks its thread, so each path has one at most.
            if path not in self._checks:
                self._checks[path] = asyncio.create_task(self._check(path)), now + _TIMEOUT_SECONDS
        checks = {path: self._checks[path][0] for path in paths}
        if awaited := [checks[path] for path in paths if self._checks[path][1] > now]:
            await asyncio.wait(awaited, timeout=_TIMEOUT_SECONDS)
        return [path for path, check in checks.items() if not check.done() or check.result()]

    async def _check(self, path: str) -> bool:
        try:
            return await asyncio.to_thread(_has_files, path)
        finally:
            del self._checks[path]


def _has_files(path: str) -> bool:
    """Whether the path is a file, or a folder with a file at any depth. Blocks.

    Folders alone do not count, since the engine makes them for mounts. One that cannot be read does.
    """
    folders = [path]
    for folder in islice(folders, _FOLDERS_MAX):
        try:
            with os.scandir(folder) as entries:
                for entry in entries:
                    if not entry.is_dir(follow_symlinks=False):
                        return True
                    folders.append(entry.path)
        except FileNotFoundError:
            continue
        except NotADirectoryError:
            return os.path.lexists(folder)
        except OSError:
            return True
    return len(folders) > _FOLDERS_MAX
