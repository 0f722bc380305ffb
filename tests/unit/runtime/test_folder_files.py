"""The project's files are laid over a folder, and nothing that a task wrote there is lost."""

import os
import shutil
import time
from pathlib import PurePosixPath

import pytest

from swarmlet.api import pb
from swarmlet.runtime import folder_copies, folder_files
from swarmlet.runtime.folder_files import RECORD, path_key
from tests.unit.compose.up.temporary_projects import write
from tests.unit.runtime.folders import Volume, volume

__all__ = ["volume"]


FIRST = {"theme": "1", "same": "s", "old/a": "a", "uploads/logo": "l", "x": "file", "y/z": "z"}
SECOND = {"theme": "2", "same": "s", "new/b": "b", "x/in": "folder", "y": "file"}


@pytest.mark.parametrize("uploads", [{"uploads/1": "1"}, {"uploads/": ""}])
@pytest.mark.root
def test_a_subfolder_that_becomes_a_volume_keeps_its_owner_and_mode(volume, tmp_path, uploads):
    write(volume.data, uploads)
    os.chown(volume.data / "uploads", 33, 34)
    (volume.data / "uploads").chmod(0o770)
    inner = Volume(tmp_path / "inner")

    inner.folder.adopt(volume.data, PurePosixPath("uploads"))

    found = inner.data.stat()
    assert (found.st_uid, found.st_gid, found.st_mode & 0o777) == (33, 34, 0o770)


def test_a_new_subfolder_volume_takes_over_its_files_from_the_outer_volume(volume, tmp_path):
    write(volume.data, {"a/b/only": "1", "a/b/deep/same": "s", "a/b/deep/both": "outer", "a/other": "2"})
    inner = Volume(tmp_path / "inner")
    write(inner.data, {"deep/same": "s", "deep/both": "inner"})

    for _ in range(2):
        inner.folder.take_over(volume.data, PurePosixPath("a/b"))

    files = {name.partition("-")[0]: text for name, text in inner.files().items()}
    assert files == {"only": "1", "deep/same": "s", "deep/both": "inner", "deep/both.conflict": "outer"}
    assert volume.files() == {"a/other": "2"}
    assert list((volume.data / "a/b").iterdir()) == []


def test_mount_points_and_takeovers_do_not_follow_a_symlink_out_of_the_volume(volume, tmp_path):
    write(tmp_path, {"host/b/file": ""})
    (volume.data / "a").symlink_to(tmp_path / "host")
    inner = Volume(tmp_path / "inner")

    volume.folder.make_mount_point(PurePosixPath("a/new/deep"))
    inner.folder.take_over(volume.data, PurePosixPath("a/b"))

    assert sorted(path.name for path in (tmp_path / "host").rglob("*")) == ["b", "file"]


def test_a_folder_that_a_task_removed_is_restored_only_when_its_contents_change(volume):
    files = {"install/a/run": "1", "cache/.gitkeep": "", "theme": "1"}
    volume.lay(files)
    for name in ("install", "cache"):
        shutil.rmtree(volume.data / name)

    volume.lay({**files, "theme": "2"})
    assert sorted(path.name for path in volume.data.iterdir()) == [RECORD, "cache", "theme"]
    volume.lay({**files, "install/new": ""})
    assert [path.name for path in (volume.data / "install").iterdir()] == ["new"]


def test_an_update_and_its_rollback_change_only_the_project_s_files(volume):
    volume.lay(FIRST)
    assert not volume.report().is_written
    written = {"uploads/1": "upload", "same": "edited"}
    write(volume.data, written)

    volume.lay(SECOND)
    assert volume.files() == SECOND | written
    assert not (volume.data / "old").exists()
    volume.lay(FIRST)

    assert volume.files() == FIRST | written
    assert volume.report().is_written
    assert not volume.report().conflicts


def test_a_file_changed_by_both_task_and_project_keeps_the_tasks_version_until_removed(volume):
    volume.lay({"users": "seed", "db": "1", "gone": "1", "dropped": "1"})
    write(volume.data, {"users": "live", "db-wal": "rows", "dropped": "live"})
    (volume.data / "gone").unlink()
    laptop = {"users": "laptop", "db": "2", "gone": "1"}

    volume.lay(laptop)
    assert volume.files() == {"users": "live", "db": "1", "db-wal": "rows", "dropped": "live"}
    assert volume.report().conflicts == ["db", "users"]
    (volume.data / "users").unlink()
    volume.lay(laptop)

    assert volume.files()["users"] == "laptop"


def test_a_new_generation_of_the_project_removes_only_files_that_git_tracked(volume):
    first = pb.FolderRecord(tracked=[path_key("/code"), path_key("/old")])
    volume.lay({"code": "1", "old": "1", "uploads/a": "a", "dist/js": "1"}, origin=first)
    later = pb.FolderRecord(generation="2")

    volume.lay({"code": "2"}, origin=later)
    volume.lay({"code": "2"}, ["/another-task"], origin=later)

    assert volume.files() == {"code": "2", "uploads/a": "a", "dist/js": "1"}
    assert (volume.report().kept, volume.report().is_written) == (["dist/js", "uploads/a"], True)
    volume.lay({"code": "3", "dist/js": "2"}, origin=later)
    assert volume.files() == {"code": "3", "uploads/a": "a", "dist/js": "2"}
    assert not volume.report().kept


def test_a_folder_that_a_task_has_replaced_with_a_symlink_is_reported(volume):
    volume.lay({"theme/a.css": "1"})
    (volume.data / "theme").rename(volume.data / "theme-1")
    (volume.data / "theme").symlink_to("theme-1")

    volume.lay({"theme/a.css": "2"})

    assert volume.report().conflicts == ["theme"]
    (volume.data / "theme").unlink()
    volume.lay({"theme/a.css": "2"})
    assert volume.files()["theme/a.css"] == "2"


def test_stale_files_are_counted_and_named_when_a_directory_has_replaced_the_record(volume):
    names = [f"{number:02}" for number in range(folder_files.CONFLICTS_MAX + 3)]
    volume.lay(dict.fromkeys(names, "1"))
    (volume.data / RECORD).unlink()
    write(volume.data, {f"{RECORD}/inner": "a task's"})

    volume.lay(dict.fromkeys(names, "2"))

    report = volume.report()
    assert list(report.conflicts) == list(report.unrecorded) == names[:-3]
    assert report.conflict_count == len(names)
    assert "a task's" in volume.files().values()


def test_a_mounted_file_is_updated_in_place_unless_a_task_has_changed_it(volume):
    volume.lay({"config": "the first version"}, mounted_file="config")
    with (volume.data / "config").open("r+") as mounted:
        volume.lay({"config": "second"}, mounted_file="config")
        assert not volume.report().is_written
        assert mounted.read() == "second"
        mounted.write(", saved")

    volume.lay({"config": "third"}, mounted_file="config")

    assert volume.files() == {"config": "second, saved"}
    assert volume.report().conflicts == ["config"]
    (volume.data / "config").write_text("")
    volume.lay({"config": "third"}, mounted_file="config")
    assert volume.files() == {"config": "third"}


def test_a_dropped_file_is_removed_once_no_container_has_a_mount_there(volume):
    volume.lay({"app.conf": "1", "theme": "1"}, ["/app.conf"])

    volume.lay({"theme": "1"}, ["/app.conf"])
    assert (volume.data / "app.conf").exists()
    volume.lay({"theme": "1"})
    assert not (volume.data / "app.conf").exists()


def test_bytecode_and_modes_and_empty_folders_and_mount_points_do_not_count_as_data(volume):
    volume.lay(FIRST, ["/app.conf"])
    write(volume.data, {"old/__pycache__/a.pyc": "x", "tmp/": "", "app.conf": ""})
    (volume.data / "theme").chmod(0o777)
    assert not volume.report().is_written

    (volume.data / "theme").write_text("3")

    assert volume.report().is_written


def test_a_project_file_with_restored_changes_counts_as_data(volume, tmp_path, monkeypatch):
    """A restore fills another volume, and later renames its directory over that of the unwritten folder."""
    monkeypatch.setattr(folder_files, "_CLOCK_TICK_NS", 0)
    filled = Volume(tmp_path / "filled")
    filled.lay({"db": "seed"})
    write(filled.data, {"db": "rows"})
    volume.lay({"db": "seed"})
    assert not volume.report().is_written

    volume.data.rename(tmp_path / "kept")
    filled.data.rename(volume.data)

    assert volume.report().is_written


@pytest.mark.parametrize("then", [FIRST, SECOND], ids=["rolled back", "repeated"])
@pytest.mark.parametrize("steps", range(12))
def test_an_update_interrupted_at_any_step_is_repaired_by_the_next_one(volume, monkeypatch, steps, then):
    class PowerLoss(BaseException):
        pass

    left = iter(range(steps))

    def failing(change):
        def step(*arguments, **keywords):
            if "dir_fd" in "".join(keywords) and next(left, None) is None:
                raise PowerLoss
            return change(*arguments, **keywords)

        return step

    volume.lay(FIRST)
    shutil.rmtree(volume.project)
    write(volume.project, SECOND)
    with monkeypatch.context() as patch, pytest.raises(PowerLoss):
        for name in ("rename", "unlink", "mkdir", "rmdir"):
            patch.setattr(os, name, failing(getattr(os, name)))
        volume.folder.lay(volume.project, ())
    assert not volume.report().is_written

    volume.lay(then)

    assert volume.files() == then
    assert not volume.report().is_written


def test_links_and_pipes_that_a_task_made_are_not_followed(volume, tmp_path):
    outside = tmp_path / "outside"
    write(outside, {"a": "a", "theme": "1", "logo": "l"})
    volume.lay(FIRST)
    for name, target in {
        "old": outside,
        "new": outside,
        "theme": outside / "theme",
        "uploads": outside,
    }.items():
        shutil.rmtree(volume.data / name, ignore_errors=True)
        (volume.data / name).unlink(missing_ok=True)
        (volume.data / name).symlink_to(target)
    (volume.data / "same").unlink()
    os.mkfifo(volume.data / "same")

    volume.lay(SECOND)
    inner = Volume(tmp_path / "inner")
    inner.folder.adopt(volume.data, PurePosixPath("uploads"))
    (volume.data / RECORD).unlink()
    (volume.data / RECORD).symlink_to(outside / "a")
    volume.lay(FIRST)

    assert {path.name: path.read_text() for path in outside.iterdir()} == {
        "a": "a",
        "theme": "1",
        "logo": "l",
    }
    assert inner.files() == {}
    assert volume.report().is_written


def test_a_volume_takes_over_what_a_task_wrote_to_its_own_copy(volume, tmp_path):
    copy, kept = tmp_path / "mounts/task/0", tmp_path / "kept/web"
    write(copy, FIRST)
    unpacked_ns = range(time.time_ns() - 10**10, max(p.lstat().st_ctime_ns for p in copy.rglob("*")) + 1)
    while (copy / "same").stat().st_mtime_ns < unpacked_ns.stop:
        (copy / "same").write_text("edited")
    write(copy, {"uploads/1": "upload", "unzipped": "old time"})
    os.utime(copy / "unzipped", (1, 1))
    (copy / "theme").chmod(0o777)

    folder_copies.keep(copy, "/srv/site", kept, unpacked_ns, ())
    volume.lay(SECOND)

    assert folder_copies.hand_over(kept, "/srv/site", volume.folder) == []
    assert volume.files() == SECOND | {"uploads/1": "upload", "unzipped": "old time", "same": "edited"}
    assert not kept.exists()


def owner_and_mode(path):
    return path.stat().st_uid, path.stat().st_mode & 0o777


@pytest.mark.parametrize(("uid", "mode"), [(33, 0o755), (0, 0o777)])
@pytest.mark.root
def test_a_tasks_folder_keeps_its_owner_and_mode_when_the_project_gets_it_too(volume, uid, mode):
    volume.lay({"theme": "1"})
    write(volume.data, {"uploads/1": "1"})
    os.chown(volume.data / "uploads", uid, uid)
    (volume.data / "uploads").chmod(mode)

    for theme in "23":
        volume.lay({"theme": theme, "uploads/.gitkeep": ""})

        assert owner_and_mode(volume.data / "uploads") == (uid, mode)


@pytest.mark.parametrize(("user", "expected"), [(None, 33), ((70, 70), 70)])
@pytest.mark.root
def test_new_entries_belong_to_the_services_user_or_else_to_the_owner_of_their_folder(volume, user, expected):
    volume.lay({"plugins/a": "1"}, owner=user)
    os.chown(volume.data / "plugins", 33, 33)

    volume.lay({"plugins/a": "2", "plugins/new/b": "b"}, owner=user)

    assert {path.stat().st_uid for path in (volume.data / "plugins").rglob("*")} == {expected}
