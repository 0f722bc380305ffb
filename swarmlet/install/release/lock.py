"""The files that a release is made of, each with its SHA-256 digest. `tools/lock_release.py` renews them."""

import functools
import tomllib
from collections.abc import Mapping
from importlib import resources
from typing import Final, NamedTuple

MACHINES: Final = ("x86_64", "aarch64")
"""The processors that there are releases for, as `uname -m` names them."""
GLIBC_MINOR: Final = 28
"""The oldest glibc 2 that the files run on. bootstrap.sh refuses older ones."""


class Lock(NamedTuple):
    python_version: str
    channel: str
    interpreter: Mapping[str, str]
    """The digests of conda packages, by their paths in the channel."""
    libraries: Mapping[str, str]
    """The digests of wheels and source archives, by their file names."""

    @property
    def python(self) -> str:
        """The name of the interpreter's program and of its directory of modules, such as python3.15."""
        return f"python{self.python_version.rpartition('.')[0]}"


@functools.cache
def lock_for(machine: str) -> Lock:
    """Returns the lock for one of `MACHINES`."""
    lock = tomllib.loads((resources.files("swarmlet.install") / "files/release.lock").read_text())
    interpreter, libraries = lock["interpreter"], lock["libraries"]
    return Lock(lock["python"], lock["channel"], interpreter[machine], libraries["any"] | libraries[machine])


def pip_target(python_version: str, machine: str) -> list[str]:
    """Returns the options with which `pip download` chooses wheels for a server."""
    platforms = [*(f"manylinux_2_{minor}" for minor in range(GLIBC_MINOR, 16, -1)), "manylinux2014"]
    return [f"--python-version={python_version}", *(f"--platform={name}_{machine}" for name in platforms)]
