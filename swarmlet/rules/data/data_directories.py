"""Which mounts have the files of a database. Pure.

Only `data_directory` is certain enough to keep a server from running. `database_mounts` includes guesses.
"""

import posixpath
import re
from collections.abc import Sequence
from itertools import pairwise
from pathlib import PurePosixPath
from string import Template
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.rules.data.database_programs import (
    runs_image_default,
    runs_server,
    server_command,
    starts_server,
)
from swarmlet.rules.data.project_files import is_folder
from swarmlet.rules.data.storage import Storage, data_mounts

POSTGRES_PATHS = ("/var/lib/postgresql", "/var/lib/postgresql/data")
MYSQL_PATHS = ("/var/lib/mysql",)
MONGODB_PATHS = ("/data/db",)
_POSTGRES_IMAGE = re.compile(r"(?:.*/)?postgres:(\d\d)\b")
_POSTGRES_VERSION_PATH = re.compile(r"/var/lib/postgresql/[\d.]+(/(docker|main|data))?/?")


class _Layout(NamedTuple):
    """Where a server keeps its data: as an option says, else a variable, else as in its official image."""

    programs: str
    """A regular expression."""
    default: str
    options: Sequence[str] = ()
    variable: str = ""
    other_defaults: Sequence[str] = ()
    """Those of other widely used images or versions. They count only if the command names the server."""


_POSTGRES = _Layout(
    "post.*|pg_.*|patroni",
    POSTGRES_PATHS[1],
    ("data_directory", "-D", "--pgdata"),
    "PGDATA",
    ("/home/postgres/pgdata/data", "/bitnami/postgresql/data"),
)
_REDIS = _Layout("(redis|valkey|keydb)-server", "/data", ("--dir",), other_defaults=("/bitnami/redis/data",))
_RABBITMQ = _Layout("rabbitmq-server", "/var/lib/rabbitmq/mnesia", variable="RABBITMQ_MNESIA_BASE")
_KNOWN_BY_PATH = (
    _POSTGRES,
    _Layout("mysqld.*|mariadbd.*", MYSQL_PATHS[0], ("--datadir",)),
    _Layout("mongod", MONGODB_PATHS[0], ("--dbpath",), other_defaults=("/var/lib/mongodb",)),
)
_LAYOUTS = (
    *_KNOWN_BY_PATH,
    _REDIS,
    _RABBITMQ,
    _Layout("etcd", "", ("--data-dir",), "ETCD_DATA_DIR"),
    _Layout("cockroach", "/cockroach/cockroach-data", ("--store",)),
    _Layout(
        "influxd",
        "/var/lib/influxdb2/engine",
        ("--engine-path",),
        "INFLUXD_ENGINE_PATH",
        ("/var/lib/influxdb/data",),
    ),
    _Layout("clickhouse-server", "/var/lib/clickhouse", ("--path",)),
    _Layout("elasticsearch", "/usr/share/elasticsearch/data", ("-Epath.data",), "path.data"),
    _Layout("opensearch", "/usr/share/opensearch/data", ("-Epath.data",), "path.data"),
    _Layout("cassandra", "/var/lib/cassandra"),
    _Layout("couchdb", "/opt/couchdb/data"),
    _Layout("neo4j", "/data"),
)


class DataDirectory(NamedTuple):
    mount: pb.Mount
    path: str = "."
    """Relative to the mount, with templates unexpanded."""
    instance: str = ""
    """The setting by which a server may have other files than its neighbours in the directory."""

    @property
    def location(self) -> PurePosixPath:
        """The data directory as a path below a volume's name or on the node, with templates unexpanded."""
        return PurePosixPath(Storage.of(self.mount).source, self.mount.volume_options.subpath, self.path)


def is_known_database(spec: pb.ServiceSpec) -> bool:
    """Whether the service is known to be a database, by its image, mounts, command or backup."""
    task = spec.task_template
    return runs_server(task.container_spec) or bool(
        database_mounts(task, is_database=bool(spec.backup.database))
    )


def data_directory(task: pb.TaskSpec, *, is_database: bool = False) -> DataDirectory | None:
    """Returns where the task keeps a database; None unless its settings place one in a writable mount.

    `is_database` says that the user has declared it one. Its only mount with data then counts too.
    """
    candidates = database_mounts(task, is_database=is_database)
    if not candidates:
        return None
    fallback = DataDirectory(candidates[0]) if is_database and len(candidates) == 1 else None
    return _directory_in(task.container_spec, candidates, fallback)


def _directory_in(
    container: pb.ContainerSpec, candidates: Sequence[pb.Mount], fallback: DataDirectory | None = None
) -> DataDirectory | None:
    """Returns the data directory if the settings place it in one of the mounts; else `fallback`."""
    if command := server_command([*container.command, *container.args]):
        layouts = [layout for layout in _LAYOUTS if re.fullmatch(layout.programs, command[0])]
        args = command[1:]
    else:
        layouts = list(_KNOWN_BY_PATH)
        args = list(container.args) if runs_image_default(container) else []
    defaults = [(layout, _default_path(layout, container)) for layout in layouts]
    defaults += ((layout, path) for layout in layouts for path in layout.other_defaults if command)
    for layout, default in defaults:
        path = PurePosixPath(_configured_path(layout, default, container, args))
        covering = (mount for mount in container.mounts if path.is_relative_to(mount.target))
        mount = max(covering, key=lambda mount: len(mount.target), default=None)
        if mount is not None and mount in candidates:
            instance = _redis_instance(args) if layout is _REDIS else ""
            if layout is _RABBITMQ and not (instance := _rabbitmq_node(container)):
                return None
            return DataDirectory(mount, posixpath.relpath(path, mount.target), instance)
    return fallback


def database_mounts(task: pb.TaskSpec, *, is_database: bool = False) -> list[pb.Mount]:
    """Returns the volumes and paths that may have a database's files.

    These are the mounts at an official image's data directory or at PGDATA. If a database server has no such
    mount, all its `data_mounts` count, and a project's folder with its data directory.
    """
    container = task.container_spec
    written = [mount for mount in container.mounts if mount.source and not mount.read_only]
    if not written:
        return []
    database_paths = (*POSTGRES_PATHS, *MYSQL_PATHS, *MONGODB_PATHS)
    chosen = [entry.removeprefix("PGDATA=") for entry in container.env if entry.startswith("PGDATA=")]

    def has_files(target: PurePosixPath) -> bool:
        has_chosen = any(PurePosixPath(path).is_relative_to(target) for path in chosen)
        return has_chosen or any(map(target.is_relative_to, database_paths))

    if database_files := [mount for mount in written if has_files(PurePosixPath(mount.target))]:
        return database_files
    is_server = is_database or starts_server([*container.command, *container.args])
    if not is_server:
        return []
    in_folder = _directory_in(container, list(filter(is_folder, written)))
    return [in_folder.mount, *data_mounts(task)] if in_folder else data_mounts(task)


def _default_path(layout: _Layout, container: pb.ContainerSpec) -> str:
    """Returns the data directory of the official image, or PostgreSQL's mount for one major version."""
    if layout is not _POSTGRES:
        return layout.default
    targets = [mount.target for mount in container.mounts]
    return next(filter(_POSTGRES_VERSION_PATH.fullmatch, targets), layout.default)


def _configured_path(layout: _Layout, default: str, container: pb.ContainerSpec, args: Sequence[str]) -> str:
    """Returns the server's data directory in its container; empty if it has none, or a shell computes it."""
    variables = _variables(container)
    default = variables.setdefault(layout.variable, default)
    path = Template(_option(args, *layout.options) or default).safe_substitute(variables)
    if not path or "$" in path or "`" in path or "--sentinel" in args:
        return ""
    has_parent = any(mount.target == POSTGRES_PATHS[0] for mount in container.mounts)
    if (
        has_parent
        and (tag := _POSTGRES_IMAGE.match(container.image))
        and path == f"{POSTGRES_PATHS[0]}/{tag[1]}/docker"
    ):
        # It spells out the image's default. All defaults count as one, since few tags tell their version.
        return POSTGRES_PATHS[1]
    return posixpath.join(container.dir or (layout.default if layout is _REDIS else ""), path)


def _rabbitmq_node(container: pb.ContainerSpec) -> str:
    """Returns the node name, after which the server names its files; empty if each task has another."""
    name, _, host = _variables(container).get("RABBITMQ_NODENAME", "rabbit").partition("@")
    host = host or container.hostname
    return f"{name}@{host}" if host and "{{" not in name + host else ""


def _variables(container: pb.ContainerSpec) -> dict[str, str]:
    return dict(entry.partition("=")[::2] for entry in container.env)


def _redis_instance(args: Sequence[str]) -> str:
    """Returns the name of the server's dump file, or else the configuration file that may move its data."""
    has_config = bool(args) and not args[0].startswith("-") and not _option(args, "--dir")
    return _option(args, "--dbfilename") or (args[0] if has_config else "dump.rdb")


def _option(args: Sequence[str], *names: str) -> str:
    """Returns the value of the first of these options that is given, as "NAME VALUE" or "NAME=VALUE"."""
    values = dict(pairwise(word for arg in args for word in arg.split("=", 1)))
    return next((values[name] for name in names if name in values), "")
