"""Marks beside a volume's data, and the replacement of that data."""

import itertools
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.runtime.docker.volumes import volume_files

MARK = pb.VolumeMark(id="m", successor="b")


def a_volume(root, name, *files):
    data = root / name / "_data"
    data.mkdir(parents=True)
    for file in files:
        (data / file).touch()
    return {"Name": name, "Driver": "local", "Mountpoint": str(data)}


def files_of(volume):
    return [path.name for path in Path(volume["Mountpoint"]).iterdir()]


def test_a_volume_with_a_corrupt_marker_file_still_counts_as_marked(tmp_path):
    volume = a_volume(tmp_path, "data")
    volume_files.write_mark(volume, MARK)
    (file,) = (path for path in (tmp_path / "data").iterdir() if path.is_file())

    file.write_bytes(b"\xff{")

    assert volume_files.read_mark(volume).name == "data"


@pytest.mark.parametrize("renames", range(3))
def test_interrupted_replacement_is_marked_until_it_is_repeated(tmp_path, monkeypatch, renames):
    filled, volume = a_volume(tmp_path, "filled", "new"), a_volume(tmp_path, "data", "old")
    kept, count, rename = a_volume(tmp_path, "kept"), itertools.count(), Path.rename

    def failing(path, target):
        if next(count) == renames:
            raise OSError("power loss")
        rename(path, target)
        if renames == 2 and target == Path(volume["Mountpoint"]):
            raise OSError("power loss")

    with monkeypatch.context() as patch, pytest.raises(OSError, match="power loss"):
        patch.setattr(Path, "rename", failing)
        volume_files.install(filled, volume, kept, MARK)
    assert volume_files.read_mark(volume) is not None

    for _ in range(2):
        has_data = volume_files.has_entries(Path(volume["Mountpoint"]))
        volume_files.install(filled, volume, kept if has_data else None, MARK)

    assert [files_of(each) for each in (filled, volume, kept)] == [[], ["new"], ["old"]]
    assert (volume_files.read_mark(volume), volume_files.read_mark(kept).successor) == (None, "b")
