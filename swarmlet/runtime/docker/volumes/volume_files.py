"""The files that a node keeps beside a local volume's data: its mark, and the record of its owner.

The engine has a directory for each volume, with the data in `_data`. Other files there are invisible to
containers, outlive the daemon's state, and are removed with the volume. The functions that use them block.
"""

import os
from datetime import UTC, datetime
from pathlib import Path

from google.protobuf import json_format

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.rules.data.volumes import bound_path
from swarmlet.runtime.docker.api.engine import Json
from swarmlet.util.files import replace_file, sync_directory

MOVE_LABEL = "io.swarmlet.move"
"""On a volume that a move made; the move's id."""
IMPORT_LABEL = "io.swarmlet.imported"
"""On a volume that an import made; when, in nanoseconds since 1970. It moves with the volume."""
STAGING_LABEL = "io.swarmlet.staging"
"""On a volume that an import fills; the node's id."""
_RECORD = "swarmlet-owner.json"
_MARK = "swarmlet-superseded.json"
_INSTALLING = "swarmlet-installing"


def data_path(volume: Json) -> Path:
    """Where the engine keeps the volume's data. Raises FailedPrecondition if it does not keep it itself."""
    if volume["Driver"] != "local":
        raise FailedPrecondition(f"volume {volume['Name']} is of driver {volume['Driver']}, not a local one")
    if options := volume.get("Options"):
        if path := bound_path(options):
            raise FailedPrecondition(
                f"volume {volume['Name']} only mounts the node's path {path}: copy that "
                'yourself. "swarmlet volume claim --force" chooses another node for it'
            )
        kind = options.get("type") or "another file system"
        raise FailedPrecondition(
            f"volume {volume['Name']} only mounts data that is kept elsewhere (type {kind})"
        )
    return Path(volume["Mountpoint"])


def read_mark(volume: Json) -> pb.VolumeMark | None:
    """Returns the volume's mark as superseded; None if it has none, or the daemon may not read it."""
    if volume["Driver"] != "local" or not volume.get("Mountpoint"):
        return None
    try:
        text = Path(volume["Mountpoint"]).with_name(_MARK).read_bytes()
    except OSError:
        return None
    try:
        mark = json_format.Parse(text, pb.VolumeMark(), ignore_unknown_fields=True)
    except json_format.ParseError, ValueError:
        mark = pb.VolumeMark(id="unreadable")
    mark.name = volume["Name"]
    return mark


def write_mark(volume: Json, mark: pb.VolumeMark) -> None:
    """Marks the volume as superseded, with the present time. Raises OSError."""
    dated = pb.VolumeMark(id=mark.id, successor=mark.successor)
    dated.since.FromDatetime(datetime.now(UTC))
    replace_file(Path(volume["Mountpoint"]).with_name(_MARK), [json_format.MessageToJson(dated).encode()])


def remove_mark(volume: Json) -> None:
    """Removes the volume's mark. Raises OSError."""
    path = Path(volume["Mountpoint"]).with_name(_MARK)
    path.unlink(missing_ok=True)
    sync_directory(path.parent)


def read_record(volume: Json) -> tuple[pb.UnnamedVolume | None, int]:
    """The record of an unnamed volume, and when it was written, in nanoseconds; (None, 0) without one."""
    try:
        path = Path(volume["Mountpoint"]).with_name(_RECORD)
        record = json_format.Parse(path.read_bytes(), pb.UnnamedVolume(), ignore_unknown_fields=True)
        record.name = volume["Name"]
        return record, path.stat().st_ctime_ns
    except OSError, ValueError, json_format.ParseError:
        return None, 0


def write_record(volume: Json, record: pb.UnnamedVolume) -> None:
    """Writes the record of an unnamed volume. Raises OSError."""
    replace_file(Path(volume["Mountpoint"]).with_name(_RECORD), [json_format.MessageToJson(record).encode()])


def is_pinned(volume: Json) -> bool:
    """Whether an unnamed volume belongs to a pinned service: by its record, or because it was copied here."""
    record, _ = read_record(volume)
    labels = volume.get("Labels") or {}
    return MOVE_LABEL in labels or IMPORT_LABEL in labels or (record is not None and record.is_pinned)


def is_readable(volume: Json) -> bool:
    return os.access(volume["Mountpoint"], os.R_OK | os.X_OK)


def has_entries(directory: Path) -> bool:
    return directory.is_dir() and any(directory.iterdir())


def is_installed(filled: Json, volume: Json) -> bool:
    """Whether `install` has already given the data of `filled` to `volume`."""
    note = data_path(filled).with_name(_INSTALLING)
    target = data_path(volume)
    return note.exists() and target.exists() and note.read_text() == str(target.stat().st_ino)


def install(filled: Json, volume: Json, backup_volume: Json | None, mark: pb.VolumeMark) -> None:
    """Gives the data of `filled` to `volume`, and its former data to `backup_volume`. Raises OSError.

    Can be repeated after an interruption at any point. Until then `volume` is marked, so no task uses it.
    """
    source = data_path(filled)
    target = data_path(volume)
    if not is_installed(filled, volume):
        # A directory keeps its inode when it is renamed. By that, a repetition knows that the new data is in
        # place, and does not put it aside as if it were the former data.
        replace_file(source.with_name(_INSTALLING), [str(source.stat().st_ino).encode()])
        write_mark(volume, mark)
        if backup_volume is not None:
            write_mark(backup_volume, mark)
            target.rename(data_path(backup_volume))
            sync_directory(data_path(backup_volume).parent)
        source.rename(target)
    source.mkdir(exist_ok=True)
    remove_mark(volume)
