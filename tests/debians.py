"""Chooses the Debian, and so the Docker Engine, on which the hosts of labs run in tests and benchmarks.

`tools/debian_root.sh RELEASE` makes a release's root file system. Such a host has only that Debian's
programs, and of this machine's files only /tmp and the lab's directory.
"""

import contextlib
import fcntl
import functools
import os
import sys
from pathlib import Path

from swarmlet.api.errors import FailedPrecondition
from swarmlet.lab import hostroot, hosts, rootfs

ROOTS = Path("/var/cache/swarmlet/debian")
CURRENT = "sid"
"""Has the newest engine, with containerd's image store and the lowest API version of Engine 29."""
MACHINE = "machine"
"""Stands for this machine's own disk and engine. In CI that is Debian 12, with Engine 20.10."""
VARIABLE = "SWARMLET_LAB_ROOT"
"""Names another root as the default. If it is set and empty, the default is `MACHINE`."""


def root(release: str = "") -> Path | None:
    """Returns the root file system of a release or of the default, ready for hosts; None for `MACHINE`.

    Raises SwarmletError with advice if this user cannot make such hosts here.
    """
    directory = _directory(release)
    hosts.require(engine=directory is None)
    if directory is None:
        return None
    # Whoever is making the root holds this lock.
    with contextlib.suppress(FileNotFoundError), directory.with_suffix(".lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
    if not directory.exists():
        raise FailedPrecondition(f"there is no {directory}; `tools/debian_root.sh {directory.name}` makes it")
    _prepare()
    return directory


def lab_options(release: str = "") -> list[str]:
    """Returns the options of `lab up --hosts` for that root. Raises like `root`."""
    directory = root(release)
    return [] if directory is None else [f"--root={directory}"]


def is_machine(release: str = "") -> bool:
    """Whether hosts of that release, or of the default, share this machine's disk."""
    return _directory(release) is None


def python() -> str:
    """Returns the Python that has Swarmlet and its dependencies on hosts of the default root."""
    return sys.executable if is_machine() else f"{hostroot.INSTALLATION}/bin/python"


@functools.cache
def _prepare() -> None:
    """The first time, this builds the release, which takes longer than a test gives `lab up`."""
    rootfs.prepare()


def _directory(release: str) -> Path | None:
    if release:
        return None if release == MACHINE else ROOTS / release
    named = os.environ.get(VARIABLE, str(ROOTS / CURRENT))
    return Path(named) if named else None


if __name__ == "__main__":
    # So that no test spends its timeout on the first preparation of a root.
    for name in sys.argv[1:]:
        root(name)
