"""The disks of the torture do lose what was not synced, and keep what was."""

import errno
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.torture.disks import Disk, DiskMissing, place

pytestmark = pytest.mark.root


@pytest.fixture
def disk() -> Iterator[Disk]:
    with tempfile.TemporaryDirectory(prefix="swtort-", dir=place()) as directory:
        made = Disk(Path(directory) / "image", Path(directory) / "mount")
        try:
            made.make()
        except DiskMissing as reason:
            made.remove()
            pytest.skip(str(reason))
        try:
            yield made
        finally:
            made.remove()


def _append(path: Path, data: bytes, *, sync: bool) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    try:
        os.write(descriptor, data)
        if sync:
            os.fdatasync(descriptor)
    finally:
        os.close(descriptor)


def test_a_power_cut_loses_unsynced_writes(disk: Disk) -> None:
    log = disk.mount / "log"
    _append(log, b"kept", sync=True)
    _append(log, b" and lost", sync=False)
    (disk.mount / "new").write_bytes(b"lost too")

    disk.replace(disk.snapshot())

    assert log.read_bytes() == b"kept"
    assert not (disk.mount / "new").exists()


def test_a_rename_is_lost_until_its_directory_is_synced(disk: Disk) -> None:
    _append(disk.mount / "name", b"old", sync=True)
    _append(disk.mount / "aside", b"new", sync=True)
    (disk.mount / "aside").replace(disk.mount / "name")

    disk.replace(disk.snapshot())

    assert (disk.mount / "name").read_bytes() == b"old"


def test_a_second_cut_loses_only_what_came_after_the_first(disk: Disk) -> None:
    log = disk.mount / "log"
    _append(log, b"one", sync=True)
    disk.replace(disk.snapshot())
    _append(log, b" two", sync=True)
    _append(log, b" three", sync=False)

    disk.replace(disk.snapshot())

    assert log.read_bytes() == b"one two"


def test_a_full_disk_rejects_writes_until_space_is_freed(disk: Disk) -> None:
    disk.fill()

    with pytest.raises(OSError) as refused:
        _append(disk.mount / "log", b"x" * 8192, sync=True)
    disk.free()
    _append(disk.mount / "log", b"x" * 8192, sync=True)

    assert refused.value.errno == errno.ENOSPC
