"""Read-only git queries about the files and commits of a project's checkout."""

import hashlib
import os
import re
import subprocess
import tempfile
import unicodedata
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

SUBMODULE_MODE = "160000"
_DROPPED_VARIABLES = (
    *("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE"),
    *("GIT_CEILING_DIRECTORIES", "GIT_LITERAL_PATHSPECS"),
)
"""They would make git answer for another repository than the folder's, as in a hook, or for none."""
_PREDICATE_COMMANDS = ("check-ignore", "merge-base", "rev-parse")
"""The commands whose status 1 says that nothing has matched."""
_MESSAGE_CHARACTERS_MAX = 500


class GitFailed(Exception):
    """Git failed or could not be run in a checkout. The message is the reason."""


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
        tracked_paths = {path for path, data in contents.items() if blob_ids(data) & blobs.get(path, set())}
        return tracked_paths - {self.folder / name for name in ignored}


def committed_blobs(folder: Path) -> dict[Path, set[str]]:
    """Returns the ids of all contents that each file in the folder has had in a commit. Raises GitFailed."""
    options = ("--raw", "--no-abbrev", "--no-renames", "--relative", "--format=", "--no-show-signature")
    words = _git(folder, "log", "-z", "--root", *options, "--", ".")
    blobs: dict[Path, set[str]] = {}
    for change, name in zip(words[::2], words[1::2], strict=False):
        blobs.setdefault(folder / name, set()).update(change.split()[2:4])
    for submodule in _submodules(folder):
        blobs |= committed_blobs(submodule)
    return blobs


def dropped_files(folder: Path, history: Mapping[Path, set[str]]) -> set[Path]:
    """Returns the files of `history` that are now neither on disk, tracked nor ignored. Raises GitFailed."""
    tracked = {folder / name for name in _git(folder, "ls-files", "-z")}
    gone = {path for path in history.keys() - tracked if not os.path.lexists(path)}
    dropped = set()
    for submodule in _submodules(folder):
        inner = {path: history[path] for path in gone if submodule in path.parents}
        dropped |= dropped_files(submodule, inner)
        gone -= inner.keys()
    names = b"\0".join(os.fsencode(path.relative_to(folder)) for path in gone)
    ignored = _git(folder, "check-ignore", "-z", "--stdin", stdin=names) if gone else ()
    return dropped | (gone - {folder / name for name in ignored})


def _submodules(folder: Path) -> list[Path]:
    """Returns the checked-out submodules in the folder. Raises GitFailed."""
    entries = (line.partition("\t") for line in _git(folder, "ls-files", "-z", "--stage"))
    paths = (folder / name for details, _, name in entries if details.startswith(SUBMODULE_MODE))
    return [path for path in paths if path != folder and os.path.lexists(path / ".git")]


def parse_index(data: bytes) -> dict[str, tuple[str, str]]:
    """Returns the mode and the id of each entry in another computer's index file. Raises GitFailed."""
    # The file ends with a checksum by its repository's hash, or with as many zeros under `index.skipHash`.
    is_sha256 = data[-32:] in (hashlib.sha256(data[:-32]).digest(), bytes(32))
    with tempfile.TemporaryDirectory() as name:
        # Not --object-format, which git before 2.28 does not know.
        _git(Path(name), "init", "--quiet", GIT_DEFAULT_HASH="sha256" if is_sha256 else "sha1")
        Path(name, ".git/index").write_bytes(data)
        lines = [line.partition("\t") for line in _git(Path(name), "ls-files", "-z", "--stage")]
    return {path: (details.split()[0], details.split()[1]) for details, _, path in lines}


def find_checkout(folder: Path, project: Path) -> Checkout | None:
    """Returns what git tracks in the folder. Raises GitFailed.

    Returns None if no repository tracks anything in the folder or in its project.
    """
    repository = repository_of(folder)
    if repository is None or not folder.is_dir():
        return None
    files = frozenset(folder / name for name in _git(folder, "ls-files", "-z", "--recurse-submodules"))
    # A repository further up, such as one of the home folder, may have nothing to do with the project.
    if not files and not (repository == repository_of(project) and _git(project, "ls-files", "-z")):
        return None
    return Checkout(folder, files, frozenset(parent for file in files for parent in file.parents))


def is_ignored(file: Path) -> bool:
    """Whether git ignores the file; False if git cannot say."""
    with suppress(GitFailed):
        return repository_of(file.parent) is not None and bool(
            _git(file.parent, "check-ignore", "--", file.name)
        )
    return False


def head_commit(folder: Path) -> str:
    """Returns the commit that is checked out; empty if git cannot say, or tracks nothing in the folder."""
    with suppress(GitFailed, OSError):
        if repository_of(folder) is not None and _git(folder, "ls-files", "-z"):
            return _git_text(folder, "rev-parse", "--verify", "--quiet", "HEAD")
    return ""


def lacks_commit(folder: Path, commit: str) -> bool:
    """Whether what is checked out lacks the changes of the commit; False if git cannot say.

    A commit that was amended or rebased in this checkout does not count.
    """
    with suppress(GitFailed):
        if not has_commit(folder, commit):
            return not is_shallow(folder)
        if is_shallow(folder) and not _git_text(folder, "merge-base", "HEAD", commit):
            return False
        if not _git_text(
            folder, "rev-list", "-n1", "--cherry-pick", "--right-only", f"HEAD...{commit}", "--"
        ):
            return False
        is_later = bool(_git_text(folder, "rev-list", "-n1", "--ancestry-path", f"HEAD..{commit}", "--"))
        return is_later or not _was_rewritten(folder, commit)
    return False


def has_commit(folder: Path, commit: str) -> bool:
    """Whether the repository has the commit, on any branch. Raises GitFailed."""
    is_id = re.fullmatch("[0-9a-f]+", commit)
    return bool(is_id and _git_text(folder, "rev-parse", "--verify", "--quiet", f"{commit}^{{commit}}"))


def is_shallow(folder: Path) -> bool:
    """Whether the repository has only a part of its history. Raises GitFailed."""
    return _git_text(folder, "rev-parse", "--is-shallow-repository") != "false"


def _was_rewritten(folder: Path, commit: str) -> bool:
    """Whether the present branch has once been at the commit, and no branch or tag has it now."""
    branch = _git_text(folder, "rev-parse", "--symbolic-full-name", "HEAD")
    if commit not in _git_text(folder, "rev-list", "--walk-reflogs", branch, "--").split():
        return False
    return not _git_text(
        folder, "for-each-ref", "--contains", commit, "refs/heads", "refs/remotes", "refs/tags"
    )


class IndexEntry(NamedTuple):
    path: Path
    commit: str
    """A submodule's recorded commit; empty for a file."""
    is_skipped: bool
    """Whether git leaves it out of the working tree, as in a sparse checkout."""


def read_index(repository: Path) -> list[IndexEntry]:
    """Returns the entries of the repository's index, without those of its submodules. Raises GitFailed."""
    entries = {}
    for line in _git(repository, "ls-files", "-z", "-t", "--stage"):
        details, _, name = line.partition("\t")
        tag, mode, object_id, _ = details.split()
        entries[name] = IndexEntry(repository / name, object_id if mode == SUBMODULE_MODE else "", tag == "S")
    return [*entries.values()]


def files_of_lfs(repository: Path) -> set[Path]:
    """Returns the files that the repository keeps in Git LFS. Raises GitFailed."""
    return {repository / name for name in _git(repository, "ls-files", "-z", "--", ":(attr:filter=lfs)")}


def repository_of(folder: Path) -> Path | None:
    """Returns the nearest folder with `.git` around the path, which need not exist."""
    real = folder.resolve()
    return next((parent for parent in (real, *real.parents) if os.path.lexists(parent / ".git")), None)


def blob_ids(data: bytes) -> set[str]:
    """Returns the SHA-1 and SHA-256 object ids that git would give the data."""
    blob = b"blob %d\0%b" % (len(data), data)
    return {hashlib.sha1(blob, usedforsecurity=False).hexdigest(), hashlib.sha256(blob).hexdigest()}


def _git_text(folder: Path, *arguments: str) -> str:
    return "".join(_git(folder, *arguments)).strip()


def _git(folder: Path, *arguments: str, stdin: bytes = b"", **extra_variables: str) -> list[str]:
    """Runs git in the folder with extra variables, and returns its output split at NUL. Raises GitFailed."""
    variables = {name: value for name, value in os.environ.items() if name not in _DROPPED_VARIABLES}
    variables.update(extra_variables, GIT_DISCOVERY_ACROSS_FILESYSTEM="1")
    command = ["git", "-C", str(folder), *arguments]
    try:
        done = subprocess.run(command, input=stdin, capture_output=True, env=variables, check=False)
    except OSError as error:
        raise GitFailed(f"cannot run git: {error.strerror}") from None
    is_no_match = done.returncode == 1 and arguments[0] in _PREDICATE_COMMANDS
    if done.returncode and not is_no_match:
        # All lines, since the later ones may have git's advice.
        message = " ".join(done.stderr.decode(errors="replace").split())
        raise GitFailed(message[:_MESSAGE_CHARACTERS_MAX] or f"it ends with status {done.returncode}")
    return [os.fsdecode(word) for word in done.stdout.split(b"\0") if word]
