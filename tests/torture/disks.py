"""A small disk for each node: an ext4 image on a loop device, which can fill up and lose power.

What the file system has not been told to keep exists in the kernel's memory only and
is not in the image. So a copy of the image, taken when the node's processes are dead and
before anything unmounts it, is what a disk would hold after the power failed: mounting
the copy recovers the file system's own journal, as at boot. The file system is mounted
so that the kernel does not write back by itself for minutes.

What this does not do: tear a single write, or reorder writes between two flushes; the
simulation's disks do that. Needs root and loop devices. Blocking.
"""

import contextlib
import os
import shutil
import subprocess
from pathlib import Path

from swarmlet.util.files import sync_directory

SIZE_BYTES = 48 << 20
_BALLAST = "ballast"
_OPTIONS = "commit=300,noauto_da_alloc,nosuid,nodev"
_MAKE = ("mkfs.ext4", "-q", "-F", "-b", "4096", "-m", "0", "-N", "4096", "-J", "size=4")
_EAGER = ("-E", "lazy_itable_init=0,lazy_journal_init=0,nodiscard")


class DiskMissing(Exception):
    """This user or machine cannot have such disks."""


class Disk:
    """Mounted on `mount` from `make` on, until `remove`."""

    def __init__(self, image: Path, mount: Path, *, size_bytes: int = SIZE_BYTES) -> None:
        self.image = image
        self.mount = mount
        self._size_bytes = size_bytes

    def make(self) -> None:
        """Raises DiskMissing."""
        if os.geteuid() != 0:
            raise DiskMissing("mounting a disk for each node needs root")
        with self.image.open("wb") as file:
            file.truncate(self._size_bytes)
        self.mount.mkdir(mode=0o700, parents=True)
        try:
            _run(*_MAKE, *_EAGER, str(self.image))
            self._mount()
        except (OSError, subprocess.CalledProcessError) as error:
            output = error.stderr if isinstance(error, subprocess.CalledProcessError) else error
            raise DiskMissing(f"cannot mount an image on a loop device: {output}") from error
        (self.mount / "lost+found").rmdir()
        self.mount.chmod(0o700)
        sync_directory(self.mount)

    def snapshot(self) -> Path:
        """A copy of what the disk holds at this moment; nobody may be writing to it."""
        copy = self.image.with_name(f"{self.image.name}.copy")
        _run("cp", "--sparse=always", "--reflink=never", str(self.image), str(copy))
        return copy

    def replace(self, copy: Path) -> None:
        """Goes on from a copy, and forgets everything that came to the disk since it was taken."""
        self._unmount()
        copy.replace(self.image)
        self._mount()

    def fill(self) -> None:
        """Takes all the space that is left."""
        descriptor = os.open(self.mount / _BALLAST, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            block, position = 8 << 20, 0
            while block >= 4096:
                try:
                    os.posix_fallocate(descriptor, position, block)
                    position += block
                except OSError:
                    block //= 2
        finally:
            os.close(descriptor)

    def free(self) -> None:
        (self.mount / _BALLAST).unlink(missing_ok=True)

    def remove(self) -> None:
        """Leaves neither mount nor image; nothing to do when there is none."""
        if self.mount.is_mount():
            self._unmount()
        for path in (self.image, self.image.with_name(f"{self.image.name}.copy")):
            path.unlink(missing_ok=True)

    def _mount(self) -> None:
        _run("mount", "-t", "ext4", "-o", f"loop,{_OPTIONS}", str(self.image), str(self.mount))

    def _unmount(self) -> None:
        try:
            _run("umount", str(self.mount))
        except subprocess.CalledProcessError:
            # Somebody looks at it: it goes when he is done.
            _run("umount", "--lazy", str(self.mount))


def place() -> Path:
    """Where images lie: in memory where there is room, so that the machine's disk is not what is measured."""
    memory = Path("/dev/shm")
    with contextlib.suppress(OSError):
        if shutil.disk_usage(memory).free > 20 * SIZE_BYTES and os.access(memory, os.W_OK):
            return memory
    return Path("/tmp")


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True, text=True, stdin=subprocess.DEVNULL)
