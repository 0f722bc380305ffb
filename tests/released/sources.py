"""The sources of released versions, from the history of this checkout."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def archive(commit: str, *paths: str) -> bytes:
    """A tar archive of these paths, or of everything. Skips the test if the checkout lacks the commit."""
    # Also where the checkout belongs to another user.
    git = ["git", "-c", f"safe.directory={ROOT}", "-C", str(ROOT)]
    made = subprocess.run([*git, "archive", commit, *paths], capture_output=True, check=False)
    if made.returncode != 0:
        pytest.skip(f"this checkout does not have commit {commit}: {made.stderr.decode().strip()}")
    return made.stdout


def extract(commit: str, directory: Path, *paths: str) -> None:
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", directory], input=archive(commit, *paths), check=True)
