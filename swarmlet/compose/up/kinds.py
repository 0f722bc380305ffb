"""What a mounted path of a project becomes in the swarm."""

from collections.abc import Mapping
from enum import Enum
from typing import Any

LOCAL = "x-local"
"""Marks a bind mount whose source is on this computer, wherever that is."""

type Mount = Mapping[str, Any]


class Kind(Enum):
    FILES = "files"
    """Each task gets a copy."""
    DATA = "data"
    """A pinned volume, to which nothing is sent."""
    FOLDER = "folder"
    """A volume over which the project's files are laid. For a file, the volume has only that."""
