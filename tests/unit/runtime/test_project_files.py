"""A node unpacks only what belongs into the task's own folder."""

import io
import tarfile

import pytest

from swarmlet.runtime import project_files
from swarmlet.runtime.project_files import unpack

ROOT = ("mount", tarfile.DIRTYPE)


def an_archive(*entries):
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w:gz") as archive:
        for name, kind in entries:
            member = tarfile.TarInfo(name)
            member.type, member.linkname, member.mode = kind, "..", 0o4755
            archive.addfile(member, io.BytesIO())
    return data.getvalue()


@pytest.mark.parametrize(
    "data",
    [
        an_archive(ROOT, ("mount/../outside", tarfile.REGTYPE)),
        an_archive(ROOT, ("mount/link", tarfile.SYMTYPE), ("mount/link/outside", tarfile.REGTYPE)),
        an_archive(ROOT, ("mount/hard", tarfile.LNKTYPE)),
        an_archive(ROOT, ("mount/device", tarfile.CHRTYPE)),
        an_archive(("mount", tarfile.SYMTYPE)),
        an_archive(("outside", tarfile.REGTYPE)),
        an_archive(),
        an_archive(ROOT)[:-20],
        b"text",
    ],
    ids=range(9),
)
def test_invalid_archive_is_refused(tmp_path, data):
    with pytest.raises(ValueError, match=r"^its? "):
        unpack(data, tmp_path / "task", None)

    assert {path.name for path in tmp_path.iterdir()} <= {"task"}


def test_archive_with_too_many_entries_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(project_files, "ENTRIES_MAX", 1)

    with pytest.raises(ValueError, match="more than 1 entries"):
        unpack(an_archive(ROOT, ("mount/a", tarfile.REGTYPE)), tmp_path / "task", None)


def test_single_file_is_unpacked_without_its_setuid_bit(tmp_path):
    unpack(an_archive(("mount", tarfile.REGTYPE)), tmp_path / "task", None)

    assert (tmp_path / "task").stat().st_mode == 0o100755
