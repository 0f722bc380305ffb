"""The two checkouts of a project: the owner's, from which Swarmlet deploys, and that on Compose's server."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping
from fnmatch import fnmatch
from pathlib import Path

from tests.twin.project import IGNORED

_GIT = ("git", "-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "gc.auto=0")


class Checkouts:
    def __init__(self, directory: Path, name: str) -> None:
        self.laptop, self.server = directory / "laptop" / name, directory / "server" / name
        self.pulled: set[str] = set()
        """The names of the files that `pull` has changed."""
        self._files: Mapping[str, str] = {}
        self._on_server: Mapping[str, str] = {}
        for folder in (self.laptop, self.server):
            folder.mkdir(parents=True)
            _git(folder, "init", "--initial-branch=main")

    def commit(self, files: Mapping[str, str]) -> None:
        """Makes the edits in the owner's checkout that lead to these files."""
        if changed := _changed(self._files, files):
            for path in changed:
                _put(self.laptop / path, files.get(path))
            _git(self.laptop, "add", "--all")
            _git(self.laptop, "commit", "--allow-empty", "--message=Edit")
        self._files = files

    def pull(self) -> None:
        """Runs `git pull` on the server, and copies the ignored files that were edited.

        A commit wins over what a container wrote into the same file. Files keep their inodes: git makes
        new ones, which a container that mounts a single file would not see until it restarts.
        """
        changed = _changed(self._on_server, self._files)
        if not changed:
            return
        tracked = [path for path in changed if not _is_ignored(path)]
        links = {}
        for number, path in enumerate(tracked):
            if (self.server / path).is_file():
                links[path] = (self.server / path).rename(self.server.parent / str(number))
        _git(self.server, "pull", "--ff-only", str(self.laptop), "main")
        for path, link in links.items():
            if path in self._files:
                link.write_bytes((self.server / path).read_bytes())
                link.replace(self.server / path)
        for path in changed - set(tracked):
            _put(self.server / path, self._files.get(path))
        self.pulled |= {Path(path).name for path in changed} if self._on_server else set()
        self._on_server = self._files

    def clone(self) -> None:
        """The owner goes on in a fresh clone, and brings only `.env` along."""
        old, self.laptop = self.laptop, Path(f"{self.laptop.parent}-clone", self.laptop.name)
        _git(old, "clone", str(old), str(self.laptop))
        _put(self.laptop / ".env", self._files.get(".env"))

    def rename(self, name: str) -> None:
        """Renames both folders, and so the project."""
        self.laptop = self.laptop.rename(self.laptop.with_name(name))
        self.server = self.server.rename(self.server.with_name(name))


def _changed(old: Mapping[str, str], new: Mapping[str, str]) -> set[str]:
    return {path for path in {*old, *new} if old.get(path) != new.get(path)}


def _is_ignored(path: str) -> bool:
    return any(fnmatch(Path(path).name, pattern) for pattern in IGNORED)


def _put(path: Path, text: str | None) -> None:
    if text is None:
        path.unlink(missing_ok=True)
    else:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def _git(folder: Path, *words: str) -> None:
    environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
    done = subprocess.run([*_GIT, *words], cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, f"git {' '.join(words)}: {done.stderr}"
