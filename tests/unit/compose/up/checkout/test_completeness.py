"""Checkouts that lack a part of the project, with real git."""

import re
import shlex
import shutil
import subprocess

import pytest

from swarmlet.api.errors import FailedPrecondition
from swarmlet.compose.up.checkout.git import head_commit, lacks_commit
from tests.unit.compose.up.temporary_projects import commit, git, translated, write

POINTER = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 9\n"
MOUNT, BUILD = "volumes: ['./site:/site']", "build: ./site"


@pytest.fixture
def shop(tmp_path, monkeypatch):
    write(tmp_path, {"gitconfig": '[protocol "file"]\nallow = always\n'})
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "gitconfig"))
    commit(tmp_path / "shop", {"site/index.html": "1", "site/pages/i.js": "1", "notes/a": "1"})
    monkeypatch.chdir(tmp_path / "shop")
    return tmp_path / "shop"


@pytest.fixture
def clone(shop, monkeypatch):
    """A default clone of a project with a submodule."""
    commit(shop.parent / "theme", {"css/style.css": "1"})
    git(shop, "submodule", "add", f"file://{shop.parent}/theme", "site/theme")
    commit(shop)
    git(shop.parent, "clone", "--depth=1", f"file://{shop}", "clone")
    monkeypatch.chdir(shop.parent / "clone")
    return shop.parent / "clone"


def notices(folder, keys=MOUNT, top=""):
    text = f"services: {{web: {{image: web, {keys}}}}}\n{top}"
    return translated(folder, text, built=["web"]).checkout_notices


def refusal(*args):
    with pytest.raises(FailedPrecondition, match="Nothing was changed") as caught:
        notices(*args)
    return str(caught.value)


def follow(advice, verb):
    command = next(each for each in re.findall('"(git [^"]+)"', advice) if verb in each.split())
    subprocess.run(shlex.split(command), check=True, capture_output=True)


@pytest.mark.integration
@pytest.mark.parametrize(
    "keys", [MOUNT, BUILD, "volumes: ['./site/theme:/data']", "volumes: ['./site/theme/css:/css:ro']"]
)
def test_submodule_that_is_not_checked_out_is_refused(clone, keys):
    advice = refusal(clone, keys)
    assert "submodules that are not checked out (site/theme)" in advice

    follow(advice, "submodule")
    assert notices(clone, keys) == []


@pytest.mark.integration
def test_a_missing_submodule_that_is_not_sent_gets_only_a_notice(clone):
    write(clone, {"site/.dockerignore": "# theme\ntheme\n"})
    unaffected = [
        (BUILD, ""),
        ("volumes: ['./notes:/notes']", ""),
        ("volumes: ['./site:/site', '/site/theme']", ""),
        (MOUNT, "x-swarmlet: {data: [./site/theme]}"),
    ]

    for case in unaffected:
        (notice,) = notices(clone, *case)
        assert "site/theme" in notice.text and not notice.is_destructive
    assert notices(clone / "notes", "volumes: ['.:/notes']") == []


@pytest.mark.integration
def test_submodule_is_checked_like_the_project(clone, shop):
    git(clone, "submodule", "update", "--init")
    (clone / "site/theme/css/style.css").unlink()
    follow(refusal(clone), "restore")

    commit(shop / "site/theme", {"css/style.css": "2"})
    commit(shop)
    git(shop / "site/theme", "checkout", "HEAD~1")
    advice = refusal(shop)
    assert "submodules that lack the commit" in advice

    follow(advice, "submodule")
    assert notices(shop) == notices(clone) == []


@pytest.mark.parametrize("verb", ["rm", "restore"])
def test_both_advised_commands_for_deleted_files_work_and_touch_no_other_file(shop, monkeypatch, verb):
    commit(shop, {"site/pages/[id].js": "1", "site/old/a b": "1", "site/.gitkeep": ""})
    write(shop, {"site/pages/i.js": "edited"})
    for name in ("pages/[id].js", ".gitkeep"):
        (shop / "site" / name).unlink()
    shutil.rmtree(shop / "site/old")
    monkeypatch.chdir(shop / "site")

    advice = refusal(shop)
    assert "missing (old, pages/[id].js)" in advice

    follow(advice, verb)
    assert notices(shop) == []
    assert (shop / "site/pages/i.js").read_text() == "edited"
    assert (shop / "site/old").exists() == (verb == "restore")


@pytest.mark.parametrize(
    "words",
    [
        "sparse-checkout set --sparse-index notes",
        "sparse-checkout set --no-cone /site/index.html",
        "update-index --skip-worktree site/pages/i.js",
    ],
)
def test_sparse_checkout_is_refused(shop, words):
    git(shop, *words.split())
    (shop / "site/pages/i.js").unlink(missing_ok=True)

    follow(refusal(shop), "sparse-checkout")

    assert notices(shop) == []


def test_an_unresolved_git_lfs_pointer_file_is_refused(shop):
    commit(shop, {"site/example.txt": POINTER, "site/logo.png": "image"})
    commit(shop, {".gitattributes": "*.png filter=lfs"})
    assert notices(shop) == []

    write(shop, {"site/logo.png": POINTER})
    for case in [(MOUNT,), (BUILD,), ("configs: [logo]", "configs: {logo: {file: site/logo.png}}")]:
        assert "pointers of Git LFS in place of files (site/logo.png)" in refusal(shop, *case)
    shutil.rmtree(shop / ".git")
    assert "site/logo.png" in refusal(shop)


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        (None, "cannot run git"),
        ("echo 'xcrun: error' >&2; exit 1", "xcrun: error"),
        ("printf 'dubious ownership\\n\\tadd safe.directory' >&2; exit 128", "ownership add safe.directory"),
    ],
    ids=["missing", "stub", "failing"],
)
def test_checkout_in_which_git_fails_is_refused_if_anything_is_sent(shop, monkeypatch, script, reason):
    monkeypatch.setenv("PATH", str(shop.parent))
    if script:
        write(shop.parent, {"git": f"#!/bin/sh\n{script}"})
        (shop.parent / "git").chmod(0o755)

    assert reason in refusal(shop) and reason in refusal(shop, BUILD)
    (notice,) = notices(shop, "configs: [a]", "configs: {a: {file: notes/a}}")
    assert reason in notice.text


@pytest.mark.integration
def test_a_checkout_lacks_the_deployed_commit_until_it_is_merged(shop):
    git(shop.parent, "clone", f"file://{shop}", "mine")
    mine = shop.parent / "mine"
    commit(shop, {"fix": "a colleague's"})
    commit(mine, {"feature": "mine"})
    deployed = head_commit(shop)
    assert lacks_commit(mine, deployed)

    git(mine, "fetch")
    assert lacks_commit(mine, deployed)

    git(mine, "pull", "--no-rebase", "--no-edit")
    assert not lacks_commit(mine, deployed)


def test_a_commit_on_another_branch_counts_as_missing_unless_amended_or_cherry_picked(shop):
    git(shop, "switch", "--create", "feature")
    commit(shop, {"feature": "1"})
    first = head_commit(shop)
    write(shop, {"feature": "2"})
    git(shop, "commit", "--all", "--amend", "--no-edit")
    assert not lacks_commit(shop, first)

    amended = head_commit(shop)
    git(shop, "switch", "-")
    commit(shop, {"other": "1"})
    assert lacks_commit(shop, amended)

    git(shop, "cherry-pick", amended)
    assert not lacks_commit(shop, amended)


def test_a_shallow_clone_is_not_reported_as_lacking_older_commits(shop):
    first = head_commit(shop)
    commit(shop, {"a": "2"})
    second = head_commit(shop)
    git(shop.parent, "clone", "--depth=1", f"file://{shop}", "job")
    job = shop.parent / "job"
    commit(shop, {"a": "3"})
    git(job, "fetch", "--depth=1")
    git(job, "checkout", "FETCH_HEAD")

    assert not lacks_commit(job, first) and not lacks_commit(job, second)


def test_an_untracked_project_inside_a_repository_has_no_head_commit(shop):
    write(shop, {"untracked/compose.yaml": ""})

    assert head_commit(shop / "site") and not head_commit(shop / "untracked")
