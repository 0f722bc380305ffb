"""The copies of a project: the team's, from which Swarmlet deploys, and that on Compose's server.

What the team shares reaches each copy by `git pull`, or without git by hand. An ignored file is edited in one
checkout and copied to the server, so other checkouts lack it, or have an older version.
"""

import os
import shutil
import subprocess
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path

from tests.twin.project import IGNORED, SUBMODULE

_SETTINGS = (
    "user.name=test",
    "user.email=test@example.com",
    "maintenance.auto=false",
    "protocol.file.allow=always",
)
_GIT = ("git", *(word for setting in _SETTINGS for word in ("-c", setting)))


@dataclass
class _Copy:
    folder: Path
    files: dict[str, str] = field(default_factory=dict)
    """What it was given. On the server, containers may have changed that."""
    has_submodules: bool = True

    def put(self, files: Mapping[str, str], paths: Iterable[str]) -> None:
        """Makes these paths as they are in `files`."""
        for path in paths:
            if path in files:
                (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
                (self.folder / path).write_text(files[path])
            else:
                (self.folder / path).unlink(missing_ok=True)
        self.note(files, paths)

    def note(self, files: Mapping[str, str], paths: Iterable[str]) -> None:
        for path in paths:
            if path in files:
                self.files[path] = files[path]
            else:
                self.files.pop(path, None)


class Checkouts:
    def __init__(self, directory: Path, name: str, *, has_git: bool = True) -> None:
        self.pulled: set[str] = set()
        """The files that `pull` has changed."""
        self._directory, self._has_git = directory, has_git
        self._files: Mapping[str, str] = {}
        self._submodules: list[str] = []
        self._origin, self._current, self._server = (
            _Copy(directory / place / name) for place in ("origin", "laptop", "server")
        )
        self._other: _Copy | None = None
        for copy in (self._origin, self._current, self._server):
            copy.folder.mkdir(parents=True)
            if has_git:
                _git(copy.folder, "init", "--template=", "--initial-branch=main")

    @property
    def laptop(self) -> Path:
        return self._current.folder

    @property
    def server(self) -> Path:
        return self._server.folder

    def on_laptop(self, data: Set[str]) -> dict[str, str]:
        """The files of the current checkout, but none that `data` lists."""
        return {path: text for path, text in self._current.files.items() if not _is_listed(path, data)}

    def commit(self, files: Mapping[str, str], needed: Set[str] = frozenset()) -> None:
        """Makes the edits that lead to these files. The current checkout also gets the `needed` ones."""
        changed = _changed(self._files, files)
        self._files = files
        ignored = set(filter(_is_ignored, changed))
        self._current.put(files, ignored)
        if self._other:
            self._other.put(files, ignored - files.keys())
        if self._has_git and changed != ignored:
            self._commit_to_origin(changed - ignored)
        self._catch_up(self._current)
        outdated = _changed(self._current.files, files)
        self._current.put(files, [path for path in outdated if _is_listed(path, needed)])

    def pull(self, data: Set[str] = frozenset()) -> None:
        """Runs `git pull` on the server, and copies the edited ignored files, but none that `data` lists.

        A commit wins over what a container wrote into the same file. Files keep their inodes: git makes
        new ones, which a container that mounts a single file would not see until it restarts.
        """
        server = self._server
        changed = _changed(server.files, self._files)
        changed -= {path for path in changed if _is_ignored(path) and _is_listed(path, data)}
        self.pulled |= changed if server.files else set()
        links = {}
        for number, path in enumerate(changed):
            if (server.folder / path).is_file() and not _is_ignored(path):
                links[path] = (server.folder / path).rename(server.folder.parent / str(number))
        self._catch_up(server)
        for path, link in links.items():
            if path in self._files:
                link.write_bytes((server.folder / path).read_bytes())
                link.replace(server.folder / path)
        server.put(self._files, set(filter(_is_ignored, changed)))

    def clone(self, *, is_shallow: bool = False) -> None:
        """The team goes on in a fresh clone, which has no ignored files.

        A shallow one is as CI makes it: with one commit, and without submodules.
        """
        folder = Path(f"{self.laptop.parent}-clone", self.laptop.name)
        self._current = _Copy(folder, has_submodules=not is_shallow)
        if self._has_git:
            flag = "--depth=1" if is_shallow else "--recurse-submodules"
            _git(self._directory, "clone", "--template=", flag, self._origin.folder.as_uri(), str(folder))
            self._current.files = dict(self._origin.files)
        self._catch_up(self._current)

    def switch(self) -> None:
        """A colleague pulls and goes on. The first time, that is in a copy of the current checkout."""
        if self._other is None:
            folder = self._directory / "colleague" / self.laptop.name
            shutil.copytree(self.laptop, folder, symlinks=True)
            self._other = _Copy(folder, dict(self._current.files), self._current.has_submodules)
        self._current, self._other = self._other, self._current
        self._catch_up(self._current)

    def tidy(self, path: str) -> None:
        """Removes an ignored file from the current checkout alone."""
        if _is_ignored(path):
            self._current.put({}, [path])

    def complete(self) -> None:
        """Gives the current checkout the submodules and the ignored files that it lacks."""
        current = self._current
        if self._submodules and not current.has_submodules:
            _git(current.folder, "submodule", "update", "--init")
        current.has_submodules = True
        current.put(self._files, self._files.keys() - current.files.keys())

    def rename(self, name: str) -> None:
        """Renames the folders, and so the project."""
        for copy in filter(None, (self._current, self._other, self._server)):
            copy.folder = copy.folder.rename(copy.folder.with_name(name))

    def _commit_to_origin(self, changed: Set[str]) -> None:
        origin = self._origin.folder
        self._origin.put(self._files, changed)
        for submodule in filter(None, set(map(_submodule_of, changed))):
            if submodule not in self._submodules:
                self._submodules.append(submodule)
                _git(origin / submodule, "init", "--template=", "--initial-branch=main")
            _commit(origin / submodule)
        if self._submodules:
            sections = (f'[submodule "{p}"]\npath = {p}\nurl = {origin / p}\n' for p in self._submodules)
            (origin / ".gitmodules").write_text("# git-0\n" + "".join(sections))
        _commit(origin)

    def _catch_up(self, copy: _Copy) -> None:
        """Gives it what the team shares."""
        changed = {path for path in _changed(copy.files, self._files) if not _is_ignored(path)}
        if not self._has_git:
            copy.put(self._files, changed)
        elif changed:
            _git(
                copy.folder, "pull", "--ff-only", "--no-recurse-submodules", str(self._origin.folder), "main"
            )
            if copy.has_submodules and any(map(_submodule_of, changed)):
                _git(copy.folder, "submodule", "update", "--init")
            copy.note(self._files, changed)


def _changed(old: Mapping[str, str], new: Mapping[str, str]) -> set[str]:
    return {path for path in {*old, *new} if old.get(path) != new.get(path)}


def _is_ignored(path: str) -> bool:
    return any(fnmatch(Path(path).name, pattern) for pattern in IGNORED)


def _is_listed(path: str, entries: Set[str]) -> bool:
    return any(fnmatch(path, entry) or path.startswith(f"{entry}/") for entry in entries)


def _submodule_of(path: str) -> str:
    folder = Path(path).parent
    return str(folder) if folder.name == SUBMODULE else ""


def _commit(folder: Path) -> None:
    _git(folder, "add", "--all")
    _git(folder, "commit", "--allow-empty", "--message=Edit")


def _git(folder: Path, *words: str) -> None:
    environment = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
    done = subprocess.run([*_GIT, *words], cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, f"git {' '.join(words)}: {done.stderr}"
