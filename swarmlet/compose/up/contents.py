"""Decides which files of a mounted folder a deployment sends, keeps and removes.

With Docker Compose a deployment is `git pull`, which touches only what git tracks. Here the checkout is on
another computer, which has untracked files of its own. So each file has one of three owners:

- The project has what git tracks or `files` lists. That is sent, replaced and removed.
- The server has what `data` lists, and what a task has written, as its node knows. That is left alone.
- For the rest, `guesses` decides whether it is sent, and `replacement` whether it replaces the deployed file.

A deployed file that must stay goes into the next archive too, so that new replicas also have it.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping, Sequence, Set
from pathlib import Path

from swarmlet.compose.up import folders, replacement
from swarmlet.compose.up.archive import Archive, Member, merged, pack, read_archive, read_member
from swarmlet.compose.up.guesses import Guesses, topmost_untracked
from swarmlet.compose.up.kinds import Kind
from swarmlet.compose.up.owners import WILDCARD, Owner
from swarmlet.compose.up.sources import Sources
from swarmlet.rules.project_files import BYTECODE, PLACEHOLDERS, TRACKED, UNTRACKED

Members = dict[Path, Member]


class Contents:
    """Of one mounted folder. Methods raise CannotSend and OSError."""

    def __init__(self, sources: Sources, source: Path, hidden: Set[Path], deployed: Sequence[bytes]) -> None:
        """`hidden` are the subfolders that other mounts cover; `deployed` the archives that the swarm has."""
        self._sources, self._source, self._hidden = sources, source, hidden
        self._checkout = sources.checkout(source)
        self._deployed = {data: each for data in deployed if (each := read_archive(data, source))}
        self._before = merged(self._deployed.values())
        self._guesses = self._make_guesses() if sources.is_writable(source) else None
        self._left_here: set[Path] = set()
        self.changes = sources.new_changes(source)
        self.databases: set[Path] = set()
        """Those in the archive."""
        self.edited: list[Path] = []
        """The files that the archive adds to the deployed ones, changes or removes."""

    def list_entries(self) -> list[folders.Entry]:
        """What this checkout has to send."""
        return folders.list_entries(self._source, self._hidden, self._stays_here)

    def note_secrets(self, paths: Set[Path]) -> None:
        """Notes entries that are left out, since they are secrets."""
        self.changes.secrets = {path for path in paths if self._owner(path) is not Owner.SERVER}

    def pack(self, entries: Sequence[folders.Entry], *, is_blind: bool, removes_untracked: bool) -> bytes:
        """Packs the entries, and the deployed files that must stay.

        `is_blind` says that a volume has files of the project, although no service has an archive of them.
        """
        members = {entry[0]: self._version(entry) for entry in entries}
        if self._deployed and self._checkout:
            # A folder that appears here with local data is no change of the project.
            needed = {*self._before, *(path.parent for path in members)}
            members = {p: m for p, m in members.items() if p in needed or not self._is_filled_here(p)}
        self._carry_over(members, removes_untracked=removes_untracked)
        every = {*members, *self._before}
        self.edited = [path for path in every if _seen(members.get(path)) != _seen(self._before.get(path))]
        self.databases = {path for path, each in members.items() if folders.begins_database(path, each.data)}
        if is_blind:
            return pack(Archive(members, os.urandom(8).hex()))
        for data, archive in self._deployed.items():
            # A commit alone, or an upgrade of Swarmlet, must not replace the tasks.
            if _is_as_good(archive.members, members):
                return data
        return pack(Archive(members, next((each.generation for each in self._deployed.values()), "")))

    # ---- what this checkout has

    def _stays_here(self, path: Path, found: os.stat_result) -> bool:
        """Whether the file, or all in the folder, is not sent."""
        is_folder = stat.S_ISDIR(found.st_mode)
        owner = self._owner(path / WILDCARD if is_folder else path)
        if (
            path in self._hidden
            or self._is_tracked(path)
            or path.name in PLACEHOLDERS
            or owner is Owner.PROJECT
        ):
            return False
        if is_folder and self._sources.owners.has_pattern_in(self._source, path, Owner.PROJECT):
            return False
        # Without git, a program may need the subfolders of its data.
        if owner is Owner.SERVER and (self._checkout or not is_folder or not os.access(path, os.R_OK)):
            self._left_here.add(path)
            return True
        named = self._guesses and self._guesses.local_data(path, found)
        if named:
            self._left_here.add(path)
            if owner is None and folders.has_files(path):
                self.changes.withheld.add(named)
        return bool(named)

    def _version(self, entry: folders.Entry) -> Member:
        """Returns what is sent for the entry: its own content, or the deployed one."""
        path, member = entry[0], read_member(entry)
        if member.is_folder:
            return member
        if self._is_tracked(path):
            return member._replace(git=TRACKED)
        member = member._replace(git=UNTRACKED if self._checkout else self._git_before(path))
        if path.name in PLACEHOLDERS or BYTECODE in path.parts:
            return member
        is_listed = self._owner(path) is Owner.PROJECT
        topmost = topmost_untracked(self._source, self._checkout, path)
        if member.git == UNTRACKED:
            self.changes.untracked.add(topmost)
        if not (is_listed or self.changes.is_routine):
            self.changes.unowned.add(topmost)
        stored_ns = self._sources.stored_ns(self._source)
        before = self._before.get(path)
        return replacement.choose(
            path, member, before, self.changes, stored_ns=stored_ns, is_listed=is_listed
        )

    # ---- what only the swarm has

    def _carry_over(self, members: Members, *, removes_untracked: bool) -> None:
        """Adds the deployed files that must stay, and notes the others."""
        absent = {p: m for p, m in self._before.items() if p not in members and not self._is_obsolete(p)}
        dropped = self._dropped(absent, members, removes_untracked=removes_untracked)
        filled = {path.parent for path in self._before}
        for path, member in absent.items():
            if member.is_folder:
                # Git tracks no empty folder, and a program may need it.
                is_wanted = (self._checkout or self._guesses) and not removes_untracked
                if is_wanted and path not in filled and self._owner(path) is not Owner.PROJECT:
                    self._add(members, path, member)
            elif os.path.lexists(path) and not path.is_dir():
                # It stays here, or lies in a folder for data whose volume has yet to take it over.
                self._add(members, path, member._replace(git=UNTRACKED) if self._checkout else member)
            elif path in dropped or not self._add(members, path, member):
                self.changes.removed.add(path)
            elif self._owner(path) is not Owner.SERVER:
                self.changes.kept.add(path)
        self.changes.protected = set(filter(self._looks_like_data, self.changes.kept))

    def _dropped(self, absent: Members, members: Members, *, removes_untracked: bool) -> set[Path]:
        """Returns those of the deployed files that may be removed, since the project has dropped them."""
        files = {path: each for path, each in absent.items() if not each.is_folder}
        unsure = {path: each.data for path, each in files.items() if each.git != TRACKED}
        dropped = files.keys() - unsure.keys()
        dropped |= self._checkout.once_tracked(unsure) if self._checkout else set()
        # A checkout that has nothing for a pattern, as a fresh clone, has not dropped what that covers.
        own = (
            p
            for p, m in members.items()
            if not m.is_folder and m.git != TRACKED and p.name not in PLACEHOLDERS
        )
        present = {self._sources.owners.entry_for(self._source, path) for path in own}
        present.update(self._sources.chosen)
        for path in unsure.keys() - dropped:
            owner = self._owner(path)
            if owner is Owner.PROJECT:
                may_go = removes_untracked or self._sources.owners.entry_for(self._source, path) in present
            elif owner is Owner.SERVER or self._looks_like_data(path) or self.changes.held_back:
                # The newer files that a checkout is behind of may need those that it lacks.
                may_go = False
            else:
                may_go = removes_untracked or (self.changes.is_routine and files[path].git != UNTRACKED)
            if may_go:
                dropped.add(path)
        return dropped

    def _is_obsolete(self, path: Path) -> bool:
        """Whether the deployed file goes without a word: a mount covers it, or it is scratch or secret."""
        kinds = self._sources.kinds
        if covers := self._hidden & {*path.parents}:
            if kinds[self._source] is not Kind.FOLDER or self._git_before(path) == TRACKED:
                return True
            # The volume of a subfolder takes over what the outer one has there.
            is_taken_over = all(kinds.get(each) in (Kind.DATA, Kind.FOLDER) for each in covers)
            return not (is_taken_over or self._looks_like_data(path) or self._owner(path) is Owner.SERVER)
        is_left_out = os.path.lexists(path) and self._left_here.isdisjoint({path, *path.parents})
        return is_left_out or BYTECODE in path.parts or path.name == ".DS_Store"

    def _add(self, members: Members, path: Path, member: Member) -> bool:
        """Adds the member with its folders. Returns False if the project has a file in place of one."""
        around = [each for each in reversed(path.parents) if each.is_relative_to(self._source)]
        if not all(members.get(each, self._before[each]).is_folder for each in around):
            return False
        for each in around:
            members.setdefault(each, self._before[each])
        members[path] = member
        return True

    # ---- who owns a path

    def _owner(self, path: Path) -> Owner | None:
        return self._sources.owners.of(self._source, path)

    def _is_tracked(self, path: Path) -> bool:
        """Without git, as in an exported copy of a commit, the last deployment says it."""
        return self._checkout.tracks(path) if self._checkout else self._git_before(path) == TRACKED

    def _git_before(self, path: Path) -> str:
        return self._before[path].git if path in self._before else ""

    def _is_filled_here(self, path: Path) -> bool:
        return path in self._left_here and folders.has_files(path)

    def _looks_like_data(self, path: Path) -> bool:
        return self._guesses is not None and self._guesses.is_deployed_data(path, self._before[path].data)

    def _make_guesses(self) -> Guesses:
        files = (p for p, m in self._before.items() if not (m.is_folder or m.git or p.name in PLACEHOLDERS))
        sent = {parent for path in files for parent in path.parents}
        if not self._deployed and self._sources.was_sent(self._source):
            sent.add(self._source)
        return Guesses(
            self._source, self._checkout, self._sources.is_named_as_data(self._source), frozenset(sent)
        )


def _seen(member: Member | None) -> object:
    """What a task sees of a file; None for a folder."""
    return None if member is None or member.is_folder else member.content


def _is_as_good(deployed: Mapping[Path, Member], members: Mapping[Path, Member]) -> bool:
    """Whether the deployed archive has the same files, and calls none tracked that no longer is."""
    return deployed.keys() == members.keys() and all(
        old.content == members[path].content and (old.git != TRACKED or members[path].git == TRACKED)
        for path, old in deployed.items()
    )
