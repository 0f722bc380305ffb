"""Gives a host the root of another Debian: `python -m swarmlet.lab.hostroot HOST ROOT LAYERS`.

Started by `hosts` in the host's namespaces, instead of `hostinit`, which it then executes with the
host's own release. HOST is the host's directory, and LAYERS has that release's interpreter and libraries.
The host never writes to ROOT or LAYERS: its changes are kept in HOST.

Of the machine it sees the devices, /tmp and the lab's directory, each at its own path.
"""

import os
import sys
from pathlib import Path
from typing import NoReturn

from swarmlet.install.release.layout import BASE
from swarmlet.lab import mounts

INSTALLATION = f"{BASE}/current"
"""The host's release of Swarmlet, with its Python."""
INSTALLATION_CHANGES = Path("installation/changes")
"""In the host's directory: what it has below `BASE` besides the layers."""
PATH = f"{INSTALLATION}/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_TMP = Path("/tmp")


def enter(host: Path, root: Path, layers: Path) -> None:
    """Mounts the host's root file system, and changes into it. Raises OSError."""
    top = _overlay(root, host)
    mounts.mount("proc", top / "proc")
    mounts.bind("/dev", top / "dev")
    mounts.bind("/sys", top / "sys")
    lab = host.parent
    for directory in (_TMP,) if lab.is_relative_to(_TMP) else (_TMP, lab):
        _bind_into_root(directory, top, directory)
    _bind_into_root(_overlay(layers, host / INSTALLATION_CHANGES.parent), top, Path(BASE))
    mounts.change_root(top)


def _overlay(source: Path, directory: Path) -> Path:
    """Mounts an overlay of `source` that keeps its changes in `directory`, and returns the mount point."""
    for name in ("root", "changes", "work"):
        (directory / name).mkdir(parents=True, exist_ok=True)
    # Relative names need no quoting in the options of a mount, whatever the directories are called.
    os.chdir(directory)
    mounts.bind(source, "root", below=False)
    mounts.mount("overlay", "root", "lowerdir=root,upperdir=changes,workdir=work")
    return directory / "root"


def _bind_into_root(source: Path, top: Path, path: Path) -> None:
    """Bind-mounts `source` at `path` inside the new root `top`."""
    target = top / path.relative_to("/")
    target.mkdir(parents=True, exist_ok=True)
    # Without the mounts below it: the new root may be one of them.
    mounts.bind(source, target, below=False)


def main(host: str, root: str, layers: str) -> NoReturn:
    """Changes into the host's root file system, and executes `hostinit` there."""
    mounts.require_first_process()
    try:
        enter(Path(host), Path(root), Path(layers))
    except OSError as error:
        raise SystemExit(f"cannot make {root} the root of a host: {error}") from error
    # As after a boot: nothing from the environment in which the host was made, except for the lab's markers.
    marks = {name: value for name, value in os.environ.items() if name.startswith("SWARMLET_")}
    python = f"{INSTALLATION}/bin/python"
    settings = {"PATH": PATH, "HOME": "/root", "LANG": "C.UTF-8", **marks}
    os.execve(python, [python, "-m", "swarmlet.lab.hostinit", host], settings)


if __name__ == "__main__":
    main(*sys.argv[1:])
