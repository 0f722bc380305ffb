"""The disks of machines: overlays of one disk on which Swarmlet is installed, and its cache. Blocking.

A lab has its own link to that disk, so the cache can be replaced or deleted while the lab runs.
"""

import hashlib
import os
import shutil
import subprocess
from pathlib import Path

from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.install.release.parts import release_name
from swarmlet.lab.vms.qemu import IMAGE_TOOL
from swarmlet.util.directory_lock import locked

_SIZE_BYTES_MIN = 20 << 30
"""As a machine sees its disk. The file grows only with what is written."""
_MAGIC = b"QFI\xfb"
_SIZE_FIELD = slice(24, 32)


def virtual_size(image: Path) -> int:
    """The size of the disk in a qcow2 file. Raises InvalidArgument for any other file."""
    try:
        with image.open("rb") as file:
            header = file.read(_SIZE_FIELD.stop)
    except OSError as error:
        raise InvalidArgument(f"cannot read {image}: {error.strerror}") from error
    if not header.startswith(_MAGIC):
        raise InvalidArgument(f"{image} is not a qcow2 image; give --image a cloud image in that format")
    return int.from_bytes(header[_SIZE_FIELD])


def make_overlay(disk: Path, base: Path) -> None:
    """Makes a disk that begins as a copy of `base`, and never writes to it. Raises FailedPrecondition."""
    size = max(virtual_size(base), _SIZE_BYTES_MIN)
    _run_qemu_img("create", "-f", "qcow2", "-F", "qcow2", "-b", str(base), str(disk), str(size))


def flatten(disk: Path, copy: Path) -> None:
    """Copies an overlay and its base into one file. Raises FailedPrecondition."""
    _run_qemu_img("convert", "-t", "writeback", "-O", "qcow2", str(disk), str(copy))


def installed_path(image: Path, cache: Path) -> Path:
    """Returns the cache path for the disk that has this exact Swarmlet installed on `image`."""
    image_status = image.stat()
    key = hashlib.sha256(
        f"{image} {image_status.st_size} {image_status.st_mtime_ns} {release_name()}".encode()
    )
    return cache / f"installed-{key.hexdigest()[:16]}.qcow2"


def take(cached: Path, disk: Path) -> bool:
    """Gives a lab the cached disk. Returns False if there is none."""
    try:
        _link_or_copy(cached, disk)
    except FileNotFoundError:
        return False
    return True


def keep(disk: Path, cached: Path) -> None:
    """Puts a lab's installed disk into the cache, in place of all earlier ones."""
    cached.parent.mkdir(parents=True, exist_ok=True)
    with locked(cached.parent):
        for earlier in cached.parent.glob("installed-*"):
            earlier.unlink()
        partial = cached.with_suffix(".part")
        _link_or_copy(disk, partial)
        partial.replace(cached)


def _link_or_copy(source: Path, target: Path) -> None:
    try:
        os.link(source, target)
    except OSError:  # on another file system
        # An installed disk may hold a proxy's password.
        target.touch(mode=0o600)
        shutil.copyfile(source, target)


def _run_qemu_img(*arguments: str) -> None:
    done = subprocess.run([IMAGE_TOOL, *arguments], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise FailedPrecondition(f"cannot make a machine's disk: {done.stderr.strip()}")
