"""Decides which files of a mounted folder a deployment sends, keeps and removes.

With Docker Compose a deployment is `git pull`, which leaves alone what git does not track. Here the checkout
is on another computer, which has untracked files of its own. So:

- What git tracks is sent, and removed once the project drops it.
- Other files are sent too, as a build's output or `.env` must be, unless they look like this computer's data.
- A deployed file that git did not track goes into the next archive even if this checkout lacks it. So it is
  also there for new replicas, after a failover, and on nodes of older versions.
- Without git, a dropped file is removed and named, unless it may be data.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import suppress
from pathlib import Path

from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.up import folders
from swarmlet.compose.up.archive import Archive, Member, pack, read_archive, read_member
from swarmlet.compose.up.kinds import Kind
from swarmlet.compose.up.sources import Sources
from swarmlet.rules.project_files import BYTECODE, PLACEHOLDERS, TRACKED, UNTRACKED
from swarmlet.util.plurals import counted

REMOVE_FLAG = "--remove-untracked"
HOW_TO_IMPORT = '"swarmlet compose import" brings the data from where Docker Compose ran'
NAMES_MAX = 50
_LIBRARIES = frozenset({"node_modules", "vendor", "site-packages"})
"""Their folders named `data`, and their databases, are parts of programs."""


class Contents:
    """Of one mounted folder. Methods raise CannotSend and OSError."""

    def __init__(self, sources: Sources, source: Path, hidden: Set[Path], deployed: Sequence[bytes]) -> None:
        """`hidden` are the subfolders that other mounts cover; `deployed` the archives that services use."""
        self._sources, self._source, self._hidden = sources, source, hidden
        self._checkout = sources.checkout(source)
        self._deployed = {data: each for data in deployed if (each := read_archive(data, source))}
        self._before = {path: m for each in self._deployed.values() for path, m in each.members.items()}
        has_writer = any(not mount.get("read_only") for _, mount in sources.uses(source))
        self._may_have_data = has_writer or sources.kinds[source] is Kind.FOLDER
        self._is_data_mount = sources.is_named_as_data(source)
        unmarked = (
            path for path, member in self._before.items() if _is_file(path, member) and not member.git
        )
        self._sent_without_git = {parent for path in unmarked for parent in path.parents}
        if not self._deployed and sources.was_sent(source):
            self._sent_without_git.add(source)
        self._withheld: set[Path] = set()
        self._kept: list[Path] = []
        self._removed: list[Path] = []
        self._untracked: set[Path] = set()
        self.databases: set[Path] = set()
        """Those in the archive."""
        self.edited: list[Path] = []
        """The files that the archive adds to the deployed ones, changes or removes."""

    def list_entries(self) -> list[folders.Entry]:
        """What this checkout has to send."""
        return folders.list_entries(self._source, self._hidden, self._withholds)

    def pack(self, entries: Sequence[folders.Entry], *, is_blind: bool, removes_untracked: bool) -> bytes:
        """Packs the entries, and the deployed files that must stay.

        `is_blind` says that a volume has files of the project, although no service has an archive of them.
        """
        members = {entry[0]: self._marked(entry[0], read_member(entry)) for entry in entries}
        self._untracked = {
            self._topmost(p) for p, m in members.items() if m.git == UNTRACKED and _is_file(p, m)
        }
        if self._deployed and self._checkout:
            # A folder that appears here with local data is no change of the project.
            needed = {*self._before, *(path.parent for path in members)}
            members = {p: m for p, m in members.items() if p in needed or p not in self._withheld}
        self._carry_over(members, removes_untracked=removes_untracked)
        self.edited = [
            path
            for path in {*members, *self._before}
            if _content(members.get(path)) != _content(self._before.get(path))
        ]
        self.databases = {path for path, each in members.items() if folders.begins_database(path, each.data)}
        for data, archive in self._deployed.items():
            # A commit alone, or an upgrade of Swarmlet, must not replace the tasks.
            if _is_as_good(archive.members, members):
                return data
        generation = next((each.generation for each in self._deployed.values()), "")
        return pack(Archive(members, os.urandom(8).hex() if is_blind else generation))

    def describe_untracked(self) -> str:
        """Continues the mount's line."""
        return (
            f", with what git does not track ({self._names(self._untracked, 10)})" if self._untracked else ""
        )

    def notices(self) -> Iterator[str]:
        """Yields what a deployment does not do as the checkout suggests, and what it removes."""
        if self._withheld:
            yield (
                f"NOT sent, since it looks like this computer's data: {self._names(self._withheld, 10)}. "
                f"If it belongs to the project, add it to git, or list it below {EXTENSION}.files"
            ) + ("" if self._sources.was_sent(self._source) else f". {HOW_TO_IMPORT}")
        if self._kept:
            reason = self._sources.git_failures.get(self._source, "git is not known to have tracked them")
            way = f". {REMOVE_FLAG} removes them" if not all(map(self._is_like_data, self._kept)) else ""
            way += ", except in folders for data" if way and any(map(self._is_like_data, self._kept)) else ""
            yield (
                f"keeping {counted(len(self._kept), 'deployed file')} that this checkout lacks ({reason}): "
                f"{self._names(self._kept, 10)}{way}"
            )
        if self._removed:
            yield (
                f"removing {counted(len(self._removed), 'deployed file')} that this checkout lacks: "
                f"{self._names(self._removed, NAMES_MAX)}"
            )

    def _withholds(self, path: Path, found: os.stat_result) -> bool:
        """Whether the file, or what is in the folder, stays on this computer."""
        if not self._may_have_data or self._is_listed(path) or path in self._hidden:
            return False
        if self._checkout.tracks(path) if self._checkout else self._git_before(path) == TRACKED:
            return False
        if path.name in PLACEHOLDERS or path.name.startswith(".env") or self._is_library(path):
            return False
        is_folder = stat.S_ISDIR(found.st_mode)
        place = self._data_folder(path if is_folder else path.parent, self._topmost(path))
        if self._checkout is not None and place is not None:
            named = path if is_folder else path.parent
            if not (is_folder and _is_empty(path)):
                self._withheld.add(path if named == self._source else named)
            return True
        # Without git, a program may need the folders in there.
        if place is not None and not is_folder and place not in self._sent_without_git:
            self._withheld.add(path if place == self._source else place)
            return True
        if folders.is_of_database(path, found):
            self._withheld.add(path)
            return True
        return False

    def _data_folder(self, folder: Path, topmost: Path) -> Path | None:
        """The folder, or the one around it, whose name says that programs store data there.

        Below `topmost` only `uploads` counts: a build's output may have a folder of any name.
        """
        if self._is_data_mount:
            return self._source
        for each in (*reversed(folder.parents), folder):
            if self._source in each.parents:
                is_near = topmost not in each.parents
                if each.name == "uploads" or (
                    is_near and self._sources.is_data_name(self._source, each.name)
                ):
                    return each
        return None

    def _topmost(self, path: Path) -> Path:
        """The outermost of the path and its folders in which git tracks nothing."""
        inner = (each for each in (*reversed(path.parents), path) if self._source in each.parents)
        return next((each for each in inner if not (self._checkout and self._checkout.tracks(each))), path)

    def _is_like_data(self, path: Path) -> bool:
        is_named = self._data_folder(path.parent, self._topmost(path)) is not None
        is_database = folders.begins_database(path, self._before[path].data)
        return self._may_have_data and not self._is_library(path) and (is_named or is_database)

    def _is_library(self, path: Path) -> bool:
        return not _LIBRARIES.isdisjoint(path.parent.relative_to(self._source).parts)

    def _is_listed(self, path: Path) -> bool:
        """Whether the user wants exactly what this checkout has there."""
        chosen = self._sources.chosen
        return bool(chosen) and any(chosen.get(each) is Kind.FILES for each in (path, *path.parents))

    def _git_before(self, path: Path) -> str:
        return self._before[path].git if path in self._before else ""

    def _marked(self, path: Path, member: Member) -> Member:
        if member.is_folder:
            return member
        if self._checkout is None:
            return member._replace(git=self._git_before(path))
        return member._replace(git=TRACKED if self._checkout.tracks(path) else UNTRACKED)

    def _carry_over(self, members: dict[Path, Member], *, removes_untracked: bool) -> None:
        """Adds the deployed files that must stay, and notes the others."""
        absent = {path: each for path, each in self._before.items() if path not in members}
        absent = {path: each for path, each in absent.items() if not self._is_obsolete(path)}
        unsure = {
            path: each.data for path, each in absent.items() if not each.is_folder and each.git != TRACKED
        }
        committed = self._checkout.once_tracked(unsure) if self._checkout else set()
        filled = {path.parent for path in self._before}
        for path, member in absent.items():
            if member.is_folder:
                # Git tracks no empty folder, and a program may need it.
                if self._checkout and path not in filled and not (removes_untracked or self._is_listed(path)):
                    self._add(members, path, member)
            elif os.path.lexists(path) and not path.is_dir():
                # It is withheld, or lies in a folder for data whose volume has yet to take it over.
                self._add(members, path, member._replace(git=UNTRACKED) if self._checkout else member)
            elif path in committed or not self._must_stay(path, removes_untracked=removes_untracked):
                self._removed.append(path)
            else:
                (self._kept if self._add(members, path, member) else self._removed).append(path)

    def _is_obsolete(self, path: Path) -> bool:
        """Whether the deployed file goes without a word: a mount covers it, or it is scratch or secret."""
        covers = self._hidden & {*path.parents}
        if covers:
            if self._sources.kinds[self._source] is not Kind.FOLDER or self._git_before(path) == TRACKED:
                return True
            # The volume of a subfolder takes over what the outer one has there.
            is_taken_over = all(self._sources.kinds.get(each) in (Kind.DATA, Kind.FOLDER) for each in covers)
            return not (is_taken_over or self._is_like_data(path))
        is_left_out = os.path.lexists(path) and self._withheld.isdisjoint({path, *path.parents})
        return is_left_out or BYTECODE in path.parts or path.name == ".DS_Store"

    def _must_stay(self, path: Path, *, removes_untracked: bool) -> bool:
        git = self._git_before(path)
        if git == TRACKED or self._is_listed(path):
            return False
        if self._is_like_data(path):
            return True
        has_git = self._checkout is not None or self._source in self._sources.git_failures
        return not removes_untracked and (has_git or git == UNTRACKED)

    def _add(self, members: dict[Path, Member], path: Path, member: Member) -> bool:
        """Adds the member with its folders. Returns False if the project has a file in place of one."""
        around = [each for each in reversed(path.parents) if each.is_relative_to(self._source)]
        if not all(members.get(each, self._before[each]).is_folder for each in around):
            return False
        for each in around:
            members.setdefault(each, self._before[each])
        members[path] = member
        return True

    def _names(self, paths: Set[Path] | Sequence[Path], count_max: int) -> str:
        names = sorted(f"{path.relative_to(self._source)}{'/' * path.is_dir()}" for path in paths)
        return listed(names[:count_max], len(names))


def listed(names: Sequence[str], count: int) -> str:
    """The first names of `count`, and how many more there are."""
    return ", ".join(names) + (f" and {count - len(names)} more" if count > len(names) else "")


def _is_file(path: Path, member: Member) -> bool:
    return not member.is_folder and path.name not in PLACEHOLDERS


def _content(member: Member | None) -> Member | None:
    """What a task sees of a file; None for a folder."""
    return None if member is None or member.is_folder else member._replace(git="")


def _is_empty(folder: Path) -> bool:
    with suppress(OSError):
        return folders.is_empty(folder)
    return False


def _is_as_good(deployed: Mapping[Path, Member], members: Mapping[Path, Member]) -> bool:
    """Whether the deployed archive has the same files, and calls none tracked that no longer is."""
    return deployed.keys() == members.keys() and all(
        old._replace(git="") == members[path]._replace(git="")
        and (old.git != TRACKED or old == members[path])
        for path, old in deployed.items()
    )
