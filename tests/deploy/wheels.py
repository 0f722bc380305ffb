"""Swarmlet and what it needs, as wheels: from what is installed here, so that no package index is asked."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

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


def pack_requirements(directory: Path) -> None:
    """Writes a wheel of every package that the checkout needs, and of those that they need."""
    for found in wheels.required():
        # Any of them will do, but the first may be that of Python 2.
        name, content = wheels.repack(found, wheels.tags_of(found)[-1])
        (directory / name).write_bytes(content)
