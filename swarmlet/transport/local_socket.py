"""Creates a Unix socket that only its owner may open, without a moment of wider permissions."""

import os
import socket
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

TASK_SOCKET_NAME = "tasks"
"""The name of the socket that tasks get in place of the engine's."""
FAILURE_SUFFIX = ".failure"
RESTARTING_SUFFIX = ".restarting"
"""The suffix of a file beside the socket, whose time says since when a daemon is expected there."""
RESTARTING_TIMEOUT_SECONDS = 30.0
"""How long clients wait for a daemon that has ended."""


def failure_beside(path: Path) -> Path:
    """Returns the path of the file that says why the socket's daemon failed, until another one starts."""
    return path.with_name(path.name + FAILURE_SUFFIX)


def bind_private(path: Path) -> socket.socket:
    """Binds a Unix socket that only its owner may use.

    Does not listen yet. Raises OSError, also where there is a file at `path`.
    """
    listener = socket.socket(socket.AF_UNIX)
    # Nobody else may have the file, not even for a moment.
    before = os.umask(0o177)
    try:
        listener.bind(str(path))
    except OSError:
        listener.close()
        raise
    finally:
        os.umask(before)
    return listener
