"""Saves the error that ended the daemon beside its socket, for commands that find no daemon."""

import contextlib
from pathlib import Path

from swarmlet.api.errors import SwarmletError
from swarmlet.node.config import DaemonConfig
from swarmlet.transport.local_socket import failure_beside
from swarmlet.util.files import replace_file


def reason_of(state_dir: Path, error: SwarmletError | OSError) -> str:
    """The error's text, with the path that it is about."""
    if isinstance(error, OSError):
        return f"{error.strerror or repr(error)}: {error.filename or state_dir}"
    where = f" ({state_dir})" if isinstance(error.__cause__, OSError) else ""
    return f"{error.message}{where}"


def note_failure(config: DaemonConfig, error: SwarmletError | OSError) -> None:
    """Writes the daemon's fatal error to a file beside its socket, replacing an earlier one atomically."""
    # A full disk is no reason to fail here.
    with contextlib.suppress(OSError):
        reason = reason_of(config.state_dir, error).encode(errors="replace")
        replace_file(failure_beside(config.socket), [reason], mode=0o644)


def forget_failure(config: DaemonConfig) -> None:
    """Removes the saved error, once a daemon runs again."""
    failure_beside(config.socket).unlink(missing_ok=True)
