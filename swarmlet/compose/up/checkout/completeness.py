"""Finds what a checkout lacks although git's index lists it, and refuses to send an incomplete one.

A server that deploys with `git pull` keeps its submodules and its files of Git LFS. A default clone of a CI
job has neither, and would remove the deployed files, or replace them by pointers.
"""

from __future__ import annotations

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
    """Whether that is not true of a path in it, which is given relative to it."""
    is_context: bool = False
    needs_git: bool = True
    """Whether only git can tell that it is complete."""

    @classmethod
    def without(cls, path: Path, left_out: Set[Path]) -> Use:
        inner = {each.relative_to(path) for each in left_out if path in each.parents}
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
    """Raises FailedPrecondition if the uses are incomplete. Returns notices about the rest of the project."""
    project, uses = _real(project), [use._replace(path=_real(use.path)) for use in uses]
    scope = {project, *(use.path for use in uses)}
    missing: list[_Missing] = []
    failures: dict[Path, str] = {}
    left = sorted({*filter(None, map(git.repository_of, scope))})
    for repository in left:
        try:
            entries = [each for each in git.read_index(repository) if _overlaps(each.path, scope)]
            missing += _missing_entries(repository, entries)
            left += (e.path for e in entries if e.commit and _has_git(e.path) and e.path not in left)
        except git.GitFailed as error:
            failures[repository] = str(error)
    if git.repository_of(project) is None:
        missing += _pointers_of_export(project, uses)
    needed = [each for each in missing if any(_depends(use, each.path) for use in uses)]
    problems, notices = _describe(needed), list[Notice]()
    for repository, reason in failures.items():
        is_needed = any(use.needs_git and _depends(use, repository) for use in uses)
        (problems if is_needed else notices).append(_describe_failure(repository, reason))
    if problems:
        lines = [f"{problem.text}\n  {problem.remedy}" for problem in problems]
        if any(use.is_context and _depends(use, each.path) for use in uses for each in needed):
            lines.append("What a build does not need can also be listed in its .dockerignore")
        raise FailedPrecondition("\n".join([*lines, "Nothing was changed"]))
    unused = (each for each in missing if each.path.is_relative_to(project))
    return [*notices, *_describe(unused)]


def build_uses(builds: Mapping[str, Mapping[str, Any]]) -> Iterator[Use]:
    """Yields the contexts of the builds that are folders of this computer."""
    for build in builds.values():
        dockerfile = Path(build["context"], build.get("dockerfile") or "Dockerfile")
        for context in map(Path, (build["context"], *build.get("additional_contexts", {}).values())):
            if context.is_absolute():
                own = [Path(f"{dockerfile}.dockerignore")] if context == Path(build["context"]) else []
                yield Use(context, ignore_rule([*own, context / ".dockerignore"]), is_context=True)


def _missing_entries(repository: Path, entries: Sequence[git.IndexEntry]) -> Iterator[_Missing]:
    """Raises GitFailed."""
    of_lfs = git.files_of_lfs(repository) if entries else set()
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
        elif path in of_lfs and _is_pointer(path):
            yield _Missing(_Kind.POINTER, repository, path)


def _pointers_of_export(project: Path, uses: Sequence[Use]) -> Iterator[_Missing]:
    """Yields the pointers of a project without git, such as a downloaded archive, that has used Git LFS."""
    with suppress(OSError):
        if b"filter=lfs" in (project / ".gitattributes").read_bytes():
            paths = {path for use in uses for path in (use.path, *use.path.rglob("*"))}
            yield from (_Missing(_Kind.POINTER, project, path) for path in paths if _is_pointer(path))


def _real(path: Path) -> Path:
    return Path(os.path.realpath(path))


def _overlaps(path: Path, others: Iterable[Path]) -> bool:
    # As texts, since this is asked for every file of a repository.
    own = f"{path}/"
    return any(own.startswith(f"{other}/") or str(other).startswith(own) for other in others)


def _depends(use: Use, path: Path) -> bool:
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


def _is_pointer(path: Path) -> bool:
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as stream:
                return stream.read(len(_POINTER)) == _POINTER
    return False


# ---- words


def _describe(missing: Iterable[_Missing]) -> list[Notice]:
    groups: dict[tuple[_Kind, Path], list[Path]] = {}
    for kind, repository, path in missing:
        groups.setdefault((kind, repository), []).append(path)
    notices = []
    for (kind, repository), paths in groups.items():
        is_of_files = kind in (_Kind.DELETED, _Kind.SPARSE)
        found = sorted({_outermost_absent(path) if is_of_files else path for path in paths})
        names = first_few([os.path.relpath(path) for path in found], _NAMES_MAX)
        text = f"this checkout is incomplete: it has {kind.value} ({names})"
        notices.append(Notice(text, _remedy(kind, repository, found)))
    return notices


def _outermost_absent(path: Path) -> Path:
    """The file, or its folder if that is gone too. A link in place of a folder ends the search."""
    return _outermost_absent(path.parent) if _is_absent(path.parent) else path


def _remedy(kind: _Kind, repository: Path, paths: Sequence[Path]) -> str:
    names = [str(path.relative_to(repository)) for path in paths]
    command = "git" if repository == _real(Path()) else shlex.join(["git", "-C", os.path.relpath(repository)])
    if kind is _Kind.SPARSE:
        return f'Run "{command} sparse-checkout disable"'
    if kind is _Kind.POINTER and not _has_git(repository):
        return "Deploy from a clone that was made with Git LFS installed"
    if kind is _Kind.POINTER:
        return f'Install Git LFS, and run "{command} lfs install --local" and "{command} lfs pull"'
    # Otherwise a name such as [id].js would stand for other files too.
    command += " --literal-pathspecs" if any(re.search(r"^:|[*?[\\]", name) for name in names) else ""
    listed = shlex.join(names)
    if kind is _Kind.DELETED:
        return (
            f'If you have deleted them on purpose, tell git with "{command} rm -r -- {listed}". '
            f'Otherwise run "{command} restore -- {listed}"'
        )
    update = f'Run "{command} submodule update --init --recursive --checkout -- {listed}"'
    way = "git rm" if kind is _Kind.SUBMODULE else "git add"
    return f'{update}. If you want it as it is, tell git with "{way}"'


def _describe_failure(repository: Path, reason: str) -> Notice:
    folder = os.path.relpath(repository / ".git")
    return Notice(
        f"git fails, although {folder} exists, so this checkout may be incomplete: {reason}",
        "Make git work here, and run the command again",
    )
