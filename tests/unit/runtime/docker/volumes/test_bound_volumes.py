"""A volume that binds a folder gets the restored data, and its former data is kept whatever fails."""

from itertools import count
from pathlib import Path

import pytest

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.runtime.docker.volumes import bound_volumes
from swarmlet.runtime.docker.volumes.volume_files import data_path, read_mark

OLD = {"rows": "old", "base/dropped": "old"}
NEW = {"rows": "new", "base/added": "new"}


def a_volume(root, name, files):
    (data := root / name / "_data").mkdir(parents=True)
    for path, text in files.items():
        (data / path).parent.mkdir(exist_ok=True)
        (data / path).write_text(text)
    return {"Name": name, "Driver": "local", "Mountpoint": str(data)}


def files_in(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def fail_at(monkeypatch, number):
    """Makes the step with that number raise OSError, once."""
    steps = count()

    def failing(function):
        def step(*args):
            if next(steps) == number:
                raise OSError("disk error")
            return function(*args)

        return step

    monkeypatch.setattr(bound_volumes, "_sync", failing(lambda folder: None))
    for owner, name in ((bound_volumes, "copy_directory"), (bound_volumes, "replace_file"), (Path, "rename")):
        monkeypatch.setattr(owner, name, failing(getattr(owner, name)))


@pytest.mark.parametrize("step", range(10))
def test_an_installation_can_be_repeated_after_a_failure_at_any_step(tmp_path, monkeypatch, step):
    filled = a_volume(tmp_path, "filled", NEW)
    data_path(filled).chmod(0o710)
    volume, kept = a_volume(tmp_path, "data", {}), a_volume(tmp_path, "kept", {})
    folder = data_path(a_volume(tmp_path, "disk", OLD))
    arguments = filled, volume, folder, kept, pb.VolumeMark(id="1")
    fail_at(monkeypatch, step)

    with pytest.raises(OSError, match="disk error"):
        bound_volumes.install(*arguments)
    assert (read_mark(volume) is None) == (files_in(folder) == OLD)
    bound_volumes.install(*arguments)
    bound_volumes.install(*arguments)

    assert (files_in(folder), files_in(data_path(kept))) == (NEW, OLD)
    assert (read_mark(volume), read_mark(kept).id, folder.stat().st_mode & 0o777) == (None, "1", 0o710)


@pytest.mark.parametrize(
    ("name", "reason"), [("engine", "or the engine"), ("outer", "another file system"), ("busy", "in use")]
)
def test_a_folder_with_more_than_the_volume_s_data_is_refused(tmp_path, monkeypatch, name, reason):
    filled = a_volume(tmp_path / "engine", "filled", NEW)
    running = [{"Mounts": [{"Source": str(tmp_path / "busy/logs"), "RW": True}]}]
    monkeypatch.setattr(bound_volumes, "mount_points", lambda: [tmp_path / "outer/inner", tmp_path / "disk"])

    assert bound_volumes.checked_folder(str(tmp_path / "disk"), filled, running) == tmp_path / "disk"
    with pytest.raises(FailedPrecondition, match=reason):
        bound_volumes.checked_folder(str(tmp_path / name), filled, running)
