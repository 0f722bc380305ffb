"""Asks git which files of a folder belong to the project. Only reads."""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import unicodedata
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

_OF_A_HOOK = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE")
"""In a hook they may be relative, or name another repository than the folder's."""


class GitFailed(Exception):
    """The folder is in a checkout, but git does not answer. The text is the reason."""


@dataclass(frozen=True)
class Checkout:
    """What git tracks in one folder."""

    folder: Path
    files: frozenset[Path]
    parents: frozenset[Path]

    def tracks(self, path: Path) -> bool:
        """Whether git tracks the file, or a file in the folder."""
        # A Mac's file system may list another form of an accented name than git does.
        forms = {path, Path(unicodedata.normalize("NFC", str(path)))}
        return not (forms.isdisjoint(self.files) and forms.isdisjoint(self.parents))

    def once_tracked(self, contents: Mapping[Path, bytes]) -> set[Path]:
        """Those of the files that a commit had with this content, and that git does not ignore now.

        A shallow clone knows fewer.
        """
        if not contents:
            return set()
        names = b"\0".join(os.fsencode(path.relative_to(self.folder)) for path in contents)
        try:
            blobs = committed_blobs(self.folder)
            ignored = _git(self.folder, "check-ignore", "-z", "--stdin", stdin=names)
        except GitFailed:
            return set()
        found = {path for path, data in contents.items() if blob_ids(data) & blobs.get(path, set())}
        return found - {self.folder / name for name in ignored}


def committed_blobs(folder: Path) -> dict[Path, set[str]]:
    """Returns the ids of all contents that each file in the folder has had in a commit. Raises GitFailed."""
    options = ("--raw", "--no-abbrev", "--no-renames", "--relative", "--format=", "--no-show-signature")
    words = _git(folder, "log", "-z", *options, "--", ".")
    blobs: dict[Path, set[str]] = {}
    for change, name in zip(words[::2], words[1::2], strict=False):
        blobs.setdefault(folder / name, set()).update(change.split()[2:4])
    return blobs


def find_checkout(folder: Path, project: Path) -> Checkout | None:
    """Returns None if no repository tracks anything of the folder or of its project. Raises GitFailed."""
    repository = _repository(folder)
    if repository is None or not folder.is_dir():
        return None
    files = frozenset(folder / name for name in _git(folder, "ls-files", "-z", "--recurse-submodules"))
    # A repository further up, such as one of the home folder, may have nothing to do with the project.
    if not files and not (repository == _repository(project) and _git(project, "ls-files", "-z")):
        return None
    return Checkout(folder, files, frozenset(parent for file in files for parent in file.parents))


def head_commit(folder: Path) -> str:
    """Returns the commit that is checked out; empty if git cannot say."""
    with suppress(GitFailed, OSError):
        if _repository(folder) is not None:
            return "".join(_git(folder, "rev-parse", "--verify", "--quiet", "HEAD")).strip()
    return ""


def is_behind(folder: Path, commit: str) -> bool:
    """Whether the commit comes after the one that is checked out, or this repository has never seen it.

    One on another branch, or one that was amended, does not count. A shallow clone cannot tell.
    """
    if not re.fullmatch("[0-9a-f]+", commit):
        return False
    with suppress(GitFailed):
        if not _git(folder, "rev-parse", "--verify", "--quiet", f"{commit}^{{commit}}"):
            return "".join(_git(folder, "rev-parse", "--is-shallow-repository")).strip() == "false"
        return bool(_git(folder, "rev-list", "--max-count=1", "--ancestry-path", f"HEAD..{commit}"))
    return False


def _repository(folder: Path) -> Path | None:
    real = folder.resolve()
    return next((each for each in (real, *real.parents) if os.path.lexists(each / ".git")), None)


def blob_ids(data: bytes) -> set[str]:
    blob = b"blob %d\0%b" % (len(data), data)
    return {hashlib.sha1(blob, usedforsecurity=False).hexdigest(), hashlib.sha256(blob).hexdigest()}


def _git(folder: Path, *arguments: str, stdin: bytes = b"") -> list[str]:
    """Returns the words of the output. Status 1 is no failure: it says that nothing has matched."""
    variables = {name: value for name, value in os.environ.items() if name not in _OF_A_HOOK}
    command = ["git", "-C", str(folder), *arguments]
    try:
        done = subprocess.run(command, input=stdin, capture_output=True, env=variables, check=False)
    except OSError as error:
        raise GitFailed(f"cannot run git: {error.strerror}") from None
    if done.returncode not in (0, 1):
        raise GitFailed(done.stderr.decode(errors="replace").strip().partition("\n")[0])
    return [os.fsdecode(word) for word in done.stdout.split(b"\0") if word]
