"""The three parts of a release, and their archives: the interpreter, the libraries and Swarmlet itself.

A part's name has a digest of what it is made from, so a server is sent only the parts that it lacks.
The first two are layers, which its releases share. Blocking.
"""

import functools
import hashlib
import io
import json
import os
import subprocess
import sys
import sysconfig
import tarfile
import tempfile
from collections.abc import Callable, Sequence
from importlib import resources
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from swarmlet import version
from swarmlet.api.errors import FailedPrecondition
from swarmlet.install.release import downloads, layout
from swarmlet.install.release.layout import BASE
from swarmlet.install.release.lock import lock_for
from swarmlet.util.directory_lock import locked
from swarmlet.util.files import replace_file, user_cache

_PACKAGE: Final = Path(__file__).parents[2]
_MTIME_SECONDS: Final = 946_684_800
"""Of all files. Bytecode is valid only while its source has the time that it was compiled with."""
_GZIP_LEVEL: Final = 4
_EARLIER_ARCHIVES_MAX: Final = 3
"""Of each part, in the cache. A user may have swarms of several versions."""


class Part(NamedTuple):
    name: str
    machine: str
    location: PurePosixPath
    """Its directory on a server."""
    inputs: Callable[[], Sequence[Path]]
    """Fetches and verifies the files that it is made from."""
    write: Callable[[Sequence[Path], Path], None]
    """Writes its files, made from those, into a directory."""

    @property
    def file_name(self) -> str:
        return f"{self.name}.tar.gz"

    def archive(self, say: Callable[[str], None] = lambda _: None) -> bytes:
        """Returns the gzipped tar of the part's directory, which is built once and kept in the user's cache.

        `say` gets the progress. Raises SwarmletError or OSError.
        """
        cache = user_cache() / "releases" / self.machine
        cache.mkdir(parents=True, exist_ok=True)
        # On a server, the layers that this program runs on need no download.
        installed = Path(sys.base_prefix).parent / self.name
        with locked(cache):
            if not (is_cached := (cache / self.file_name).exists()):
                say(f"preparing {self.name} on this computer")
            inputs = () if installed.is_dir() else self.inputs()
            if not is_cached:
                content = _pack(installed) if installed.is_dir() else self._build(inputs)
                earlier_archives = cache.glob(f"{self.name.partition('-')[0]}-*")
                for path in sorted(earlier_archives, key=os.path.getmtime)[:-_EARLIER_ARCHIVES_MAX]:
                    path.unlink()
                replace_file(cache / self.file_name, [content])
            return (cache / self.file_name).read_bytes()

    def _build(self, inputs: Sequence[Path]) -> bytes:
        with tempfile.TemporaryDirectory(prefix="swarmlet-release.") as directory:
            self.write(inputs, Path(directory))
            # Another Python's bytecode would be ignored. The daemon then compiles what it imports.
            if lock_for(self.machine).python == f"python{sysconfig.get_python_version()}":
                _compile(Path(directory))
            return _pack(Path(directory))


@functools.cache
def release_name() -> str:
    """Returns this version with a digest of its code and lock, as a checkout may differ from it."""
    digests = {name: hashlib.sha256(content).hexdigest() for name, content in _sources().items()}
    return f"{version.current()}-{_short_digest(digests)}"


@functools.cache
def parts_for(machine: str) -> tuple[Part, Part, Part]:
    """Returns the interpreter, the libraries and Swarmlet for one of `lock.MACHINES`. Builds nothing."""
    lock = lock_for(machine)
    python = BASE / "layers" / f"python-{lock.python_version}-{machine}-{_short_digest(lock.interpreter)}"
    libraries = BASE / "layers" / f"libraries-{machine}-{_short_digest(lock.libraries)}"
    release = BASE / "releases" / release_name()

    def write_python(packages: Sequence[Path], directory: Path) -> None:
        layout.write_interpreter(packages, directory, python)

    def write_release(_: Sequence[Path], directory: Path) -> None:
        program = python / "bin" / lock.python
        layout.write_environment(_sources(), directory, release, interpreter=program, libraries=libraries)

    conda_packages = functools.partial(downloads.interpreter_files, machine)
    wheels = functools.partial(downloads.library_files, machine)
    return (
        Part(python.name, machine, python, conda_packages, write_python),
        Part(libraries.name, machine, libraries, wheels, layout.write_libraries),
        Part(f"swarmlet-{release.name}", machine, release, tuple, write_release),
    )


def bootstrap_script() -> bytes:
    """Returns the script that installs the archives on a server."""
    # As text, which undoes the line ends of a copy that was made on Windows.
    return (resources.files("swarmlet.install") / "files/bootstrap.sh").read_text().encode()


@functools.cache
def _sources() -> dict[str, bytes]:
    """Returns the files of the running Swarmlet and its metadata, by their paths in site-packages."""
    sources = {
        path.relative_to(_PACKAGE.parent).as_posix(): path.read_bytes()
        for path in sorted(_PACKAGE.rglob("*"))
        if path.is_file() and "__pycache__" not in path.parts
    }
    metadata = f"Metadata-Version: 2.1\nName: swarmlet\nVersion: {version.current()}\n"
    return sources | {f"swarmlet-{version.current()}.dist-info/METADATA": metadata.encode()}


def _short_digest(digests: object) -> str:
    return hashlib.sha256(json.dumps([layout.REVISION, digests]).encode()).hexdigest()[:8]


def _compile(directory: Path) -> None:
    """Caches the bytecode, which fits every processor. Users of a server may not write it themselves."""
    for source in directory.rglob("*.py"):
        os.utime(source, (_MTIME_SECONDS, _MTIME_SECONDS))
    options = ["-q", "-j0", "--invalidation-mode=timestamp", "-s", str(directory)]
    command = [sys.executable, "-I", "-m", "compileall", *options, str(directory)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise FailedPrecondition(
            f"cannot compile the release's modules: {result.stdout or result.stderr}".strip()
        )


def _pack(directory: Path) -> bytes:
    def for_root(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        mode = 0o755 if entry.isdir() or entry.mode & 0o100 else 0o644
        return entry.replace(uid=0, gid=0, uname="", gname="", mode=mode, mtime=_MTIME_SECONDS, deep=False)

    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w:gz", compresslevel=_GZIP_LEVEL) as archive:
        archive.add(directory, ".", filter=for_root)
    return content.getvalue()
