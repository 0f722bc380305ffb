"""Restores a volume whose options bind a folder of the node. The functions block.

That folder is often a disk's mount point, which cannot be renamed. So its former data is copied away, the new
data is copied into a folder inside it, and only then are its entries exchanged. A note records each finished
step, so that a repetition never takes a half-exchanged folder for the former data.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.rules.data.storage import is_data_path
from swarmlet.runtime.docker.api.engine import Json
from swarmlet.runtime.docker.volumes.mount_table import mount_points
from swarmlet.runtime.docker.volumes.node_paths import copy_directory, run_command
from swarmlet.runtime.docker.volumes.volume_files import data_path, read_mark, remove_mark, write_mark
from swarmlet.util.files import replace_file

_INCOMING = ".swarmlet-restore"
_PARENTS_OF_SERVICE_FOLDERS = {Path("/tmp"), Path("/var/log")}
"""Folders of the system, in which a service may still have one of its own."""


def checked_folder(device: str, filled: Json, running: Iterable[Json]) -> Path:
    """Returns the bound folder. Raises FailedPrecondition if it has more than the volume's data.

    `running` are the engine's running containers.
    """
    folder = Path(device).resolve()
    is_data = is_data_path(str(folder)) or _PARENTS_OF_SERVICE_FOLDERS.intersection(folder.parents)
    written = [mount for container in running for mount in container["Mounts"] if mount.get("RW")]
    if not is_data or data_path(filled).resolve().is_relative_to(folder):
        reason = "has files of the system or the engine"
    elif any(folder in point.parents for point in mount_points()):
        reason = "has another file system mounted inside it"
    elif any(Path(mount["Source"]).is_relative_to(folder) for mount in written):
        reason = "is in use by a container"
    else:
        return folder
    raise FailedPrecondition(f"its folder {folder} {reason}: restore it into another volume with --into")


def install(filled: Json, volume: Json, folder: Path, kept: Json, mark: pb.VolumeMark) -> None:
    """Gives the volume's folder the data of `filled`, and its former data to `kept`. Raises OSError.

    Can be repeated after an interruption at any point. Until then `volume` is marked, so no task uses it.
    """
    source = data_path(filled)
    incoming = folder / _INCOMING
    copied, emptied = (source.with_name(f"swarmlet-{step}-{mark.id}") for step in ("copied", "emptied"))
    earlier_mark = read_mark(volume)
    if earlier_mark is None:
        write_mark(volume, mark)
    if not copied.exists():
        try:
            write_mark(kept, mark)
            _copy_both(source, incoming, data_path(kept))
        except OSError:
            # The data is unchanged, so its tasks may start again.
            if (earlier_mark or mark).id == mark.id:
                remove_mark(volume)
            raise
        replace_file(copied, [])
    if not emptied.exists():
        _empty(folder)
        replace_file(emptied, [])
    if incoming.exists():
        for entry in list(incoming.iterdir()):
            entry.rename(folder / entry.name)
        incoming.rmdir()
    status = source.stat()
    os.chown(folder, status.st_uid, status.st_gid)
    shutil.copystat(source, folder)
    _sync(folder)
    remove_mark(volume)


def _copy_both(source: Path, incoming: Path, kept: Path) -> None:
    """Copies the folder of `incoming` to `kept`, and `source` to `incoming`. A failure leaves no copy."""
    shutil.rmtree(incoming, ignore_errors=True)
    incoming.parent.mkdir(parents=True, exist_ok=True)
    try:
        copy_directory(incoming.parent, kept)
        copy_directory(source, incoming)
        # A backup has such a folder if it was made after an interrupted restore.
        shutil.rmtree(incoming / _INCOMING, ignore_errors=True)
        _sync(kept)
        _sync(incoming)
    except OSError:
        shutil.rmtree(incoming, ignore_errors=True)
        shutil.rmtree(kept, ignore_errors=True)
        kept.mkdir(exist_ok=True)
        raise


def _empty(folder: Path) -> None:
    """Removes all of the folder's entries except the incoming data."""
    for entry in [entry for entry in folder.iterdir() if entry.name != _INCOMING]:
        if entry.is_dir() and not entry.is_symlink():
            shutil.rmtree(entry)
        else:
            entry.unlink()
    _sync(folder)


def _sync(folder: Path) -> None:
    run_command("sync", "--file-system", str(folder))
