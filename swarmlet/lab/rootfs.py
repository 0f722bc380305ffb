"""Root file systems of other Debians for hosts: checks them, and installs Swarmlet for their Python.

A root is never written to. The environment that Swarmlet needs there, with all packages for that
Debian's Python, is in `CACHE`: made once, and used by every lab and every root with the same
Python. It does not contain the package `swarmlet` itself: hosts use the one that made them.

Needs root, and for a new environment what `pip install` needs. Blocking.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import swarmlet
from swarmlet.api.errors import FailedPrecondition
from swarmlet.install.wheels import dependencies
from swarmlet.lab import hostroot

CACHE = Path("/var/cache/swarmlet/lab")
PYTHON_MIN = (3, 11)
ENGINE_PROGRAMS = {"dockerd": "docker.io", "containerd": "containerd", "iptables": "iptables"}
"""Programs that an engine needs, each with its Debian package."""
_PROGRAM_DIRECTORIES = ("usr/local/sbin", "usr/local/bin", "usr/sbin", "usr/bin")
_DEBOOTSTRAP_ADVICE = "`debootstrap --include=docker.io,iptables,python3-venv trixie {directory}` makes one"
_PYTHON_PROBE = "import sys; print(*sys.version_info[:2]); import ensurepip, venv"
_COMPLETE = "complete"


@dataclass(frozen=True)
class Root:
    directory: Path
    environment: Path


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


def prepare(directory: Path) -> Root:
    """The root with an environment for its Python; a missing one is made in under a minute.

    Raises FailedPrecondition with what the root lacks, or with the error of `pip`.
    """
    python = _python_of(directory)
    requirements = sorted(dependencies())
    name = hashlib.sha256("\n".join(requirements).encode()).hexdigest()[:12]
    environment = CACHE / f"python{python}-{name}"
    try:
        CACHE.mkdir(parents=True, exist_ok=True)
        with (CACHE / "lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not (environment / _COMPLETE).exists():
                _make_environment(directory, environment, requirements)
    except OSError as error:
        raise FailedPrecondition(f"cannot make a Python environment for hosts: {error}") from error
    return Root(directory, environment)


def compile_package(directory: Path) -> None:
    """Caches the bytecode of this package for the root's Python, if the package is writable.

    A host keeps its changes to itself, so otherwise each would compile the package again.
    """
    _run(directory, ["/usr/bin/python3", "-m", "compileall", "-q", str(Path(swarmlet.__file__).parent)])


def _has_program(directory: Path, program: str) -> bool:
    # Not `exists`: seen from here, a symlink to an absolute path leads out of the root.
    return any(os.path.lexists(directory / subdirectory / program) for subdirectory in _PROGRAM_DIRECTORIES)


def _python_of(directory: Path) -> str:
    """Returns the version of the root's Python, such as 3.13. Raises FailedPrecondition if it is unusable."""
    desired = ".".join(map(str, PYTHON_MIN))
    if not _has_program(directory, "python3"):
        raise FailedPrecondition(
            f"{directory} has no Python, and Swarmlet needs {desired} or newer; "
            f"`chroot {directory} apt-get install python3-venv` adds it"
        )
    result = _run(directory, ["/usr/bin/python3", "-c", _PYTHON_PROBE])
    output = tuple(map(int, result.stdout.split()))
    if output and output < PYTHON_MIN:
        version = ".".join(map(str, output))
        raise FailedPrecondition(f"{directory} has Python {version}, and Swarmlet needs {desired} or newer")
    if result.returncode != 0:
        lacks = "ModuleNotFoundError" in result.stderr
        hint = f"; `chroot {directory} apt-get install python3-venv` adds what it lacks" if lacks else ""
        raise FailedPrecondition(f"the Python of {directory} does not work: {_last_error_line(result)}{hint}")
    return ".".join(map(str, output))


def _make_environment(directory: Path, environment: Path, requirements: Sequence[str]) -> None:
    """Creates a virtual environment for the root's Python, with the requirements and a `swarmlet` script."""
    print(f"installing what Swarmlet needs on {directory}, once", file=sys.stderr)
    shutil.rmtree(environment, ignore_errors=True)
    python = str(environment / "bin/python")
    for command in (
        ["/usr/bin/python3", "-m", "venv", str(environment)],
        [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", *requirements],
    ):
        result = _run(directory, command)
        if result.returncode != 0:
            raise FailedPrecondition(
                f"cannot install Swarmlet for the Python of {directory}: {_last_error_line(result)}"
            )
    (environment / hostroot.PACKAGE).mkdir(parents=True)
    (packages,) = environment.glob("lib/python3*/site-packages")
    (packages / "swarmlet.pth").write_text(f"{hostroot.INSTALLATION}/{Path(hostroot.PACKAGE).parent}\n")
    program = environment / "bin/swarmlet"
    program.write_text(
        f"#!{hostroot.INSTALLATION}/bin/python\nfrom swarmlet.__main__ import main\n\nmain()\n"
    )
    program.chmod(0o755)
    (environment / _COMPLETE).touch()


def _run(directory: Path, command: Sequence[str]) -> subprocess.CompletedProcess[str]:
    """Runs a program of the root on this machine, with its network and settings: only /usr is the root's."""
    inside = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /usr && exec "$@"', str(directory / "usr")]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    return subprocess.run(
        [*inside, *command],
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )


def _last_error_line(result: subprocess.CompletedProcess[str]) -> str:
    return (result.stderr.strip() or f"status {result.returncode}").splitlines()[-1]
