"""Recognizes a database's files in a backup, so that no other database is given them. Pure."""

import posixpath
from collections.abc import Iterable
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.backups.databases.databases import DATABASES, MYSQL, POSTGRES
from swarmlet.rules.data.data_directories import MONGODB_PATHS, MYSQL_PATHS, POSTGRES_PATHS
from swarmlet.rules.data.project_files import is_folder
from swarmlet.rules.data.volumes import local_mounts

_DEPTH_MAX = 3
"""How deep to search a volume. PostgreSQL's image uses 18/docker, and many users choose a subfolder."""


class DataDirectory(NamedTuple):
    family: str
    paths: tuple[str, ...]
    """Where the official images expect the volume."""
    files: tuple[str, ...]
    """Each data directory has one of these."""


DIRECTORIES = (
    DataDirectory(POSTGRES, POSTGRES_PATHS, ("PG_VERSION",)),
    DataDirectory(MYSQL, MYSQL_PATHS, ("ibdata1", "mysql.ibd", "aria_log_control")),
    DataDirectory("MongoDB", MONGODB_PATHS, ("WiredTiger", "storage.bson")),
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


def file_patterns(root: str) -> list[str]:
    """Returns patterns for `restic find` that match the files of any data directory below the root."""
    names = (name for directory in DIRECTORIES for name in directory.files)
    return [f"{root}/{'*/' * depth}{name}" for name in names for depth in range(_DEPTH_MAX + 1)]


def families_with(paths: Iterable[str]) -> list[str]:
    """Returns the kinds of database whose marker files, like PostgreSQL's PG_VERSION, are among `paths`."""
    names = set(map(posixpath.basename, paths))
    return [directory.family for directory in DIRECTORIES if names.intersection(directory.files)]
