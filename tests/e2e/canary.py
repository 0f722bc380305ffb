"""Searches this machine's files and processes for a marker text, to show that a secret does not leak."""

import os
import secrets
from pathlib import Path

MEMORY = Path("/dev/shm")


def fresh() -> str:
    """Returns a new random marker text."""
    return f"canary-{secrets.token_hex(12)}"


def files_with(text: str, *directories: Path) -> list[Path]:
    """Files below the directories that hold the text; those that vanish meanwhile do not count."""
    found = []
    # Unlike `Path.rglob`, `os.walk` bears directories that vanish.
    for parent, _, names in (entry for directory in directories for entry in os.walk(directory)):
        for path in (Path(parent, name) for name in names):
            try:
                if path.is_file() and not path.is_symlink() and text.encode() in path.read_bytes():
                    found.append(path)
            except OSError:
                continue
    return found


def processes_with(text: str) -> list[str]:
    """Returns the command line and environment of each process that has the text in either."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            shown = (entry / "cmdline").read_bytes() + b"\0" + (entry / "environ").read_bytes()
        except OSError:
            continue
        if text.encode() in shown:
            found.append(shown.replace(b"\0", b" ").decode(errors="replace"))
    return found
