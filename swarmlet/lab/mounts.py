"""Mounts file systems by system calls. Standard library alone: the first process of a host uses it."""

import ctypes
import errno
import os
from pathlib import Path

# linux/mount.h, sys/mount.h
_MS_BIND, _MS_REC = 0x1000, 0x4000
_MNT_DETACH = 2
_MOUNT_SETATTR, _MOUNT_ATTR_RDONLY = 442, 1
_AT_FDCWD, _AT_RECURSIVE = -100, 0x8000

_libc = ctypes.CDLL(None, use_errno=True)


def require_first_process() -> None:
    """Exits unless this is PID 1 of new namespaces: elsewhere its mounts would change the machine's."""
    if os.getpid() != 1:
        raise SystemExit("only the lab starts this program, as the first process of a host")


def mount(kind: str, target: str | Path, options: str = "") -> None:
    """Mounts a new file system of this type. Raises OSError, like all functions here."""
    _call_libc(
        "mount", kind.encode(), os.fsencode(target), kind.encode(), ctypes.c_ulong(0), options.encode()
    )


def bind(source: str | Path, target: str | Path, *, below: bool = True) -> None:
    """Mounts a directory at another place too; with `below`, including the mounts below it."""
    flags = ctypes.c_ulong(_MS_BIND | _MS_REC if below else _MS_BIND)
    _call_libc("mount", os.fsencode(source), os.fsencode(target), b"", flags, b"")


def set_read_only(directory: str | Path, is_read_only: bool) -> None:
    """Mounts a directory on itself, read-only or writable, including the mounts below it."""
    bind(directory, directory)
    set_and_clear = (_MOUNT_ATTR_RDONLY, 0) if is_read_only else (0, _MOUNT_ATTR_RDONLY)
    attributes = (ctypes.c_uint64 * 4)(*set_and_clear)
    size = ctypes.c_size_t(ctypes.sizeof(attributes))
    _call_libc("syscall", _MOUNT_SETATTR, _AT_FDCWD, os.fsencode(directory), _AT_RECURSIVE, attributes, size)


def unmount(path: str) -> None:
    """Removes a mount, if it still exists: what the machine unmounts is unmounted here too."""
    try:
        _call_libc("umount2", path.encode(), _MNT_DETACH)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOENT):
            raise


def change_root(directory: str | Path) -> None:
    """Makes a mounted directory the root of this mount namespace; the old root is no longer visible."""
    os.chdir(directory)
    # The old root is put on top of the new one, from where it is taken away: see pivot_root(2).
    _call_libc("pivot_root", b".", b".")
    _call_libc("umount2", b".", _MNT_DETACH)
    os.chdir("/")


def _call_libc(name: str, *arguments: object) -> None:
    if getattr(_libc, name)(*arguments) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}", str(arguments))
