"""Files of a Compose project that tasks mount: the form and the limits of the configs that hold them.

A small file is a plain config. Anything else is a compressed tar archive, split into several configs. A
writable folder also has a volume, into which the node unpacks the archive with the same target. A writable
file likewise has a volume, which holds only that file.
"""

import hashlib
import os
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Final

from swarmlet.api import pb

ARCHIVE_ROOT: Final = PurePosixPath("mount")
"""The archive's first entry: the file or folder that is mounted."""
GIT_HEADER: Final = "SWARMLET.git"
"""The tar header that marks a file as TRACKED or UNTRACKED by git. If it is absent, that is unknown."""
TRACKED: Final = "tracked"
UNTRACKED: Final = "untracked"
MODIFIED_HEADER: Final = "SWARMLET.modified"
"""The tar header with an untracked file's modification time, in nanoseconds, as of its first upload."""
GENERATION_HEADER: Final = "SWARMLET.generation"
"""The tar header, on the first entry, that names the archive's generation.

The generation changes when `up` cannot see the previous archive, as after `down`. Within a generation, `up`
has decided which files are removed. Across generations, a node removes only files that git tracked.
"""
PART_BYTES: Final = 1_000_000
PACKED_BYTES_MAX: Final = 16 << 20
UNPACKED_BYTES_MAX: Final = 100 << 20
ENTRIES_MAX: Final = 10_000
PROJECT_BYTES_MAX: Final = 32 << 20
"""The total size of a project's configs for mounts. Managers keep them in memory, for each revision."""
REMOTE_VOLUMES_MAX: Final = 200
"""How many remote volumes a node reports. `up` uses them to check whether an external volume exists."""
PLACEHOLDERS: Final = frozenset({".gitkeep", ".keep", ".gitignore", ".DS_Store"})
"""Files that a folder may have and still count as empty."""
BYTECODE: Final = "__pycache__"
"""Python regenerates this folder from the source files, so it never counts as data."""
RECORD: Final = ".swarmlet-files"
"""The file in a folder's volume with the FolderRecord, which lists the entries that are the project's."""
FINGERPRINT_LENGTH: Final = 48
"""In the record, an entry's version is its fingerprint, followed by its octal mode."""
FOLDER_LABEL: Final = "io.swarmlet.folder"
"""Marks the volume of a folder that gets the project's files."""
FILE_LABEL: Final = "io.swarmlet.folder.file"
"""Marks a mount whose target gets only one file of a folder's volume. The value is the file's name."""
DATA_LABEL: Final = "io.swarmlet.folder.data"
"""Marks the volume of a data folder, which gets no project files.

It is set only if the folder lies inside a project folder, or is for a user other than root. The value is that
user, or empty.
"""
DATA_VOLUMES_LABEL: Final = "io.swarmlet.folder.data-volumes"
"""A service label that lists the volumes of its data folders, separated by commas.

Adding a label to the mounts instead would replace the tasks.
"""
INNER_LABEL: Final = "io.swarmlet.folder.inner"
"""Marks the mount of a subfolder's volume, which takes over the enclosing volume's files at that path."""
COPIES_LABEL: Final = "io.swarmlet.folder.copies"
"""Marks a container whose writable folders are meant to be copies: what it writes there is not kept."""


def path_key(path: str) -> str:
    """Returns 16 hex digits of the path's SHA-256, which identify it in a project folder's list of files.

    The path begins with a slash.
    """
    return hashlib.sha256(os.fsencode(path)).hexdigest()[:16]


def fingerprint(path: str, digest: str = "") -> str:
    """Returns the path's hash followed by `digest`, its content's hash, cut or padded to a fixed length.

    The result identifies an entry in a project folder's list of files. Directories have no digest.
    """
    return (path_key(path) + digest)[:FINGERPRINT_LENGTH].ljust(FINGERPRINT_LENGTH, "/")


def link_digest(target: bytes) -> str:
    """Hashes a symbolic link's target. Files use another hash function, so a link never equals a file."""
    return hashlib.sha512(target).hexdigest()


def is_project_file(file: pb.FileTarget) -> bool:
    """Whether the target is writable or part of an archive, unlike a plain config."""
    return file.writable or file.archive_part > 0


def is_folder(mount: pb.Mount) -> bool:
    """Whether the mount is a volume with a project's files, which holds data only once a task has written."""
    return mount.type == pb.MOUNT_TYPE_VOLUME and FOLDER_LABEL in mount.volume_options.labels


def data_volumes(service_labels: Mapping[str, str]) -> set[str]:
    """Returns the names of the volumes that a service's labels list as project folders with data.

    Releases up to 0.5 did not set that label.
    """
    return set(service_labels.get(DATA_VOLUMES_LABEL, "").split(",")) - {""}


def is_known_as_empty(node: pb.Node, volume: str) -> bool:
    """Whether the node has nothing in the volume, and would have reported a write at once."""
    return node.status.state == pb.NODE_STATE_READY and volume in node.description.volumes.empty


def saved_files(container: pb.ContainerSpec) -> dict[str, str]:
    """Maps each mount target that gets a single file of a project volume to that file's name."""
    labels_by_target = {
        mount.target: mount.volume_options.labels for mount in container.mounts if is_folder(mount)
    }
    return {target: labels[FILE_LABEL] for target, labels in labels_by_target.items() if FILE_LABEL in labels}


def folder_names(container: pb.ContainerSpec) -> list[str]:
    """Returns the volume names of the container's project folders."""
    return sorted({mount.source for mount in container.mounts if is_folder(mount)})


def archive_targets(container: pb.ContainerSpec) -> set[str]:
    """Returns the container paths whose content comes from a project archive."""
    return {config.file.name for config in container.configs if config.file.archive_part}


def writable_copies(container: pb.ContainerSpec) -> set[str]:
    """The targets where each task writes to a copy of its own, as all folders were up to release 0.3."""
    if COPIES_LABEL in container.labels:
        return set()
    return writable_configs(container) & archive_targets(container)


def writable_configs(container: pb.ContainerSpec) -> set[str]:
    """The targets of all files and folders that a task may change, and that no volume keeps."""
    writable = {config.file.name for config in container.configs if config.file.writable}
    return writable - saved_files(container).keys()


def has_project_files(container: pb.ContainerSpec) -> bool:
    """Whether any of the container's configs is a writable project file or part of a project archive."""
    return any(is_project_file(config.file) for config in container.configs)
