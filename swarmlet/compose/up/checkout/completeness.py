"""Finds what a checkout lacks although git's index lists it, and refuses to send an incomplete one.

A server that deploys with `git pull` keeps its submodules and its files of Git LFS. A default clone of a CI
job has neither, and would remove the deployed files, or replace them by pointers.
"""

import os
import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple

from swarmlet.api.errors import FailedPrecondition
from swarmlet.compose.up.checkout import git
from swarmlet.compose.up.checkout.dockerignore import ignore_rule
from swarmlet.rules.commands.notices import Notice
from swarmlet.rules.data.project_files import PLACEHOLDERS
from swarmlet.util.plurals import first_few

_POINTER = b"version https://git-lfs.github.com/spec/v1"
_NAMES_MAX = 10


class Use(NamedTuple):
    """A file or folder that a deployment sends or builds from."""

    path: Path
    leaves_out: Callable[[Path], bool] = lambda _: False
    """Whether a path, given relative to `path`, is excluded from the deployment."""
    is_context: bool = False
    needs_git: bool = True
    """Whether only git can tell that it is complete."""

    @classmethod
    def without(cls, path: Path, left_out: Set[Path]) -> Use:
        """Returns a Use of `path` that excludes the paths in `left_out` and everything below them."""
        inner = {excluded.relative_to(path) for excluded in left_out if path in excluded.parents}
        return cls(path, lambda relative: not inner.isdisjoint({relative, *relative.parents}))


class _Kind(Enum):
    SUBMODULE = "submodules that are not checked out"
    SPARSE = "files that a sparse checkout leaves out"
    DELETED = "files that git tracks, but that are missing"
    POINTER = "pointers of Git LFS in place of files"
    OUTDATED = "submodules that lack the commit which the project has recorded"


class _Missing(NamedTuple):
    kind: _Kind
    repository: Path
    path: Path


def check_checkout(project: Path, uses: Sequence[Use]) -> list[Notice]:
    """Raises FailedPrecondition if a used path lacks tracked files, submodules or Git LFS content.

    Returns notices about what is missing elsewhere in the project.
    """
    project, uses = _real_path(project), [use._replace(path=_real_path(use.path)) for use in uses]
    scope = {project, *(use.path for use in uses)}
    missing: list[_Missing] = []
    failures: dict[Path, str] = {}
    repositories = sorted({*filter(None, map(git.repository_of, scope))})
    for repository in repositories:
        try:
            entries = [entry for entry in git.read_index(repository) if _overlaps(entry.path, scope)]
            missing += _missing_entries(repository, entries)
            repositories += (
                entry.path
                for entry in entries
                if entry.commit and _has_git(entry.path) and entry.path not in repositories
            )
        except git.GitFailed as error:
            failures[repository] = str(error)
    if git.repository_of(project) is None:
        missing += _pointers_of_export(project, uses)
    needed = [entry for entry in missing if any(_depends(use, entry.path) for use in uses)]
    problems, notices = _describe(needed), list[Notice]()
    for repository, reason in failures.items():
        is_needed = any(use.needs_git and _depends(use, repository) for use in uses)
        (problems if is_needed else notices).append(_describe_failure(repository, reason))
    if problems:
        lines = [f"{problem.text}\n  {problem.remedy}" for problem in problems]
        if any(use.is_context and _depends(use, entry.path) for use in uses for entry in needed):
            lines.append("What a build does not need can also be listed in its .dockerignore")
        raise FailedPrecondition("\n".join([*lines, "Nothing was changed"]))
    unused = (entry for entry in missing if entry.path.is_relative_to(project))
    return [*notices, *_describe(unused)]


def build_uses(builds: Mapping[str, Mapping[str, Any]]) -> Iterator[Use]:
    """Yields a Use for each local build context, with the exclusions of its `.dockerignore`."""
    for build in builds.values():
        dockerfile = Path(build["context"], build.get("dockerfile") or "Dockerfile")
        for context in map(Path, (build["context"], *build.get("additional_contexts", {}).values())):
            if context.is_absolute():
                ignore_files = (
                    [Path(f"{dockerfile}.dockerignore")] if context == Path(build["context"]) else []
                )
                yield Use(context, ignore_rule([*ignore_files, context / ".dockerignore"]), is_context=True)


def _missing_entries(repository: Path, entries: Sequence[git.IndexEntry]) -> Iterator[_Missing]:
    """Yields the index entries that are absent, outdated or only LFS pointers on disk. Raises GitFailed."""
    lfs_files = git.files_of_lfs(repository) if entries else set()
    for path, commit, is_skipped in entries:
        is_absent = _is_absent(path)
        if is_absent and is_skipped:
            yield _Missing(_Kind.SPARSE, repository, path)
        elif commit and not _has_git(path):
            yield _Missing(_Kind.SUBMODULE, repository, path)
        elif commit and git.head_commit(path) != commit and git.lacks_commit(path, commit):
            yield _Missing(_Kind.OUTDATED, repository, path)
        elif is_absent and path.name not in PLACEHOLDERS:
            yield _Missing(_Kind.DELETED, repository, path)
        elif path in lfs_files and _is_lfs_pointer(path):
            yield _Missing(_Kind.POINTER, repository, path)


def _pointers_of_export(project: Path, uses: Sequence[Use]) -> Iterator[_Missing]:
    """Yields the Git LFS pointers in a project without a repository, such as a downloaded archive."""
    with suppress(OSError):
        if b"filter=lfs" in (project / ".gitattributes").read_bytes():
            paths = {path for use in uses for path in (use.path, *use.path.rglob("*"))}
            yield from (_Missing(_Kind.POINTER, project, path) for path in paths if _is_lfs_pointer(path))


def _real_path(path: Path) -> Path:
    return Path(os.path.realpath(path))


def _overlaps(path: Path, others: Iterable[Path]) -> bool:
    """Whether the path equals, contains or lies within one of the others."""
    # Compares strings for speed, since this runs for every file of a repository.
    prefix = f"{path}/"
    return any(prefix.startswith(f"{other}/") or str(other).startswith(prefix) for other in others)


def _depends(use: Use, path: Path) -> bool:
    """Whether the use needs the path: as its own path, a parent, or content that is not excluded."""
    if use.path.is_relative_to(path):
        return True
    return path.is_relative_to(use.path) and not use.leaves_out(path.relative_to(use.path))


def _has_git(folder: Path) -> bool:
    return os.path.lexists(folder / ".git")


def _is_absent(path: Path) -> bool:
    try:
        path.lstat()
    except OSError as error:
        # A folder that only a database's user may read has its files all the same.
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return False


def _is_lfs_pointer(path: Path) -> bool:
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as stream:
                return stream.read(len(_POINTER)) == _POINTER
    return False


def _describe(missing: Iterable[_Missing]) -> list[Notice]:
    """Returns one notice, with its remedy, for each kind of missing entry in each repository."""
    groups: dict[tuple[_Kind, Path], list[Path]] = {}
    for kind, repository, path in missing:
        groups.setdefault((kind, repository), []).append(path)
    notices = []
    for (kind, repository), paths in groups.items():
        is_of_files = kind in (_Kind.DELETED, _Kind.SPARSE)
        missing_paths = sorted({_outermost_absent(path) if is_of_files else path for path in paths})
        names = first_few([os.path.relpath(path) for path in missing_paths], _NAMES_MAX)
        text = f"this checkout is incomplete: it has {kind.value} ({names})"
        notices.append(Notice(text, _remedy(kind, repository, missing_paths)))
    return notices


def _outermost_absent(path: Path) -> Path:
    """Returns the highest missing folder above the path, or else the path. A link counts as present."""
    return _outermost_absent(path.parent) if _is_absent(path.parent) else path


def _remedy(kind: _Kind, repository: Path, paths: Sequence[Path]) -> str:
    """Returns advice with the git commands that restore the missing paths."""
    names = [str(path.relative_to(repository)) for path in paths]
    command = (
        "git" if repository == _real_path(Path()) else shlex.join(["git", "-C", os.path.relpath(repository)])
    )
    if kind is _Kind.SPARSE:
        return f'Run "{command} sparse-checkout disable"'
    if kind is _Kind.POINTER and not _has_git(repository):
        return "Deploy from a clone that was made with Git LFS installed"
    if kind is _Kind.POINTER:
        return f'Install Git LFS, and run "{command} lfs install --local" and "{command} lfs pull"'
    # Otherwise a name such as [id].js would stand for other files too.
    command += " --literal-pathspecs" if any(re.search(r"^:|[*?[\\]", name) for name in names) else ""
    quoted_names = shlex.join(names)
    if kind is _Kind.DELETED:
        return (
            f'If you have deleted them on purpose, tell git with "{command} rm -r -- {quoted_names}". '
            f'Otherwise run "{command} restore -- {quoted_names}"'
        )
    update = f'Run "{command} submodule update --init --recursive --checkout -- {quoted_names}"'
    alternative = "git rm" if kind is _Kind.SUBMODULE else "git add"
    return f'{update}. If you want it as it is, tell git with "{alternative}"'


def _describe_failure(repository: Path, reason: str) -> Notice:
    folder = os.path.relpath(repository / ".git")
    return Notice(
        f"git fails, although {folder} exists, so this checkout may be incomplete: {reason}",
        "Make git work here, and run the command again",
    )
