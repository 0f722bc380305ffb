"""The default paths of the daemon's socket and state, and of the user's settings. Imports nothing slow."""

from __future__ import annotations

import os

TYPE_CHECKING = False
if TYPE_CHECKING:
    from pathlib import Path


def default_host() -> str:
    """The default socket, in the form that `--host` takes."""
    if os.geteuid() == 0:
        return "unix:///run/swarmlet/swarmlet.sock"
    # Never below /tmp: another user could listen there first.
    return f"unix://{os.environ.get('XDG_RUNTIME_DIR') or default_state_dir()}/swarmlet.sock"


def config_dir() -> str:
    parent = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")  # noqa: PTH111
    return os.environ.get("SWARMLET_CONFIG") or f"{parent}/swarmlet"


def default_socket() -> Path:
    from pathlib import Path

    return Path(default_host().removeprefix("unix://"))


def default_state_dir() -> Path:
    from pathlib import Path

    if os.geteuid() != 0:
        return Path.home() / ".local" / "state" / "swarmlet"
    return Path("/var/lib/swarmlet")
