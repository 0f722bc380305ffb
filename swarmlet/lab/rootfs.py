"""Root file systems of other Debians for hosts: checks them, and gives hosts the release that servers get.

A root is never written to. The release's interpreter and libraries are unpacked once, in `CACHE`, for all
labs. Each host has its own copy of Swarmlet. Needs root. Blocking.
"""

import os
import subprocess
import sys
from pathlib import Path

from swarmlet.api.errors import FailedPrecondition
from swarmlet.install.release.layout import BASE
from swarmlet.install.release.parts import Part, parts_for
from swarmlet.util.directory_lock import locked

CACHE = Path("/var/cache/swarmlet/lab/installation")
ENGINE_PROGRAMS = {"dockerd": "docker.io", "containerd": "containerd", "iptables": "iptables"}
"""Programs that an engine needs, each with its Debian package."""
_PROGRAM_DIRECTORIES = ("usr/local/sbin", "usr/local/bin", "usr/sbin", "usr/bin")
_DEBOOTSTRAP_ADVICE = "`debootstrap --include=docker.io,iptables trixie {directory}` makes one"


def has_engine(directory: Path) -> bool:
    """Whether hosts on this root can have a Docker Engine.

    Raises FailedPrecondition when `directory` is no root file system, or has half an engine.
    """
    if not (directory / "usr/bin").is_dir() or not (directory / "etc").is_dir():
        raise FailedPrecondition(
            f"{directory} is not a root file system: it has no /usr/bin or no /etc; "
            + _DEBOOTSTRAP_ADVICE.format(directory=directory)
        )
    missing = [program for program in ENGINE_PROGRAMS if not _has_program(directory, program)]
    if missing and "dockerd" not in missing:
        packages = " ".join(ENGINE_PROGRAMS[program] for program in missing)
        raise FailedPrecondition(
            f"{directory} has a Docker Engine, but not {' and '.join(missing)}, which it needs; "
            f"`chroot {directory} apt-get install {packages}` adds it"
        )
    return not missing


def prepare() -> None:
    """Builds the release, and unpacks its layers in `CACHE`. The first time, that takes about a minute.

    Raises SwarmletError.
    """
    *layers, release = parts_for(os.uname().machine)
    try:
        CACHE.mkdir(parents=True, exist_ok=True)
        with locked(CACHE):
            for layer in layers:
                _unpack(layer, CACHE)
        release.archive()
    except OSError as error:
        raise FailedPrecondition(f"cannot prepare Swarmlet for hosts: {error}") from error


def install(changes: Path) -> None:
    """Puts this release into the directory that holds a host's changes to `CACHE`, and selects it.

    Raises SwarmletError or OSError.
    """
    prepare()
    *_, release = parts_for(os.uname().machine)
    _unpack(release, changes)
    (changes / "current").unlink(missing_ok=True)
    (changes / "current").symlink_to(release.location.relative_to(BASE))


def _unpack(part: Part, base: Path) -> None:
    """Unpacks the part at its place below `base`, unless it is there."""
    target = base / part.location.relative_to(BASE)
    if target.exists():
        return
    staging = target.with_name(f"{target.name}.partial")
    staging.mkdir(parents=True, exist_ok=True)
    archive = part.archive(lambda text: print(text, file=sys.stderr))
    result = subprocess.run(["tar", "-xzC", staging], input=archive, capture_output=True, check=False)
    if result.returncode != 0:
        raise OSError(result.stderr.decode(errors="replace").strip())
    staging.rename(target)


def _has_program(directory: Path, program: str) -> bool:
    # Not `exists`: seen from here, a symlink to an absolute path leads out of the root.
    return any(os.path.lexists(directory / subdirectory / program) for subdirectory in _PROGRAM_DIRECTORIES)
