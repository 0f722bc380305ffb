"""Makes wheels of this very installation and of the packages that it needs, for other hosts.

Swarmlet's own wheel is pure Python and fits every host. It is made from the running code, so neither a
checkout nor a package index is needed. This runs on the user's computer, which need not be Linux.
"""

import base64
import hashlib
import io
import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from importlib import metadata
from pathlib import Path
from typing import Final, NamedTuple
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

from swarmlet import version
from swarmlet.api.errors import FailedPrecondition

FASTER_IF_COMPILED: Final = ("aiohttp", "frozenlist", "multidict", "propcache", "protobuf", "yarl")
"""Packages that may be pure Python here, while an index has compiled wheels for the host."""

_PACKAGE = Path(__file__).parents[1]
_INSTALLER_METADATA = ("INSTALLER", "REQUESTED", "direct_url.json")
_PURE: Final = "py3-none-any"


class Wheel(NamedTuple):
    name: str
    content: bytes


def dependencies() -> list[str]:
    """Returns Swarmlet's requirements.

    A checkout's own list comes first: its installed metadata does not follow the code.
    """
    try:
        project = tomllib.loads((_PACKAGE.parent / "pyproject.toml").read_text())["project"]
    except OSError, KeyError:
        project = {}
    if project.get("name") == "swarmlet":
        return list(project["dependencies"])
    return [need for need in metadata.requires("swarmlet") or () if "extra ==" not in need]


def own_wheel() -> Wheel:
    """Builds a wheel of this Swarmlet, reproducibly: the same code gives the same bytes."""
    described = [
        *("Metadata-Version: 2.1", "Name: swarmlet", f"Version: {version.current()}"),
        *(f"Requires-Dist: {need}" for need in dependencies()),
    ]
    info = {
        "METADATA": "".join(f"{line}\n" for line in described),
        "entry_points.txt": "[console_scripts]\nswarmlet = swarmlet.__main__:main\n",
    }
    return _pure_wheel(f"swarmlet-{version.current()}", _files_of(_PACKAGE), info)


def required() -> list[metadata.Distribution]:
    """The installed packages that Swarmlet needs, and those that they need."""
    return list(_required(dependencies(), set()))


def tested_versions(python_version: str, machine: str) -> dict[str, str]:
    """The packages that a Linux host needs, by name, in the versions that the tests ran with."""
    # Not at the top: Ansible loads this module with the packages of an earlier release.
    from packaging.requirements import Requirement

    host = {
        "os_name": "posix",
        "sys_platform": "linux",
        "platform_system": "Linux",
        "platform_machine": machine,
        "python_full_version": python_version,
        "python_version": python_version.rpartition(".")[0],
    }
    lines = (_PACKAGE / "install/files/requirements.txt").read_text().splitlines()
    pins = [Requirement(line) for line in lines if not line.startswith("#")]
    needed = [pin for pin in pins if pin.marker is None or pin.marker.evaluate(host)]
    return {pin.name: str(pin.specifier).removeprefix("==") for pin in needed}


def installed_versions() -> dict[str, str]:
    """Returns the installed version of each package that Swarmlet needs, by name."""
    return {_name_of(package.name): package.version for package in required()}


def copyable(versions: Mapping[str, str], host_tags: Collection[str]) -> dict[str, metadata.Distribution]:
    """Returns the packages of `versions` that are installed here in that version, and fit the host."""
    installed = {_name_of(package.name): package for package in required()}
    return {
        name: package
        for name, package in installed.items()
        if versions.get(name) == package.version and fitting_tag(package, host_tags)
    }


def collect(versions: Mapping[str, str], host_tags: Sequence[str]) -> list[Wheel]:
    """Wheels of all of the packages: copied if possible, else from this user's index.

    `host_tags` are in pip's order, the most specific first. Raises FailedPrecondition or OSError.
    """
    copied = copyable(versions, host_tags)
    others = [f"{name}=={number}" for name, number in versions.items() if name not in copied]
    downloaded = _download(others, host_tags) if others else []
    return [*downloaded, *(repack(package, fitting_tag(package, host_tags)) for package in copied.values())]


def tags_of(installed: metadata.Distribution) -> list[str]:
    """Returns the package's wheel tags; none if they are not known."""
    if _setup_py_sources(installed):
        return [_PURE]
    is_whole = any(file.name == "RECORD" for file in installed.files or ())
    return re.findall(r"(?m)^Tag: (\S+)", installed.read_text("WHEEL") or "") if is_whole else []


def fitting_tag(installed: metadata.Distribution, host_tags: Collection[str]) -> str:
    """Returns the package's tag that fits the host; empty if it cannot be copied there.

    What was compiled here needs this machine's libraries.
    """
    is_pips = (installed.read_text("INSTALLER") or "").strip() != "conda"
    fitting = (tag for tag in tags_of(installed) if tag in host_tags and "-linux_" not in tag)
    return next(fitting, "") if is_pips else ""


def repack(installed: metadata.Distribution, tag: str) -> Wheel:
    """Builds a wheel from an installed package. Raises OSError."""
    if sources := _setup_py_sources(installed):
        stem = f"{installed.name.replace('-', '_')}-{installed.version}"
        return _pure_wheel(stem, sources, {"METADATA": installed.read_text("PKG-INFO") or ""})
    files = [file for file in installed.files or () if ".." not in file.parts and file.suffix != ".pyc"]
    stem = next(file.parent.name for file in files if file.name == "WHEEL").removesuffix(".dist-info")
    contents = (
        (file.as_posix(), file.read_binary()) for file in files if file.name not in _INSTALLER_METADATA
    )
    return Wheel(f"{stem}-{tag}.whl", _zipped(contents))


def _download(pins: Sequence[str], host_tags: Sequence[str]) -> list[Wheel]:
    """Downloads wheels of the pinned packages for the host, with pip. Raises FailedPrecondition."""
    python, abi, _ = host_tags[0].split("-")
    platforms = dict.fromkeys(tag.split("-")[2] for tag in host_tags)
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--no-deps"]
    command += ["--only-binary=:all:", f"--python-version={python[2:]}", f"--abi={abi}"]
    command += [f"--platform={platform}" for platform in platforms]
    with tempfile.TemporaryDirectory() as directory:
        command += [f"--dest={directory}", *pins]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise FailedPrecondition((done.stderr.strip() or "pip has failed").splitlines()[-1])
        return [Wheel(path.name, path.read_bytes()) for path in Path(directory).glob("*.whl")]


def _required(requirements: Iterable[str], seen_names: set[str]) -> Iterator[metadata.Distribution]:
    """Yields the installed packages of the requirements and, recursively, their dependencies, each once."""
    for requirement in requirements:
        name = _name_of(requirement)
        if name in seen_names or "extra ==" in requirement:
            continue
        seen_names.add(name)
        try:
            installed = metadata.distribution(name)
        except metadata.PackageNotFoundError:
            # For another system, or another Python.
            continue
        yield installed
        yield from _required(installed.requires or (), seen_names)


def _name_of(requirement: str) -> str:
    """Returns the normalized package name in a requirement."""
    return re.sub(r"[_.]", "-", re.split(r"[^\w.-]", requirement, maxsplit=1)[0].lower())


def _setup_py_sources(installed: metadata.Distribution) -> dict[str, bytes]:
    """The files of plain Python that `setup.py` has installed, as Debian 12's pip does for PySyncObj."""
    if installed.read_text("WHEEL") or installed.requires:
        return {}
    packages = (
        Path(str(installed.locate_file(n))) for n in (installed.read_text("top_level.txt") or "").split()
    )
    files = {name: content for package in packages for name, content in _files_of(package).items()}
    return files if all(name.endswith(".py") for name in files) else {}


def _files_of(package: Path) -> dict[str, bytes]:
    """Returns the content of the package's files, by path from its parent, without bytecode caches."""
    return {
        path.relative_to(package.parent).as_posix(): path.read_bytes()
        for path in sorted(package.rglob("*"))
        if path.is_file() and "__pycache__" not in path.parts
    }


def _pure_wheel(stem: str, sources: dict[str, bytes], info: dict[str, str]) -> Wheel:
    """Builds a pure-Python wheel; `info` has the files of its dist-info directory."""
    info = {
        **info,
        "WHEEL": f"Wheel-Version: 1.0\nGenerator: swarmlet\nRoot-Is-Purelib: true\nTag: {_PURE}\n",
    }
    files = sources | {f"{stem}.dist-info/{name}": text.encode() for name, text in info.items()}
    record = [f"{name},sha256={_digest(content)},{len(content)}\n" for name, content in files.items()]
    files[f"{stem}.dist-info/RECORD"] = "".join([*record, f"{stem}.dist-info/RECORD,,\n"]).encode()
    return Wheel(f"{stem}-{_PURE}.whl", _zipped(files.items()))


def _zipped(files: Iterable[tuple[str, bytes]]) -> bytes:
    archive = io.BytesIO()
    with ZipFile(archive, "w") as wheel:
        for name, content in files:
            wheel.writestr(ZipInfo(name), content, ZIP_DEFLATED, compresslevel=1)
    return archive.getvalue()


def _digest(content: bytes) -> str:
    """Returns the SHA-256 digest as a wheel's RECORD encodes it."""
    return base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
