"""Restores a volume whose options bind a folder of the node. The functions block.

That folder is often a disk's mount point, which cannot be renamed. So its former data is copied away, the new
data is copied into a folder inside it, and only then are its entries exchanged. A note records each finished
step, so that a repetition never takes a half-exchanged folder for the former data.
"""

import os
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.rules.data.storage import is_data_path
from swarmlet.rules.data.volumes import bound_path
from swarmlet.runtime.docker.api.engine import Json
from swarmlet.runtime.docker.volumes.mount_table import mount_points
from swarmlet.runtime.docker.volumes.node_paths import copy_directory, run_command
from swarmlet.runtime.docker.volumes.volume_files import (
    data_path,
    has_entries,
    read_mark,
    remove_mark,
    write_mark,
)
from swarmlet.util.files import replace_file
from swarmlet.util.quantities import format_size

_INCOMING = ".swarmlet-restore"
_PARENTS_OF_SERVICE_FOLDERS = {Path("/tmp"), Path("/var/log")}
"""Folders of the system, in which a service may still have one of its own."""


def checked_folder(device: str, filled: Json, running: Iterable[Json]) -> Path:
    """Returns the bound folder. Raises FailedPrecondition if it has more than the volume's data.

    `running` are the engine's running containers, in whose mounts a bound volume's source is its folder.
    """
    folder = Path(device).resolve()
    is_data = is_data_path(str(folder)) or _PARENTS_OF_SERVICE_FOLDERS.intersection(folder.parents)
    if not is_data or data_path(filled).resolve().is_relative_to(folder):
        reason = "has files of the system or the engine"
    elif any(folder in point.parents for point in mount_points()):
        reason = "has another file system mounted inside it"
    elif user := next((container for container in running if _uses(container, folder)), None):
        raise FailedPrecondition(
            f"its folder {folder} is in use by container {user['Id'][:12]}: stop that, or use --into"
        )
    else:
        return folder
    raise FailedPrecondition(f"its folder {folder} {reason}: restore it into another volume with --into")


def check_no_inner_volume(folder: Path, volumes: Iterable[Json]) -> None:
    """Raises FailedPrecondition if one of the engine's volumes has data below the folder, in use or not."""
    for volume in volumes:
        if device := bound_path(volume.get("Options") or {}):
            inner = Path(os.path.realpath(device))
            if folder in inner.parents and has_entries(inner):
                raise FailedPrecondition(
                    f"its folder {folder} also has the data of volume {volume['Name']}: "
                    f"move {inner} out of it for the restore, or use --into"
                )


def _uses(container: Json, folder: Path) -> bool:
    """Whether the container writes to the folder, or has mounted an entry that a restore would delete."""
    mounts = (
        (Path(os.path.realpath(mount["Source"])), mount.get("RW"))
        for mount in container["Mounts"]
        if mount.get("Source")
    )
    return any(folder in source.parents or (source == folder and writes) for source, writes in mounts)


def install(
    filled: Json,
    volume: Json,
    folder: Path,
    backup_volume: Json,
    mark: pb.VolumeMark,
    *,
    confirm: Callable[[], None],
) -> None:
    """Gives the volume's folder the data of `filled`, and its former data to `backup_volume`. Raises OSError.

    Can be repeated after an interruption at any point. `volume` is marked during the exchange, so no task
    uses it. `confirm` is called just before that: if it raises an error, the folder keeps its data.
    """
    if not folder.is_dir():
        # Creating it would put the data on the wrong disk, where a later mount hides it.
        raise OSError(f"its folder {folder} does not exist: mount its disk, or create the folder")
    source = data_path(filled)
    incoming = folder / _INCOMING
    copied, emptied = (_note(filled, mark, step) for step in ("copied", "emptied"))
    earlier_mark = read_mark(volume)
    if not copied.exists():
        try:
            write_mark(backup_volume, mark)
            _copy_both(source, incoming, data_path(backup_volume))
            # The mark comes first, so that no task starts after the confirmation.
            if earlier_mark is None:
                write_mark(volume, mark)
            confirm()
        except Exception:
            # The data is unchanged, so its tasks may start again.
            if (earlier_mark or mark).id == mark.id:
                remove_mark(volume)
            shutil.rmtree(incoming, ignore_errors=True)
            shutil.rmtree(data_path(backup_volume), ignore_errors=True)
            data_path(backup_volume).mkdir(exist_ok=True)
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


def has_begun(filled: Json, mark: pb.VolumeMark) -> bool:
    """Whether an earlier call of `install` has begun to exchange the folder's entries."""
    return _note(filled, mark, "copied").exists()


def _note(filled: Json, mark: pb.VolumeMark, step: str) -> Path:
    return data_path(filled).with_name(f"swarmlet-{step}-{mark.id}")


def _copy_both(source: Path, incoming: Path, backup_directory: Path) -> None:
    """Copies the folder of `incoming` to `backup_directory`, and `source` to `incoming`."""
    shutil.rmtree(incoming, ignore_errors=True)
    _copy_if_room(incoming.parent, backup_directory)
    _copy_if_room(source, incoming)
    # A backup has such a folder if it was made after an interrupted restore.
    shutil.rmtree(incoming / _INCOMING, ignore_errors=True)
    _sync(backup_directory)
    _sync(incoming)


def _copy_if_room(source: Path, destination: Path) -> None:
    """Copies a directory. Raises OSError instead of filling a disk, which other services may write to."""
    shutil.rmtree(destination, ignore_errors=True)
    needed_bytes = int(run_command("du", "-sk", str(source)).split()[0]) << 10
    free_bytes = shutil.disk_usage(destination.parent).free
    if needed_bytes > free_bytes:
        raise OSError(
            f"the disk of {destination.parent} has no room for a copy of {source}: "
            f"it needs {format_size(needed_bytes, 3)}, and {format_size(free_bytes, 3)} are free"
        )
    copy_directory(source, destination)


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
