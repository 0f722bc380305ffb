"""Gives a path of the node the data of a volume that `compose import` has filled.

The data is copied to a folder beside the path, and renamed once it is verified. So the path never has half
a copy.
"""

import asyncio
import os
import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path

from swarmlet.api.errors import FailedPrecondition
from swarmlet.rules.data.storage import is_data_path
from swarmlet.runtime import archives
from swarmlet.runtime.docker.api.engine import Json
from swarmlet.runtime.docker.volumes.volume_files import has_entries


async def install(source: Path, path: Path, kept_as: str, running: Iterable[Json]) -> None:
    """Copies `source` to the host's `path`, verified and atomically. Can be repeated after an interruption.

    Files that the path has already are moved to `kept_as`; without that, they are a reason to refuse.
    `running` are the engine's running containers. Raises FailedPrecondition and OSError.
    """
    # The engine follows links too.
    real = await asyncio.to_thread(path.resolve)
    if not is_data_path(str(real)):
        raise FailedPrecondition(f"path {real} belongs to the system")
    expected = await archives.checksum(source)
    has_files = await asyncio.to_thread(has_entries, real)
    if has_files and await archives.checksum(real) == expected:
        return
    if has_files and not kept_as:
        raise FailedPrecondition(f"path {path} has other files already: --replace moves them aside")
    for container in running:
        sources = (os.path.realpath(mount["Source"]) for mount in container["Mounts"] if mount.get("Source"))
        if await asyncio.to_thread(any, (Path(source).is_relative_to(real) for source in sources)):
            raise FailedPrecondition(f"path {path} is in use by container {container['Id'][:12]}")
    if await asyncio.to_thread(real.is_mount):
        raise FailedPrecondition(f"path {path} is a mount point: give the service a folder inside it")
    incoming = real.with_name(f"{real.name}.swarmlet-import")
    try:
        await asyncio.to_thread(copy_directory, source, incoming)
        if await archives.checksum(incoming) != expected:
            raise FailedPrecondition(f"the file system of {path} cannot store the files as they are")
        await archives.sync(incoming)
        if has_files:
            await asyncio.to_thread(_move_aside, real, Path(kept_as))
        await asyncio.to_thread(incoming.rename, real)
    finally:
        await asyncio.to_thread(shutil.rmtree, incoming, ignore_errors=True)
    await archives.sync(real)


def _move_aside(folder: Path, kept_as: Path) -> None:
    """Renames the folder to `kept_as`. If that is on another disk, makes it a link to the renamed folder."""
    if folder.stat().st_dev == kept_as.parent.stat().st_dev:
        folder.rename(kept_as)
    else:
        kept_as.symlink_to(folder.rename(folder.with_name(kept_as.name)))


def copy_directory(source: Path, destination: Path) -> None:
    """Replaces `destination` with a copy of the directory, including owners and modes. Raises OSError."""
    shutil.rmtree(destination, ignore_errors=True)
    destination.parent.mkdir(parents=True, exist_ok=True)
    run_command("cp", "--archive", "--reflink=auto", "--no-target-directory", str(source), str(destination))


def run_command(*command: str) -> str:
    """Runs a program, and returns its output. Raises OSError with its error output if it fails."""
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode:
        raise OSError(done.stderr.strip()[:600])
    return done.stdout
