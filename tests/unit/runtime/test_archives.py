"""A directory survives the way through tar whole, and no archive reaches outside its directory."""

import io
import lzma
import os
import tarfile

import pytest

from swarmlet.api.errors import FailedPrecondition, InvalidArgument
from swarmlet.runtime import archives

GIB = 1 << 30


@pytest.fixture
def original(tmp_path):
    root = tmp_path / "original"
    (root / "shared").mkdir(parents=True)
    (root / "shared").chmod(0o2775)
    (root / "file").write_bytes(b"content")
    (root / "hard").hardlink_to(root / "file")
    (root / "soft").symlink_to("/in/the/container")
    (root / os.fsdecode(b"not \xff text\n")).touch()
    os.mkfifo(root / "pipe")
    with (root / "holes").open("wb") as file:
        file.seek(20 * GIB)
        file.write(b"far")
        file.truncate(40 * GIB)
    try:
        os.setxattr(root / "file", "user.note", b"\x00\xff")
    except OSError:
        pytest.skip("the temporary directory has no extended attributes")
    if os.geteuid() == 0:
        os.chown(root / "file", 70, 71)
    root.chmod(0o750)
    return root


@pytest.fixture
def copy(tmp_path):
    (tmp_path / "volume" / "copy").mkdir(parents=True)
    return tmp_path / "volume" / "copy"


async def test_a_copy_preserves_owners_modes_links_attributes_and_sparse_holes(original, copy):
    await archives.unpack(archives.pack(original), copy)

    for name in (".", "shared", "file", "pipe", "holes"):
        old, new = (original / name).lstat(), (copy / name).lstat()
        assert (new.st_mode, new.st_uid, new.st_gid) == (old.st_mode, old.st_uid, old.st_gid)
    assert (copy / "hard").samefile(copy / "file")
    assert str((copy / "soft").readlink()) == "/in/the/container"
    assert os.getxattr(copy / "file", "user.note") == b"\x00\xff"
    assert (copy / "holes").stat().st_size == 40 * GIB
    assert await archives.used_bytes(copy) < 1 << 20
    assert await archives.checksum(copy) == await archives.checksum(original)


def overwrite(path, offset):
    before = path.stat()
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(b"!")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize(
    "damage",
    [
        lambda root: overwrite(root / "file", 0),
        lambda root: overwrite(root / "holes", 30 * GIB),
        lambda root: (root / "pipe").unlink(),
        lambda root: (root / "shared").chmod(0o775),
        lambda root: os.removexattr(root / "file", "user.note"),
    ],
)
async def test_checksum_notices_a_difference(original, damage):
    before = await archives.checksum(original)

    damage(original)

    assert await archives.checksum(original) != before


def archive_of(*entries):
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, kind, target in entries:
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname, entry.uid, entry.gid = kind, target, os.geteuid(), os.getegid()
            tar.addfile(entry)
    return archive.getvalue()


FILE, SOFT, HARD = tarfile.REGTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE


@pytest.mark.parametrize(
    ("archive", "reason"),
    [
        (archive_of(("../escaped", FILE, "")), r"\.\."),
        (archive_of(("/escaped", FILE, "")), "has absolute paths"),
        (archive_of(("up", SOFT, ".."), ("up/escaped", FILE, "")), "up/escaped"),
        (archive_of(("up", HARD, "../neighbour")), r"a path with \"\.\."),
        (lzma.compress(archive_of(("one", FILE, ""))), "plain or compressed with gzip"),
        (archive_of(("here", SOFT, "."), ("up", SOFT, "here/..")), "outside the volume"),
        (archive_of(("one", FILE, ""), ("two", FILE, ""))[:512], "cut off"),
        (b"just some text\n" * 100, "not look like a tar archive"),
        (b"", "not look like a tar archive"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_bad_archive_is_refused_and_writes_nothing_outside(copy, archive, reason):
    (copy.parent / "neighbour").touch()

    async def chunks():
        yield archive

    with pytest.raises(InvalidArgument, match=reason):
        await archives.unpack(chunks(), copy)
        await archives.check_links(copy)

    assert sorted(path.name for path in copy.parent.iterdir()) == ["copy", "neighbour"]
    assert (copy.parent / "neighbour").stat().st_nlink == 1


async def test_attributes_of_macos_are_skipped_with_a_warning(original, copy):
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for number in range(50):
            entry = tarfile.TarInfo(f"photo{number}")
            entry.uid, entry.gid = os.geteuid(), os.getegid()
            entry.pax_headers = {"SCHILY.xattr.com.apple.provenance": "x", "SCHILY.xattr.user.note": "kept"}
            tar.addfile(entry)

    async def chunks():
        yield archive.getvalue()

    assert "com.apple.provenance" in await archives.unpack(chunks(), copy)
    assert os.getxattr(copy / "photo49", "user.note") == b"kept"


async def test_a_write_error_during_archive_streaming_is_reported(tmp_path, monkeypatch):
    source, target, programs = (tmp_path / name for name in ("source", "target", "programs"))
    for directory in (source, target, programs):
        directory.mkdir()
    (source / "large").write_bytes(os.urandom(3 << 20))
    # As the kernel does, it reports the error once.
    (programs / "sync").write_text('#!/bin/sh\nrm "$0"; echo "Input/output error" >&2; exit 1\n')
    (programs / "sync").chmod(0o755)
    monkeypatch.setenv("PATH", f"{programs}:{os.environ['PATH']}")
    monkeypatch.setattr(archives, "WRITEBACK_BYTES", 1 << 20)

    with pytest.raises(FailedPrecondition, match="Input/output error"):
        await archives.unpack(archives.pack(source), target)
