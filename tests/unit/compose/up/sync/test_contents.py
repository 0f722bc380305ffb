"""Git says which files of a mounted folder are the project's, and a checkout deletes no others."""

import re
import shutil
from dataclasses import replace

import pytest

from swarmlet.api.errors import FailedPrecondition
from swarmlet.compose.up.swarm.deployed import Deployed
from swarmlet.compose.up.sync.stale_files import stale_file_notices
from swarmlet.runtime.folder_files import path_key
from swarmlet.runtime.project_files import unpack
from tests.builders import a_node
from tests.unit.compose.up.checkouts import SQLITE, clone, notice_text, packed, sent
from tests.unit.compose.up.layouts import deployed_by, deployed_folder, mounting
from tests.unit.compose.up.temporary_projects import commit, git, translated, write


@pytest.fixture
def shop(tmp_path):
    return tmp_path / "shop"


def test_untracked_builds_and_settings_are_sent_but_local_data_is_not(shop):
    ignored = ".env\ndist\nvendor\n*.db*\nuploads/*.jpg\nmedia\npg\n"
    commit(shop, {".gitignore": ignored, "main.py": "", "uploads/default.png": "", "seed.sqlite": SQLITE})
    arriving = {".env": "", "dist/static/media/a.png": "", "vendor/geo/data/a.db": SQLITE, "new.py": ""}
    staying = {"app.db": SQLITE, "app.db-wal": "", "app.db-shm": "", "uploads/test.jpg": "", "media/a": ""}

    translation = mounting(shop, ".:/app", files={**arriving, **staying, "pg/PG_VERSION": "", "pg/base": ""})

    assert sent(translation).keys() == {*arriving, "main.py", "uploads/default.png", "seed.sqlite"}
    assert "does not track (.env, compose.yaml, dist/, new.py, vendor/)" in translation.mounts[0]
    assert "computer's data: app.db, app.db-shm, app.db-wal, media/, pg/, uploads/." in notice_text(
        translation
    )


def test_nodes_are_asked_about_the_project_s_files_but_not_about_databases_logs_and_data(shop):
    tracked = {".gitignore": "*.log\n.env\ncompose.yaml\n", "app.ini": "", "old": "", "seed.db": SQLITE}
    commit(shop, tracked)
    first = mounting(shop, ".:/app", files={"debug.log": "", ".env": ""})
    git(shop, "rm", "old")

    (check,) = mounting(shop, ".:/app", deployed=deployed_by(first)).folder_checks.values()

    entries = {entry.path.decode(): entry for entry in check.entries}
    assert entries.keys() == {"/.gitignore", "/.env", "/compose.yaml", "/app.ini", "/old"}
    assert (entries["/.env"].is_guessed, entries["/app.ini"].is_guessed) == (True, False)
    assert not entries["/old"].fingerprint


def test_ignored_uploads_added_after_a_deployment_are_not_sent(shop):
    commit(shop, {".gitignore": "uploads\n", "site/main.py": ""})
    first = mounting(shop, "./site:/app")

    second = mounting(shop, "./site:/app", deployed=deployed_by(first), files={"site/uploads/test.jpg": ""})

    assert packed(second) == packed(first)
    assert "computer's data: uploads/." in notice_text(second)


@pytest.mark.parametrize(("has_git", "line"), [(True, "1 file, sent"), (False, "NOT sent")])
def test_a_data_folder_holds_project_files_only_if_git_tracks_them(shop, has_git, line):
    (commit if has_git else write)(shop, {"red/flows.json": "[]"})

    translation = mounting(shop, "./red:/data", files={"red/.sessions.json": "{}"})

    assert line in (translation.mounts[0] if has_git else notice_text(translation))


def test_without_git_a_likely_data_folder_is_not_sent_unless_it_was_sent_before(shop):
    files = {"storage/views/.gitignore": "", "storage/a": "", "www/uploads/a": "", "app/storage/s3.py": ""}

    translation = mounting(shop, ".:/app", files=files)
    earlier = deployed_by(mounting(shop, ".:/app:ro"))

    assert sent(translation).keys() == {"storage/views/.gitignore", "app/storage/s3.py"}
    assert "storage/, www/uploads/" in notice_text(translation)
    assert sent(mounting(shop, ".:/app", deployed=earlier)).keys() == files.keys()


def test_without_git_a_listed_file_does_not_make_the_next_up_send_the_data_beside_it(shop):
    given = {"top": "x-swarmlet: {files: [./uploads/*.png]}"}
    first = mounting(shop, "./uploads:/uploads", files={"uploads/logo.png": "", "uploads/a": ""}, **given)

    second = mounting(shop, "./uploads:/uploads", deployed=deployed_by(first), **given)

    assert sent(first).keys() == sent(second).keys() == {"logo.png"}


@pytest.mark.integration
@pytest.mark.parametrize("mode", ["rw", "ro"])
def test_a_fresh_clone_removes_what_git_dropped_and_nothing_else(shop, mode):
    commit(shop, {".gitignore": "pics\n.env", "d/code": "1", "d/old": "1", "d/pics/a": "a", "d/.env": "e"})
    deployed = deployed_by(mounting(shop, f"./d:/d:{mode}"))
    (shop / "d/old").unlink()
    commit(shop)
    fresh = clone(shop, "--depth", "1")

    translation = mounting(fresh, f"./d:/d:{mode}", deployed=deployed)
    pruned = mounting(fresh, f"./d:/d:{mode}", deployed=deployed, removes_untracked=True)

    assert sent(translation) == {"code": b"1", "pics/a": b"a", ".env": b"e"}
    assert "keeping 2 deployed files that this checkout lacks" in notice_text(translation)
    assert "removing 1 deployed file that this checkout lacks: old" in notice_text(translation)
    assert sent(pruned).keys() == {"code"}
    assert "removing 3 deployed files that this checkout lacks: .env, old, pics/a" in notice_text(pruned)


@pytest.mark.integration
@pytest.mark.parametrize(("options", "stays"), [((), set()), (("--depth", "1"), {"old"})])
def test_an_older_releases_archive_loses_only_files_that_git_history_shows_as_deleted(shop, options, stays):
    files = {"d/default.png": "", "d/old": "old", "d/uploads/1": "1", "d/config": "first"}
    # As an earlier release has sent it: everything, and without a word of git.
    deployed = deployed_by(mounting(shop, "./d:/d:ro", files=files))
    commit(shop, {".gitignore": "uploads"})
    git(shop, "rm", "d/old", "d/config")
    commit(shop, {".gitignore": "uploads\nconfig"})
    fresh = clone(shop, *options)

    translation = mounting(fresh, "./d:/d", deployed=deployed)

    assert sent(translation).keys() == {"default.png", "uploads/1", "config", *stays}
    assert "uploads/1" in sent(mounting(fresh, "./d:/d", deployed=deployed, removes_untracked=True))


def test_deployed_uploads_and_databases_are_neither_replaced_nor_removed(shop):
    files = {"d/code": "", "d/uploads/1": "customer", "d/app.db": SQLITE}
    deployed = deployed_by(mounting(shop, "./d:/d:ro", files=files))
    commit(shop, {".gitignore": "uploads\n*.db", "d/uploads/1": "test", "d/app.db": SQLITE + b" of a test"})

    translation = mounting(shop, "./d:/d", files={"d/uploads/2": "test"}, deployed=deployed)

    assert sent(translation) == {"code": b"", "uploads/1": b"customer", "app.db": SQLITE}
    assert translation.databases == {"shop_dir-d": {"app.db"}}


@pytest.mark.parametrize("cover", ["./d/uploads:/d/uploads", "/srv/uploads:/d/uploads"])
def test_deployed_uploads_stay_when_another_mount_covers_them(shop, cover):
    deployed = deployed_by(mounting(shop, "./d:/d:ro", files={"d/code": "", "d/uploads/1": ""}))

    assert "uploads/1" in sent(mounting(shop, "./d:/d", cover, deployed=deployed))


@pytest.mark.parametrize(
    ("mode", "removes_untracked", "left"),
    [("ro", False, {"a"}), ("rw", False, {"a", "b", "uploads/1"}), ("rw", True, {"a", "uploads/1"})],
)
def test_without_git_no_file_is_removed_from_a_writable_folder_unless_requested(
    shop, mode, removes_untracked, left
):
    deployed = deployed_by(mounting(shop, "./d:/d:ro", files={"d/a": "", "d/b": "", "d/uploads/1": ""}))
    (shop / "d/b").unlink()
    shutil.rmtree(shop / "d/uploads")

    translation = mounting(shop, f"./d:/d:{mode}", deployed=deployed, removes_untracked=removes_untracked)

    assert sent(translation).keys() == left
    assert re.search(
        f"{'keeping' if 'b' in left else 'removing'} .* this checkout lacks: b", notice_text(translation)
    )


def test_a_commit_or_another_checkout_alone_changes_nothing(shop):
    first = mounting(shop, "./d:/d", files={"d/a": "", "d/dist/b": "", "d/tmp/": ""})
    commit(shop, {".gitignore": "dist"})

    for folder in (shop, clone(shop)):
        assert packed(mounting(folder, "./d:/d", deployed=deployed_by(first))) == packed(first)


def test_the_first_archive_after_down_lists_tracked_files_and_starts_a_lasting_generation(shop, tmp_path):
    commit(shop, {".gitignore": "b", "d/a": "", "d/b": ""})
    after_down = mounting(shop, "./d:/d", deployed=deployed_folder())
    following = mounting(shop, "./d:/d", files={"d/a": "2"}, deployed=deployed_by(after_down))

    first, second = (unpack(packed(t), tmp_path / n, None) for t, n in ((after_down, "1"), (following, "2")))

    assert first.tracked == [path_key("/a")]
    assert first.generation == second.generation != ""


@pytest.mark.parametrize("added", [(), ("/srv/cache:/d/cache",)])
def test_untracked_files_kept_by_down_are_restored_even_beside_a_new_nested_mount(shop, added):
    commit(shop, {".gitignore": ".env", "d/code": "1", "d/.env": "e"})
    running = deployed_by(mounting(shop, "./d:/d:ro"))
    after_down = replace(running, sources={}, archives={}, targets={})

    translation = mounting(clone(shop), "./d:/d:ro", *added, deployed=after_down)

    assert sent(translation) == {"code": b"1", ".env": b"e"}


def test_untracked_files_from_all_archives_of_a_folder_kept_by_down_are_restored(shop):
    commit(shop, {".gitignore": ".env", "d/code": "1", "d/a/.env": "a", "d/b/.env": "b"})
    services = (f"{name}: {{image: web, volumes: ['./d:/d:ro', '/srv:/d/{name}']}}" for name in "ab")
    running = deployed_by(translated(shop, f"services: {{{', '.join(services)}}}"))
    after_down = replace(running, sources={}, archives={}, targets={})

    translation = mounting(clone(shop), "./d:/d:ro", deployed=after_down)

    assert sent(translation) == {"code": b"1", "a/.env": b"a", "b/.env": b"b"}


@pytest.mark.parametrize(
    ("deployed", "is_refused"),
    [
        (Deployed(), True),
        (Deployed(volumes={"v"}), False),
        (Deployed(remote_volumes={"v"}), False),
        (Deployed(remote_volumes=None), False),
    ],
)
def test_a_missing_external_volume_is_refused(shop, deployed, is_refused):
    translation = mounting(shop, "v:/d", top="volumes: {v: {external: true}}", deployed=deployed)

    if is_refused:
        with pytest.raises(FailedPrecondition, match=r"external volume v not found.*docker volume create v"):
            translation.check_volumes(["web"])
    else:
        translation.check_volumes(["web"])


def test_stale_files_are_reported_with_their_cause_without_advising_to_remove_a_database(shop):
    specs = list(mounting(shop, "./d:/d", files={"d/a": ""}).stack.services.values())
    node = a_node("a")
    node.description.volumes.folders.add(
        name="shop_dir-d",
        conflicts=["app.db", "edited", "imported"],
        unrecorded=["imported"],
        conflict_count=5,
    )

    database, edited, imported, more = map(str, stale_file_notices(specs, [node], {"shop_dir-d": {"app.db"}}))

    assert database.endswith("a database in use is never replaced: app.db")
    assert "a task has written there too: edited. For the project's version, remove" in edited
    assert ".swarmlet-files was removed): imported." in imported
    assert more.endswith("2 more")
