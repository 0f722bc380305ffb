"""Decides which files of a mounted folder a deployment sends, keeps and removes.

With Docker Compose a deployment is `git pull`, which touches only what git tracks. Here the checkout is on
another computer, which has untracked files of its own. So each file has one of three owners:

- The project has what git tracks or `files` lists. That is sent, replaced and removed.
- The server has what `data` lists, and what a task has written, as its node knows. That is left alone.
- For the rest, `guesses` says whether it is sent, and `replacement` whether it replaces the deployed file.

`retention` decides about the deployed files that this checkout does not send, and `changes` tells the user.
"""

import os
import stat
from collections.abc import Iterator, Mapping, Sequence, Set
from pathlib import Path

from swarmlet.api import pb
from swarmlet.compose.up.checkout import folders
from swarmlet.compose.up.checkout.archive import Archive, Member, merged, pack, read_archive, read_member
from swarmlet.compose.up.kinds import Kind
from swarmlet.compose.up.ownership.guesses import Guesses, topmost_untracked
from swarmlet.compose.up.ownership.owners import WILDCARD, Owner
from swarmlet.compose.up.ownership.sources import Sources
from swarmlet.compose.up.sync import replacement
from swarmlet.compose.up.sync.retention import Retention
from swarmlet.rules.data.folder_writes import is_scratch
from swarmlet.rules.data.project_files import BYTECODE, PLACEHOLDERS, TRACKED, UNTRACKED


class Contents:
    """Builds the archive of one mounted folder. Methods raise CannotSend and OSError."""

    def __init__(self, sources: Sources, source: Path, hidden: Set[Path], deployed: Sequence[bytes]) -> None:
        """Reads the `deployed` archives. `hidden` are the subfolders that other mounts cover."""
        self._sources, self._source, self._hidden = sources, source, hidden
        self._checkout = sources.checkout(source)
        self._deployed = {data: archive for data in deployed if (archive := read_archive(data, source))}
        self._deployed_members = merged(self._deployed.values())
        self._guesses = self._make_guesses() if sources.is_writable(source) else None
        self._withheld: set[Path] = set()
        self.changes = sources.new_changes(source)
        self.databases: set[Path] = set()
        """The SQLite databases in the archive."""
        self.edited: list[Path] = []
        """The files that the archive adds to the deployed ones, changes or removes."""
        self.checked: list[pb.FolderEntry] = []
        """The entries that the deployment must be able to change, if the folder is a volume."""

    def list_entries(self) -> list[folders.Entry]:
        """Lists the local files and folders to send, without those withheld as data."""
        return folders.list_entries(self._source, self._hidden, self._withholds)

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
            needed = {*self._deployed_members, *(path.parent for path in members)}
            members = {p: m for p, m in members.items() if p in needed or not self._has_withheld_files(p)}
        Retention(
            self._sources,
            self._source,
            self._deployed_members,
            self._hidden,
            self._withheld,
            self._guesses,
            self.changes,
            removes_untracked,
        ).carry_over(members)
        every = {*members, *self._deployed_members}
        self.edited = [
            path
            for path in every
            if _visible_content(members.get(path)) != _visible_content(self._deployed_members.get(path))
        ]
        self.databases = {
            path for path, member in members.items() if folders.begins_database(path, member.data)
        }
        if self._sources.kinds[self._source] is Kind.FOLDER:
            self.checked = list(self._checked_entries(members))
        if not self._deployed and self._sources.was_sent(self._source):
            self.changes.uncompared = self.changes.unowned
        if lacks_archive:
            return pack(Archive(members, os.urandom(8).hex()))
        for data, archive in self._deployed.items():
            # A commit alone, or an upgrade of Swarmlet, must not replace the tasks.
            if _is_equivalent(archive.members, members):
                return data
        return pack(Archive(members, next((archive.generation for archive in self._deployed.values()), "")))

    def _checked_entries(self, members: Mapping[Path, Member]) -> Iterator[pb.FolderEntry]:
        """Yields the entries whose change must not be held back by a task's change.

        The task's version stays if it is a database, is listed below `data`, or is an untracked cache or log.
        """
        volume = self._sources.volume_name(self._source)
        removed = {path: self._deployed_members[path] for path in sorted(self.changes.removed)}
        for path, member in (*members.items(), *removed.items()):
            if path == self._source or not self._hidden.isdisjoint({path, *path.parents}):
                continue
            name, owner = f"/{path.relative_to(self._source)}", self._owner(path)
            is_owned = member.git == TRACKED or owner is Owner.PROJECT
            is_servers = owner is Owner.SERVER and (path in removed or not is_owned)
            if is_servers or folders.begins_database(path, member.data):
                continue
            if is_owned or not (path in removed or is_scratch(volume, name)):
                yield pb.FolderEntry(
                    path=os.fsencode(name),
                    fingerprint="" if path in removed else member.fingerprint(name),
                    is_guessed=member.git == UNTRACKED and not is_owned,
                )

    def _withholds(self, path: Path, status: os.stat_result) -> bool:
        """Whether the file, or the folder's content, is withheld as data. Records it if so."""
        is_folder = stat.S_ISDIR(status.st_mode)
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
            self._withheld.add(path)
            return True
        named = self._guesses and self._guesses.local_data(path, status)
        if named:
            self._withheld.add(path)
            if owner is None and folders.has_files(path):
                self.changes.withheld.add(named)
        return bool(named)

    def _version(self, entry: folders.Entry) -> Member:
        """Returns what is sent for the entry: its own content, or the deployed one."""
        path, member = entry[0], read_member(entry)
        before = self._deployed_members.get(path)
        if before and self._checkout and (path == self._source or self._checkout.tracks(path)):
            member = member.with_umask_of(before.mode)
        if member.is_folder:
            return member
        if self._is_tracked(path):
            return member._replace(git=TRACKED)
        member = member._replace(git=UNTRACKED if self._checkout else self._deployed_git_status(path))
        if path.name in PLACEHOLDERS or BYTECODE in path.parts:
            return member
        is_listed = self._owner(path) is Owner.PROJECT
        topmost = topmost_untracked(self._source, self._checkout, path)
        if member.git == UNTRACKED:
            self.changes.untracked.add(topmost)
        if not (is_listed or self.changes.is_routine):
            self.changes.unowned.add(topmost)
        stored_ns = self._sources.stored_ns(self._source)
        return replacement.choose(
            path, member, before, self.changes, stored_ns=stored_ns, is_listed=is_listed
        )

    def _owner(self, path: Path) -> Owner | None:
        return self._sources.owners.of(self._source, path)

    def _is_tracked(self, path: Path) -> bool:
        """Whether git tracks the path. Without a repository, the deployed archive's record decides."""
        return self._checkout.tracks(path) if self._checkout else self._deployed_git_status(path) == TRACKED

    def _deployed_git_status(self, path: Path) -> str:
        """Returns TRACKED or UNTRACKED as the deployed archive records the path; "" if unknown."""
        return self._deployed_members[path].git if path in self._deployed_members else ""

    def _has_withheld_files(self, path: Path) -> bool:
        return path in self._withheld and folders.has_files(path)

    def _make_guesses(self) -> Guesses:
        """Builds the heuristics for local data, which exempt folders that were already sent without git."""
        files = (
            p
            for p, m in self._deployed_members.items()
            if not (m.is_folder or m.git or p.name in PLACEHOLDERS)
        )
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
    """Whether the deployed archive has the same files, and marks no untracked file as tracked."""
    return deployed.keys() == members.keys() and all(
        old.content == members[path].content and (old.git != TRACKED or members[path].git == TRACKED)
        for path, old in deployed.items()
    )
