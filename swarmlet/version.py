"""The version of this build: the release, and for a build from git also its commit.

`0.2.0+1358.g927326a` is commit 927326a, the 1,358th. pip orders such versions by that number.
"""

import contextlib
import functools
import subprocess
from pathlib import Path

RELEASE = "0.13.0"
_GIT_TIMEOUT_SECONDS = 30


@functools.cache
def current() -> str:
    return find(Path(__file__).parents[1])


def find(root: Path) -> str:
    """The version of the package in `root`: an installation, a source distribution or a checkout."""
    # Not importlib.metadata: it is slow to import, and would find another installation of a checkout's.
    for metadata in (*root.glob("swarmlet-*.dist-info/METADATA"), *root.glob("PKG-INFO")):
        for line in metadata.read_text(encoding="utf-8").splitlines():
            if line.startswith("Version: "):
                return line.removeprefix("Version: ")
    if (root / ".git").exists():
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            is_shallow, commit = _git(root, "rev-parse", "--is-shallow-repository", "HEAD")
            # A shallow clone does not know how many commits came before.
            count = [] if is_shallow == "true" else _git(root, "rev-list", "--count", "HEAD")
            return f"{RELEASE}+{'.'.join([*count, f'g{commit[:7]}'])}"
    return RELEASE


def _git(root: Path, *arguments: str) -> list[str]:
    command = ["git", f"--git-dir={root / '.git'}", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=_GIT_TIMEOUT_SECONDS)
    return done.stdout.split()
