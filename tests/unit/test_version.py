"""Builds can be told apart, and pip knows which is newer."""

import shutil
import subprocess

import pytest
from packaging.version import Version

from swarmlet.version import RELEASE, find

needs_git = pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")


def git(root, *arguments):
    settings = ("-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false")
    return subprocess.check_output(["git", "-C", root, *settings, *arguments], text=True).strip()


def commit(root):
    git(root, "commit", "--quiet", "--allow-empty", "--message", "change")
    return git(root, "rev-parse", "HEAD")[:7]


@pytest.mark.integration
@needs_git
def test_version_grows_with_each_commit(tmp_path):
    git(tmp_path, "init", "--quiet")
    versions = [Version("0.1.0"), Version(RELEASE)]

    for _ in range(11):
        last = commit(tmp_path)
        versions.append(Version(find(tmp_path)))

    assert versions == sorted(set(versions))
    assert str(versions[-1]) == f"{RELEASE}+11.g{last}"


@needs_git
def test_shallow_clone_names_its_commit_without_a_wrong_count(tmp_path):
    git(tmp_path, "init", "--quiet")
    commit(tmp_path)
    last = commit(tmp_path)
    git(tmp_path, "clone", "--quiet", "--depth=1", tmp_path.as_uri(), "shallow")

    assert find(tmp_path / "shallow") == f"{RELEASE}+g{last}"


@needs_git
def test_copy_inside_another_repository_has_the_release_as_its_version(tmp_path):
    git(tmp_path, "init", "--quiet")
    commit(tmp_path)
    (tmp_path / "copy").mkdir()

    assert find(tmp_path / "copy") == RELEASE
