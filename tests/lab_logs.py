"""Adds the logs of running labs to the report of a failed test, before the labs delete them."""

from pathlib import Path

LINES = 40

running: set[Path] = set()
"""The labs' directories."""


def sections() -> list[tuple[str, str]]:
    """Returns a title and the last lines of each daemon's log."""
    logs = sorted(path for lab in running for path in lab.glob("*/daemon.log"))
    return [(str(path), "\n".join(path.read_text(errors="replace").splitlines()[-LINES:])) for path in logs]
