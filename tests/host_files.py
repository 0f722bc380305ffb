"""Gives the hosts of labs files and programs of this machine, and settings for their engines.

A host on another Debian (`tests.debians`) sees neither the checkout nor this machine's /usr. It does see
/tmp, so the copies are there until this process ends. All of this also works for hosts on the machine's disk.
"""

import atexit
import functools
import json
import re
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

from swarmlet.lab import hosts
from swarmlet.lab.cluster import Lab
from tests.engine.engine import EngineMissing

_C_LIBRARY = re.compile(r"lib(c|dl|m|pthread|resolv|rt|util)\.so\.")
"""Its parts must match the host's loader. A newer one runs older programs."""


@functools.cache
def visible(path: str | Path) -> str:
    """Returns the path of a copy of a file or directory, under the same name, that hosts see."""
    copy = _new_directory() / Path(path).name
    (shutil.copytree if Path(path).is_dir() else shutil.copy)(path, copy)
    return str(copy)


@functools.cache
def program(name: str) -> str:
    """Returns a path at which hosts can run a program of this machine. Raises EngineMissing."""
    found = shutil.which(name)
    if found is None:
        raise EngineMissing(f"not installed: {name}")
    linked = subprocess.run(["ldd", found], capture_output=True, text=True, check=False).stdout
    libraries = [
        path for soname, path in re.findall(r"(\S+) => (/\S+)", linked) if not _C_LIBRARY.match(soname)
    ]
    if not libraries:
        return visible(found)
    directory = _new_directory()
    for library in libraries:
        shutil.copy(library, directory)
    script = directory / Path(found).name
    script.write_text(f'#!/bin/sh\nLD_LIBRARY_PATH={directory} exec {visible(found)} "$@"\n')
    script.chmod(0o755)
    return str(script)


def configure_engine(lab: Lab, name: str, settings: Mapping[str, object]) -> None:
    """Adds settings to the `daemon.json` that the engine of a running host reads at its next start."""
    if lab.layout.root is None:
        file = lab.layout.node(name).directory / "daemon.json"
    else:
        (first,) = hosts.first_processes(lab.pids(name))
        file = Path(f"/proc/{first}/root/etc/docker/daemon.json")
    present = json.loads(file.read_text()) if file.exists() else {}
    file.parent.mkdir(exist_ok=True)
    file.write_text(json.dumps({**present, **settings}))


def _new_directory() -> Path:
    directory = tempfile.mkdtemp(prefix="swarmlet-files-", dir="/tmp")
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    return Path(directory)
