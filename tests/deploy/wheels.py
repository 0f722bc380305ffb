"""Swarmlet and what it needs, as wheels: from what is installed here, so that no package index is asked."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterable, Iterator
from importlib.metadata import Distribution, PackageNotFoundError, distribution
from pathlib import Path
from zipfile import ZipFile

_CHECKOUT = Path(__file__).parents[2]
_OF_THIS_INSTALLATION = ("INSTALLER", "REQUESTED", "direct_url.json")


def build_wheel(directory: Path) -> Path:
    """Builds the checkout's wheel into `wheels` of this directory."""
    settings = directory / "build.cfg"
    settings.write_text(f"[build]\nbuild_base = {directory / 'build'}\n[egg_info]\negg_base = {directory}\n")
    pip = [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "--no-index", "--no-build-isolation"]
    subprocess.run(
        [*pip, "--wheel-dir", directory / "wheels", _CHECKOUT],
        env={**os.environ, "DIST_EXTRA_CONFIG": str(settings)},
        check=True,
    )
    return next((directory / "wheels").glob("swarmlet-*.whl"))


def pack_requirements(directory: Path) -> None:
    """Writes a wheel of every package that the checkout needs, and of those that they need."""
    # Not from the installed metadata, which is as old as the environment.
    project = tomllib.loads((_CHECKOUT / "pyproject.toml").read_text())["project"]
    for found in _required(project["dependencies"], set()):
        _pack(found, directory)


def _required(requirements: Iterable[str], seen: set[str]) -> Iterator[Distribution]:
    for requirement in requirements:
        name = re.split(r"[^\w.-]", requirement, maxsplit=1)[0].lower()
        if name in seen or "extra ==" in requirement:
            continue
        seen.add(name)
        try:
            yield distribution(name)
        except PackageNotFoundError:
            # For another system, or another Python.
            continue
        yield from _required(distribution(name).requires or (), seen)


def _pack(installed: Distribution, directory: Path) -> None:
    files = [file for file in installed.files or () if ".." not in file.parts and file.suffix != ".pyc"]
    described = next(file.parent.name for file in files if file.name == "WHEEL")
    # Any of them will do, but the first may be that of Python 2.
    tag = re.findall(r"(?m)^Tag: (.+)$", installed.read_text("WHEEL") or "")[-1]
    with ZipFile(directory / f"{described.removesuffix('.dist-info')}-{tag}.whl", "w") as wheel:
        for file in files:
            if file.name not in _OF_THIS_INSTALLATION:
                wheel.write(file.locate(), file.as_posix())
