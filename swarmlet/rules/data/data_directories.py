"""Which mounts have the files of a database. Pure."""

from __future__ import annotations

from pathlib import PurePosixPath

from swarmlet.api import pb
from swarmlet.rules.data.second_server import starts_server
from swarmlet.rules.data.storage import data_mounts

POSTGRES_PATHS = ("/var/lib/postgresql", "/var/lib/postgresql/data")
MYSQL_PATHS = ("/var/lib/mysql",)
MONGODB_PATHS = ("/data/db",)


def database_mounts(task: pb.TaskSpec, *, is_database: bool = False) -> list[pb.Mount]:
    """Returns the volumes and paths that are known to have a database's files.

    These are the mounts at an official image's data directory or at PGDATA. If a database server has no such
    mount, all its `data_mounts` count.
    """
    container = task.container_spec
    written = [mount for mount in container.mounts if mount.source and not mount.read_only]
    if not written:
        return []
    known = (*POSTGRES_PATHS, *MYSQL_PATHS, *MONGODB_PATHS)
    chosen = [entry.removeprefix("PGDATA=") for entry in container.env if entry.startswith("PGDATA=")]

    def has_files(target: PurePosixPath) -> bool:
        has_chosen = any(PurePosixPath(path).is_relative_to(target) for path in chosen)
        return has_chosen or any(map(target.is_relative_to, known))

    if found := [mount for mount in written if has_files(PurePosixPath(mount.target))]:
        return found
    is_server = is_database or starts_server([*container.command, *container.args])
    return data_mounts(task) if is_server else []
