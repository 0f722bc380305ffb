"""Files of a Compose project that tasks mount: the form and the limits of the configs that hold them.

A small file is a plain config. Anything else is a compressed tar archive, cut into several configs.
"""

from __future__ import annotations

from pathlib import PurePosixPath
from typing import Final

from swarmlet.api import pb

ARCHIVE_ROOT: Final = PurePosixPath("mount")
"""The archive's first entry: the file or folder that is mounted."""
PART_BYTES: Final = 1_000_000
PACKED_BYTES_MAX: Final = 16 << 20
UNPACKED_BYTES_MAX: Final = 100 << 20
ENTRIES_MAX: Final = 10_000
PROJECT_BYTES_MAX: Final = 32 << 20
"""Of all configs for mounts. Managers keep them in memory, for each revision."""


def is_project_file(file: pb.FileTarget) -> bool:
    """Whether the target needs more of a node than a plain, read-only config does."""
    return file.writable or file.archive_part > 0


def has_project_files(container: pb.ContainerSpec) -> bool:
    return any(is_project_file(config.file) for config in container.configs)
