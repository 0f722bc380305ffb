"""A file is replaced as a whole or not at all."""

import errno
import os
from pathlib import Path

import pytest

from swarmlet.util.files import replace_file


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_a_file_that_cannot_be_replaced_stays_as_it_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    path = tmp_path / "file"
    replace_file(path, [b"old"])

    def fail(_: int) -> None:
        raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        with pytest.raises(OSError, match=os.strerror(code)):
            replace_file(path, [b"new"])

    assert path.read_bytes() == b"old"
    assert [p.name for p in tmp_path.iterdir()] == ["file"]


def test_replacing_syncs_the_file_then_renames_it_then_syncs_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps: list[str] = []
    real_replace = Path.replace

    def note_sync(fd: int) -> None:
        steps.append(f"sync {Path(f'/proc/self/fd/{fd}').readlink().name}")

    def note_replace(self: Path, target: Path) -> Path:
        steps.append("rename")
        return real_replace(self, target)

    monkeypatch.setattr(os, "fsync", note_sync)
    monkeypatch.setattr(Path, "replace", note_replace)

    replace_file(tmp_path / "file", [b"a", b"b"])

    assert steps == ["sync file.tmp", "rename", f"sync {tmp_path.name}"]
    assert (tmp_path / "file").read_bytes() == b"ab"


@pytest.mark.parametrize("crash_at", ["write", "sync", "rename"])
def test_a_crash_while_replacing_leaves_the_old_or_the_new_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, crash_at: str
) -> None:
    class Crash(BaseException):
        """Like a power loss: nobody cleans up."""

    path = tmp_path / "file"
    replace_file(path, [b"old" * 1000])

    def crash(*_: object) -> None:
        raise Crash

    def parts() -> list[bytes]:
        if crash_at == "write":
            raise Crash
        return [b"new" * 1000]

    with monkeypatch.context() as patch:
        if crash_at == "sync":
            patch.setattr(os, "fsync", crash)
        elif crash_at == "rename":
            patch.setattr(Path, "replace", crash)
        with pytest.raises(Crash):
            replace_file(path, (part for part in parts()))

    assert path.read_bytes() == b"old" * 1000
    replace_file(path, [b"newer"])
    assert path.read_bytes() == b"newer"
