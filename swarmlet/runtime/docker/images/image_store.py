"""Finds the directory in which an engine keeps images. Blocking.

With containerd's image store, the default of new installations since Engine 29, that is containerd's root,
whatever the engine's `data-root` says. The engine's API does not report it, so it is read from containerd's
command line and configuration.
"""

import os
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

from swarmlet.util.kernel_files import read_kernel_file

PROCESSES: Final = Path("/proc")
_DEFAULT_CONFIG: Final = "/etc/containerd/config.toml"
_DEFAULT_ADDRESS: Final = "/run/containerd/containerd.sock"
_DEFAULT_ROOT: Final = "/var/lib/containerd"
_SNAPSHOTTER: Final = ["driver-type", "io.containerd.snapshotter.v1"]


class _Containerd(NamedTuple):
    address: str
    root: str


def uses_containerd(info: Mapping[str, Any]) -> bool:
    """Whether the engine with this description has containerd's image store."""
    return _SNAPSHOTTER in (info.get("DriverStatus") or ())


def image_directory(info: Mapping[str, Any]) -> str:
    """Returns where images are: the engine's data directory, unless containerd's is known to have them."""
    data_root = str(info.get("DockerRootDir", ""))
    if not uses_containerd(info):
        return data_root
    # A host may run several, such as that of Kubernetes. Before API 1.46, engines do not name theirs.
    named = (info.get("Containerd") or {}).get("Address")
    roots = {os.path.realpath(containerd.address): containerd.root for containerd in _running()}
    if named:
        root = roots.get(os.path.realpath(named), _DEFAULT_ROOT)
    else:
        root = roots.get(os.path.realpath(_DEFAULT_ADDRESS)) or next(iter(roots.values()), _DEFAULT_ROOT)
    # Layers take most of the room, and may be on a disk of their own.
    layers = Path(root, f"{_SNAPSHOTTER[1]}.{info.get('Driver')}")
    return next((str(path) for path in (layers, root) if os.path.isdir(path)), data_root)  # noqa: PTH112


def _running() -> Iterator[_Containerd]:
    """Yields the socket address and root directory of each running containerd."""
    for pid in filter(str.isdecimal, os.listdir(PROCESSES)):  # noqa: PTH208
        try:
            argv = os.fsdecode(read_kernel_file(f"{PROCESSES}/{pid}/cmdline")).split("\0")
        except OSError:
            continue
        if argv[0].rpartition("/")[2] != "containerd":
            continue
        config: dict[str, Any] = {}
        with suppress(OSError, ValueError):
            config = tomllib.loads(Path(_option(argv, "--config", "-c") or _DEFAULT_CONFIG).read_text())
        yield _Containerd(
            _option(argv, "--address", "-a") or config.get("grpc", {}).get("address") or _DEFAULT_ADDRESS,
            _option(argv, "--root") or config.get("root") or _DEFAULT_ROOT,
        )


def _option(argv: Sequence[str], *names: str) -> str:
    """Returns the value of the command line option with one of these names; empty if it is absent."""
    for word, following in pairwise([*argv, ""]):
        name, equals, value = word.partition("=")
        if name in names:
            return value if equals else following
    return ""
