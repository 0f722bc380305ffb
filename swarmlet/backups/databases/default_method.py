"""How the official images of PostgreSQL, MySQL and MariaDB are backed up if the user chose no method. Pure.

A copy of a running server's files may be unusable, so the server is dumped. The service's project folders
and read-only volumes are still saved as files, and so is the database while its service is stopped,
or if its dump fails.
"""

import re
from copy import deepcopy

from swarmlet.api import pb
from swarmlet.api.modes import is_job
from swarmlet.backups.databases.databases import DATABASES
from swarmlet.registry.reference import ImageReference, is_image_reference
from swarmlet.rules.data.data_directories import data_directory
from swarmlet.rules.data.database_programs import runs_server
from swarmlet.rules.data.project_files import is_folder
from swarmlet.rules.data.volumes import local_mounts

STOP_ADVICE = 'set "stop: true" in its backup, or use --backup-stop'
_RANDOM_ROOT_PASSWORD = re.compile(r"(MYSQL|MARIADB)_RANDOM_ROOT_PASSWORD=.")


def backup_policy(spec: pb.ServiceSpec) -> pb.BackupPolicy:
    """Returns the service's backup policy, with `database` filled in if it is dumped by default."""
    if not is_dumped_by_default(spec):
        return spec.backup
    policy = deepcopy(spec.backup)
    policy.database = _official_database(spec)
    return policy


def is_dumped_by_default(spec: pb.ServiceSpec) -> bool:
    """Whether the service is an official database without a method, and one dump restores all its data."""
    return bool(_official_database(spec)) and not why_no_default_dump(spec)


def dump_replaces_files(spec: pb.ServiceSpec) -> bool:
    """Whether the default dump has all databases. With a random root password, it has only the user's."""
    variables = spec.task_template.container_spec.env
    return is_dumped_by_default(spec) and not any(map(_RANDOM_ROOT_PASSWORD.match, variables))


def why_no_default_dump(spec: pb.ServiceSpec) -> str:
    """Returns why no dump can stand for the files of an official database without a method; else empty."""
    if not _official_database(spec):
        return ""
    if not spec.mode.HasField("replicated") or spec.mode.replicated.replicas > 1:
        return "a dump would read only one of its replicas"
    written = [
        mount for mount in local_mounts(spec.task_template) if not (mount.read_only or is_folder(mount))
    ]
    directory = data_directory(spec.task_template)
    if directory is None or directory.mount not in written or directory.mount.volume_options.subpath:
        return "a dump can only be restored into a whole named volume"
    # The server may keep its log or a tablespace in another volume, or that may have unrelated files.
    return "it is not known which of its volumes a dump stands for" if len(written) > 1 else ""


def _official_database(spec: pb.ServiceSpec) -> str:
    """Returns the key in DATABASES of an official server whose backup has no method; else empty.

    A database in a bind mount does not count, since no backup reads those files.
    """
    policy, container = spec.backup, spec.task_template.container_spec
    if not spec.HasField("backup") or policy.database or policy.command or policy.stop or is_job(spec.mode):
        return ""
    if not is_image_reference(container.image) or not runs_server(container):
        return ""
    # Mirrors have the official images at their top, or in a folder "library" as Docker Hub has.
    *folders, name = ImageReference.parse(container.image).path.split("/")
    if name not in DATABASES or folders[-1:] not in ([], ["library"]):
        return ""
    directory = data_directory(spec.task_template)
    return "" if directory is not None and directory.mount.type == pb.MOUNT_TYPE_BIND else name
