"""Which database keeps its files in a mount, and how a backup of such files is recognized. Pure."""

from __future__ import annotations

import posixpath
from collections.abc import Iterable
from pathlib import PurePosixPath
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.databases.databases import DATABASES, MYSQL, POSTGRES
from swarmlet.rules.project_files import is_folder
from swarmlet.rules.second_server import starts_server
from swarmlet.rules.storage import data_mounts
from swarmlet.rules.volumes import local_mounts

_DEPTH_MAX = 3
"""How deep to search a volume. PostgreSQL's image uses 18/docker, and many users choose a subfolder."""


class DataDirectory(NamedTuple):
    family: str
    paths: tuple[str, ...]
    """Where the official images expect the volume."""
    files: tuple[str, ...]
    """Each data directory has one of these."""


DIRECTORIES = (
    DataDirectory(POSTGRES, ("/var/lib/postgresql", "/var/lib/postgresql/data"), ("PG_VERSION",)),
    DataDirectory(MYSQL, ("/var/lib/mysql",), ("ibdata1", "mysql.ibd", "aria_log_control")),
    DataDirectory("MongoDB", ("/data/db",), ("WiredTiger", "storage.bson")),
)


def directory_in(spec: pb.ServiceSpec, volume: str) -> DataDirectory | None:
    """Returns the kind of database whose files the service keeps in one of the volumes that it writes to."""
    written = [
        mount for mount in local_mounts(spec.task_template) if not (mount.read_only or is_folder(mount))
    ]
    database = DATABASES.get(spec.backup.database)
    if database is not None and len(written) == 1:
        return next(directory for directory in DIRECTORIES if directory.family == database.family)
    # A volume's name may be a template.
    mounts = [mount for mount in written if mount.source == volume or len(written) == 1]
    paths = {posixpath.normpath(mount.target) for mount in mounts}
    return next((directory for directory in DIRECTORIES if paths.intersection(directory.paths)), None)


def database_mounts(task: pb.TaskSpec, *, is_database: bool = False) -> list[pb.Mount]:
    """Returns the volumes and paths that are known to have a database's files.

    These are the mounts at an official image's data directory or at PGDATA. If a database server has no such
    mount, all its `data_mounts` count.
    """
    container = task.container_spec
    written = [mount for mount in container.mounts if mount.source and not mount.read_only]
    if not written:
        return []
    known = [path for directory in DIRECTORIES for path in directory.paths]
    chosen = [entry.removeprefix("PGDATA=") for entry in container.env if entry.startswith("PGDATA=")]

    def has_files(target: PurePosixPath) -> bool:
        has_chosen = any(PurePosixPath(path).is_relative_to(target) for path in chosen)
        return has_chosen or any(map(target.is_relative_to, known))

    if found := [mount for mount in written if has_files(PurePosixPath(mount.target))]:
        return found
    is_server = is_database or starts_server([*container.command, *container.args])
    return data_mounts(task) if is_server else []


def file_patterns(root: str) -> list[str]:
    """Returns patterns for `restic find` that match the files of any data directory below the root."""
    names = (name for directory in DIRECTORIES for name in directory.files)
    return [f"{root}/{'*/' * depth}{name}" for name in names for depth in range(_DEPTH_MAX + 1)]


def families_with(paths: Iterable[str]) -> list[str]:
    """Returns the kinds of database whose marker files, like PostgreSQL's PG_VERSION, are among `paths`."""
    names = set(map(posixpath.basename, paths))
    return [directory.family for directory in DIRECTORIES if names.intersection(directory.files)]
