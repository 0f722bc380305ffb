"""A node tells data from caches in a project's folder, and foresees a deployment's conflicts."""

import hashlib

import pytest

from swarmlet.api import pb
from swarmlet.rules.data.project_files import fingerprint
from swarmlet.runtime import folder_files
from swarmlet.runtime.folder_files import Folder
from tests.unit.compose.up.temporary_projects import write
from tests.unit.runtime.folders import volume

__all__ = ["volume"]

FILES = {"main.py": "1", "conf/app.ini": "a", "logs/app.log": ""}


def entry(path, text, **fields):
    digest = "" if text is None else fingerprint(path, hashlib.sha256(text.encode()).hexdigest())
    return pb.FolderEntry(path=path.encode(), fingerprint=digest, **fields)


def conflicts(volume, *entries, **fields):
    return list(volume.folder.check(pb.FolderCheck(name="app", entries=entries, **fields)).conflicts)


@pytest.mark.parametrize("scratch", ["tmp/cache/a/b", "logs/app.log", "server.pid"])
def test_data_is_noticed_after_a_cache_a_log_or_a_pid_file(volume, monkeypatch, scratch):
    monkeypatch.setattr(folder_files, "_CLOCK_TICK_NS", -(10**12))
    volume.lay(FILES)

    write(volume.data, {scratch: "x"})
    reports = [volume.report(), volume.report()]
    write(volume.data, {"tmp/photo.jpg": "x"})

    assert [(report.is_written, report.writes) for report in reports] == [
        (True, pb.FOLDER_WRITES_SCRATCH)
    ] * 2
    assert volume.report().writes == pb.FOLDER_WRITES_NEW_DATA


def test_data_from_before_the_daemon_is_not_new(volume):
    volume.lay(FILES)
    volume.report()
    write(volume.data, {"photo.jpg": "x"})

    assert Folder(volume.data).report("app").writes == pb.FOLDER_WRITES_DATA


def test_files_below_another_mount_are_no_data_for_as_long_as_that_lasts(volume):
    volume.lay(FILES)
    write(volume.data, {"built/site.css": "x"})

    foreseen = volume.folder.check(pb.FolderCheck(name="app", copied=[b"/built"]))
    volume.lay(FILES, ["/built"])
    covered = volume.report()
    volume.lay(FILES)

    assert foreseen.writes == covered.writes == pb.FOLDER_WRITES_SCRATCH
    assert volume.report().writes == pb.FOLDER_WRITES_NEW_DATA


@pytest.mark.parametrize(
    ("of_task", "deployed", "is_conflict"),
    [("task", "b", True), ("task", None, True), ("b", "b", False), ("task", "a", False), ("a", "b", False)],
)
def test_a_file_conflicts_only_if_both_change_it_differently(volume, of_task, deployed, is_conflict):
    volume.lay(FILES)
    write(volume.data, {"conf/app.ini": of_task})

    assert conflicts(volume, entry("/conf/app.ini", deployed)) == ["conf/app.ini"] * is_conflict


def test_a_change_that_was_held_back_conflicts_until_the_task_s_version_is_dropped(volume):
    volume.lay(FILES)
    write(volume.data, {"conf/app.ini": "task"})
    volume.lay({**FILES, "conf/app.ini": "b"})
    assert conflicts(volume, entry("/conf/app.ini", "b"))

    (volume.data / "conf/app.ini").unlink()

    assert not conflicts(volume, entry("/conf/app.ini", "b"))


def test_a_new_file_conflicts_with_a_task_s_unless_only_a_guess_sends_it(volume):
    volume.lay(FILES)
    write(volume.data, {"new": "task"})

    assert conflicts(volume, entry("/new", "project")) == ["new"]
    assert not conflicts(volume, entry("/new", "project", is_guessed=True))


def test_emptying_drops_the_task_s_version_only_of_a_file_that_is_mounted_by_itself(volume):
    volume.lay({"app.ini": "a"})
    write(volume.data, {"app.ini": ""})

    assert conflicts(volume, entry("/app.ini", "b"))
    assert not conflicts(volume, entry("/app.ini", "b"), is_single_file=True)


def test_a_check_looks_at_nothing_outside_the_folder(volume, tmp_path):
    volume.lay(FILES)
    write(tmp_path, {"outside/secret": "x", "volume/beside": "x"})
    (volume.data / "link").symlink_to(tmp_path / "outside")

    assert not conflicts(volume, entry("/link/secret", "y"), entry("/../beside", "y"))
