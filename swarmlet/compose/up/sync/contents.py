"""Decides which files of a mounted folder a deployment sends, keeps and removes.

With Docker Compose a deployment is `git pull`, which touches only what git tracks. Here the checkout is on
another computer, which has untracked files of its own. So each file has one of three owners:

- The project has what git tracks or `files` lists. That is sent, replaced and removed.
- The server has what `data` lists, and what a task has written, as its node knows. That is left alone.
- For the rest, `guesses` says whether it is sent, and `replacement` whether it replaces the deployed file.

`retention` decides about the deployed files that this checkout does not send, and `changes` tells the user.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping, Sequence, Set
from pathlib import Path

from swarmlet.compose.up.checkout import folders
from swarmlet.compose.up.checkout.archive import Archive, Member, merged, pack, read_archive, read_member
from swarmlet.compose.up.ownership.guesses import Guesses, topmost_untracked
from swarmlet.compose.up.ownership.owners import WILDCARD, Owner
from swarmlet.compose.up.ownership.sources import Sources
from swarmlet.compose.up.sync import replacement
from swarmlet.compose.up.sync.retention import Retention
from swarmlet.rules.data.project_files import BYTECODE, PLACEHOLDERS, TRACKED, UNTRACKED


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

    def pack(
        self, entries: Sequence[folders.Entry], *, lacks_archive: bool, removes_untracked: bool
    ) -> bytes:
        """Packs the entries, and the deployed files that must stay.

        `lacks_archive` says that a volume has files of the project, but no service has an archive of them.
        """
        members = {entry[0]: self._version(entry) for entry in entries}
        if self._deployed and self._checkout:
            # A folder that appears here with local data is no change of the project.
            needed = {*self._before, *(path.parent for path in members)}
            members = {p: m for p, m in members.items() if p in needed or not self._is_filled_here(p)}
        Retention(
            self._sources,
            self._source,
            self._before,
            self._hidden,
            self._left_here,
            self._guesses,
            self.changes,
            removes_untracked,
        ).carry_over(members)
        every = {*members, *self._before}
        self.edited = [
            path
            for path in every
            if _visible_content(members.get(path)) != _visible_content(self._before.get(path))
        ]
        self.databases = {path for path, each in members.items() if folders.begins_database(path, each.data)}
        if not self._deployed and self._sources.was_sent(self._source):
            self.changes.uncompared = self.changes.unowned
        if lacks_archive:
            return pack(Archive(members, os.urandom(8).hex()))
        for data, archive in self._deployed.items():
            # A commit alone, or an upgrade of Swarmlet, must not replace the tasks.
            if _is_equivalent(archive.members, members):
                return data
        return pack(Archive(members, next((each.generation for each in self._deployed.values()), "")))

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

    def _owner(self, path: Path) -> Owner | None:
        return self._sources.owners.of(self._source, path)

    def _is_tracked(self, path: Path) -> bool:
        """Without git, as in an exported copy of a commit, the last deployment says it."""
        return self._checkout.tracks(path) if self._checkout else self._git_before(path) == TRACKED

    def _git_before(self, path: Path) -> str:
        return self._before[path].git if path in self._before else ""

    def _is_filled_here(self, path: Path) -> bool:
        return path in self._left_here and folders.has_files(path)

    def _make_guesses(self) -> Guesses:
        files = (p for p, m in self._before.items() if not (m.is_folder or m.git or p.name in PLACEHOLDERS))
        # What `files` lists says nothing about the files beside it.
        guessed = (path for path in files if self._owner(path) is not Owner.PROJECT)
        sent = {parent for path in guessed for parent in path.parents}
        if not self._deployed and self._sources.was_sent(self._source):
            sent.add(self._source)
        return Guesses(
            self._source, self._checkout, self._sources.is_named_as_data(self._source), frozenset(sent)
        )


def _visible_content(member: Member | None) -> object:
    """What a task sees of a file; None for a folder."""
    return None if member is None or member.is_folder else member.content


def _is_equivalent(deployed: Mapping[Path, Member], members: Mapping[Path, Member]) -> bool:
    """Whether the deployed archive has the same files, and calls none tracked that no longer is."""
    return deployed.keys() == members.keys() and all(
        old.content == members[path].content and (old.git != TRACKED or members[path].git == TRACKED)
        for path, old in deployed.items()
    )
