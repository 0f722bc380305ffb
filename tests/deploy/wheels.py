"""The files that installations need, so that test machines and their users ask no index."""

import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path

from packaging.requirements import Requirement

from swarmlet.install.release import downloads
from swarmlet.install.release.lock import pip_target

_CHECKOUT = Path(__file__).parents[2]


def copy_downloads(folder: Path) -> None:
    """Fills a folder for SWARMLET_DOWNLOADS with the release's files for this processor."""
    machine = platform.machine()
    (folder / machine).mkdir(parents=True)
    for file in (*downloads.interpreter_files(machine), *downloads.library_files(machine)):
        shutil.copy(file, folder / machine)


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


def pack_requirements(directory: Path, checkout: Path, python_version: str = "3.11.2") -> None:
    """Writes a wheel of every package that a checkout of 0.12 or earlier pins, for a host's own Python."""
    host = {"python_full_version": python_version, "python_version": python_version.rpartition(".")[0]}
    lines = (checkout / "swarmlet/install/files/requirements.txt").read_text().splitlines()
    pins = [Requirement(line) for line in lines if not line.startswith("#")]
    needed = {
        pin.name: f"{pin.name}{pin.specifier}" for pin in pins if not pin.marker or pin.marker.evaluate(host)
    }
    pip = [sys.executable, "-m", "pip", "-q"]
    # It has no wheel, but is plain Python.
    subprocess.run(
        [*pip, "wheel", "--no-deps", f"--wheel-dir={directory}", needed.pop("pysyncobj")], check=True
    )
    target = pip_target(python_version, platform.machine())
    subprocess.run(
        [*pip, "download", "--no-deps", *target, f"--dest={directory}", *needed.values()], check=True
    )
