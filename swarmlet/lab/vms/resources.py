"""Checks that this host has the programs, memory, disk space and ports for virtual machines."""

import shutil
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil

from swarmlet.api.errors import FailedPrecondition
from swarmlet.util.plurals import counted

LOOPBACK = "127.0.0.1"
"""The only address that the lab listens on. A Mac has no other, and WSL 2 passes no other on to Windows."""

_GIB = 1 << 30
_CACHE_BYTES = 3 * _GIB
"""The image, and the disk with Swarmlet installed."""
_MACHINE_BYTES = _GIB
_MAC_OWN_BYTES = 3 * _GIB
"""What is left to macOS and the user's programs."""
_PORT_MAX = 65535


def require_ssh() -> str:
    """Returns the path of ssh. Raises FailedPrecondition."""
    path = shutil.which("ssh")
    if path is None:
        raise FailedPrecondition(
            "virtual machines need ssh: on Debian or Ubuntu, run `sudo apt install openssh-client`"
        )
    return path


def require_memory(machines: int, each_mib: int) -> None:
    """Raises FailedPrecondition unless that many machines fit into the memory."""
    needed, memory = machines * (each_mib << 20), psutil.virtual_memory()
    # macOS keeps little memory free, and compresses what is in use when more is needed.
    is_mac = sys.platform == "darwin"
    available = memory.total - _MAC_OWN_BYTES if is_mac else memory.available
    if available < needed:
        raise FailedPrecondition(
            f"not enough memory for {counted(machines, 'virtual machine')}: {_format_gib(needed)} needed, "
            f"{_format_gib(available)} available; {'' if is_mac else 'close other programs, or '}"
            "make a lab with fewer nodes or less --memory"
        )


def require_disk(machines: int, directory: Path, cache: Path) -> None:
    """Raises FailedPrecondition unless the machines' disks and the cache have room."""
    cached = sum(file.stat().st_size for file in cache.glob("*.qcow2"))
    for_cache, for_lab = max(0, _CACHE_BYTES - cached), machines * _MACHINE_BYTES
    lab_disk, cache_disk = _nearest_existing(directory), _nearest_existing(cache)
    is_one_disk = lab_disk.stat().st_dev == cache_disk.stat().st_dev
    # On a disk of its own, the lab needs a copy of what is cached.
    needs = [(lab_disk, for_lab + (for_cache if is_one_disk else _CACHE_BYTES), "--dir")]
    needs.append((cache_disk, for_cache, "XDG_CACHE_HOME"))
    for disk, needed, setting in needs:
        free = shutil.disk_usage(disk).free
        if free < needed:
            raise FailedPrecondition(
                f"not enough disk space in {disk}: {_format_gib(needed)} needed, {_format_gib(free)} free; "
                f"delete files there, or choose another place with {setting}"
            )


def require_port(port: int, purpose: str) -> None:
    """Raises FailedPrecondition if another program listens on the port."""
    if not is_free(port):
        raise FailedPrecondition(
            f"port {port} of {LOOPBACK}, which {purpose} needs, is taken; "
            f"end the program that has it (`lsof -i :{port}` names it)"
        )


def free_ports(first: int) -> Iterator[int]:
    """The free ports from `first` upwards."""
    return filter(is_free, range(first, _PORT_MAX + 1))


def is_free(port: int) -> bool:
    try:
        socket.create_server((LOOPBACK, port)).close()
    except OSError:
        return False
    return True


def _nearest_existing(path: Path) -> Path:
    return next(ancestor for ancestor in (path, *path.parents) if ancestor.exists())


def _format_gib(size_bytes: int) -> str:
    return f"{size_bytes / _GIB:.1f} GiB"
