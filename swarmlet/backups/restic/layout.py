"""The paths and tags of snapshots in the repository. Their host is always the swarm's id."""

from collections.abc import Iterable
from datetime import datetime
from typing import Any

from swarmlet.api import pb

DEFAULT_IMAGE = "restic/restic:0.18.1"
VOLUME = "volume"
DUMP = "dump"
STATE = "state"
KINDS = (VOLUME, DUMP, STATE)
STATE_PATH = "/swarm.backup"
FILLED_SUFFIX = ".swarmlet-restore"
SCRATCH_SUFFIX = ".swarmlet-rehearsal"
TEMPORARY_SUFFIXES = (FILLED_SUFFIX, SCRATCH_SUFFIX)
"""The name suffixes of the temporary volumes of a restore and of a restore test."""
_VOLUMES = "/volumes/"


def volume_path(name: str) -> str:
    """Returns the path of a volume's files in a snapshot."""
    return _VOLUMES + name


def dump_path(service: str) -> str:
    """Returns the path of a service's dump in a snapshot."""
    return f"/{service}.dump"


def tags(kind: str, **values: object) -> str:
    """The value of restic's --tag: the kind, and each value that is not empty as NAME=VALUE."""
    return ",".join([kind, *(f"{name}={value}" for name, value in values.items() if value)])


def snapshot_of(entry: dict[str, Any]) -> pb.BackupSnapshot | None:
    """Parses an entry of `restic snapshots --json`; None if no swarm has made it."""
    values = {name: value for name, _, value in (tag.partition("=") for tag in entry.get("tags") or ())}
    kind = next((kind for kind in KINDS if kind in values), None)
    if kind is None:
        return None
    snapshot = pb.BackupSnapshot(
        id=entry["id"],
        cluster_id=entry.get("hostname", ""),
        kind=kind,
        service=values.get("service", ""),
        volume=entry["paths"][0].removeprefix(_VOLUMES) if kind == VOLUME else values.get("volumes", ""),
        replica=int(values["replica"]) if values.get("replica", "").isdecimal() else 0,
        node=values.get("node", ""),
        dumped_on=values.get("dumped_on", ""),
        size_bytes=entry.get("summary", {}).get("total_bytes_processed", 0),
    )
    snapshot.time.FromJsonString(entry["time"])
    return snapshot


def format_time(snapshot: pb.BackupSnapshot) -> str:
    """Returns the time as lists show it, and as --at takes it."""
    return f"{snapshot.time.ToDatetime():%Y-%m-%dT%H:%M:%SZ}"


def newest(snapshots: Iterable[pb.BackupSnapshot], at: datetime | None) -> pb.BackupSnapshot | None:
    """Returns the last snapshot that began at or before `at`, in whole seconds as lists show it."""
    old_enough = (snapshot for snapshot in snapshots if at is None or snapshot.time.seconds <= at.timestamp())
    return max(old_enough, key=lambda snapshot: snapshot.time.ToNanoseconds(), default=None)
