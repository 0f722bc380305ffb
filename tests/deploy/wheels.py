"""Swarmlet and what it needs, as wheels, so that the machines ask no package index."""

import os
import platform
import subprocess
import sys
from pathlib import Path
from unittest import mock

from packaging import tags
from swarmlet.install import wheels

_CHECKOUT = Path(__file__).parents[2]


def build_wheel(directory: Path, checkout: Path = _CHECKOUT) -> Path:
    """Builds the checkout's wheel into `wheels` of this directory."""
    settings = directory / "build.cfg"
    settings.write_text(f"[build]\nbuild_base = {directory / 'build'}\n[egg_info]\negg_base = {directory}\n")
    pip = [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "--no-index", "--no-build-isolation"]
    subprocess.run(
        [*pip, "--wheel-dir", directory / "wheels", checkout],
        env={**os.environ, "DIST_EXTRA_CONFIG": str(settings)},
        check=True,
    )
    return next((directory / "wheels").glob("swarmlet-*.whl"))


def pack_requirements(directory: Path, checkout: Path = _CHECKOUT) -> None:
    """Writes a wheel of every package that the checkout needs, for the Python of the machines."""
    probe = ["/usr/bin/python3", "-c", "import platform; print(platform.python_version())"]
    python = subprocess.check_output(probe, text=True).strip()
    release = tuple(map(int, python.split(".")[:2]))
    host_tags = [*tags.cpython_tags(release), *tags.compatible_tags(release)]
    with mock.patch.object(wheels, "_PACKAGE", checkout / "swarmlet"):
        versions = wheels.tested_versions(python, platform.machine())
    for name, content in wheels.collect(versions, [*map(str, host_tags)]):
        (directory / name).write_bytes(content)
