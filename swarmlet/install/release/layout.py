"""Writes the files of a release's parts into a directory, as a server will have them. Blocking."""

import fnmatch
import json
import re
import tarfile
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path, PurePosixPath
from typing import Final

BASE: Final = PurePosixPath("/opt/swarmlet")
REVISION: Final = 2
"""Increase it when the same downloads give other files, so that servers get them again."""

_NEEDED: Final = ("bin/python3.??", "lib/python3.??/*", "lib/lib*.so.*")
_UNUSED: Final = (
    *(f"lib/python3.??/{name}/*" for name in ("test", "idlelib", "tkinter", "turtledemo", "ensurepip")),
    *(f"*/lib-dynload/{name}*" for name in ("_test", "xx", "_tkinter", "_curses", "readline")),
    *(
        f"lib/lib{name}.so.*"
        for name in ("atomic", "itm", "quadmath", "icuio", "icutest", "icutu", "python*")
    ),
    *("lib/python3.??/config-*", "*/__pycache__/*", "*-gdb.py"),
)


def write_interpreter(packages: Iterable[Path], directory: Path, location: PurePosixPath) -> None:
    """Unpacks what the daemon needs of the conda packages. `location` is the directory's path on a server."""
    for package in packages:
        with _conda_member(package, "pkg-") as contents:
            contents.extractall(directory, (entry for entry in contents if _is_needed(entry.name)))
        with _conda_member(package, "info-") as metadata:
            listing = metadata.extractfile(
                next(entry for entry in metadata if entry.name == "info/paths.json")
            )
            assert listing is not None
            entries = json.load(listing)["paths"]
        for entry in entries:
            if "prefix_placeholder" in entry and _is_needed(entry["_path"]):
                _relocate(directory / entry["_path"], entry, location)


def write_libraries(packages: Iterable[Path], directory: Path) -> None:
    """Unpacks wheels, and the Python package of each source archive, which must be plain Python."""
    for package in packages:
        if package.suffix == ".whl":
            with zipfile.ZipFile(package) as wheel:
                wheel.extractall(directory)
            continue
        stem = package.name.removesuffix(".tar.gz")
        with tarfile.open(package) as sources:
            for entry in sources:
                if entry.name.startswith(f"{stem}/{stem.partition('-')[0]}/"):
                    sources.extract(
                        entry.replace(name=entry.name.removeprefix(f"{stem}/"), deep=False), directory
                    )


def write_environment(
    sources: Mapping[str, bytes],
    directory: Path,
    location: PurePosixPath,
    *,
    interpreter: PurePosixPath,
    libraries: PurePosixPath,
) -> None:
    """Writes a virtual environment that has `sources`, and uses the interpreter and libraries beside it.

    `location`, the program `interpreter` and the directory `libraries` are paths on a server.
    """
    site = PurePosixPath("lib", interpreter.name, "site-packages")
    texts = {
        "pyvenv.cfg": f"home = {interpreter.parent}\ninclude-system-site-packages = false\n",
        # By its real path: a daemon must not load another release's modules after `current` has changed.
        "bin/swarmlet": f"#!{location}/bin/python\nfrom swarmlet.__main__ import main\n\nmain()\n",
        f"{site}/libraries.pth": f"{libraries}\n",
        "layers": f"{interpreter.parents[1].name}\n{libraries.name}\n",
    }
    files = {f"{site}/{name}": content for name, content in sources.items()}
    for name, content in (files | {name: text.encode() for name, text in texts.items()}).items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
    (directory / "bin/swarmlet").chmod(0o755)
    (directory / "bin/python").symlink_to(interpreter.relative_to(location / "bin", walk_up=True))


@contextmanager
def _conda_member(package: Path, prefix: str) -> Iterator[tarfile.TarFile]:
    """Opens one of the two archives in a conda package, as a stream."""
    with zipfile.ZipFile(package) as outer:
        name = next(name for name in outer.namelist() if name.startswith(prefix))
        with outer.open(name) as stream, tarfile.open(fileobj=stream, mode="r|zst") as archive:
            yield archive


def _is_needed(path: str) -> bool:
    def matches(patterns: Iterable[str]) -> bool:
        return any(fnmatch.fnmatchcase(path, pattern) for pattern in patterns)

    return matches(_NEEDED) and not matches(_UNUSED)


def _relocate(file: Path, entry: Mapping[str, str], location: PurePosixPath) -> None:
    """Replaces the path that a file was built in, as conda does.

    That path is below /home, and OpenSSL would read its settings from whoever creates it on a server.
    """
    placeholder, prefix = entry["prefix_placeholder"].encode(), bytes(location)

    def relocated(string: re.Match[bytes]) -> bytes:
        return string[0].replace(placeholder, prefix).ljust(len(string[0]), b"\0")

    if entry["file_mode"] == "binary":
        file.write_bytes(re.sub(re.escape(placeholder) + rb"[^\0]*", relocated, file.read_bytes()))
    else:
        # Schedules may name time zones that only the host has, such as "localtime".
        text = file.read_bytes().replace(placeholder + b"/share/zoneinfo", b"/usr/share/zoneinfo")
        file.write_bytes(text.replace(placeholder, prefix))
