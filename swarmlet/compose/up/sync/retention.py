"""Decides which deployed files of a folder stay, although this checkout does not send them.

Such a file goes into the next archive too. So it is also there for new replicas, and after a failover.
"""

import os
from collections.abc import Mapping, Set
from dataclasses import dataclass
from pathlib import Path

from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.up.changes import FileChanges
from swarmlet.compose.up.checkout.archive import Member
from swarmlet.compose.up.checkout.folders import CannotSend
from swarmlet.compose.up.kinds import Kind
from swarmlet.compose.up.ownership.guesses import Guesses
from swarmlet.compose.up.ownership.owners import WILDCARD, Owner
from swarmlet.compose.up.ownership.sources import Sources
from swarmlet.rules.data.project_files import BYTECODE, PLACEHOLDERS, TRACKED, UNTRACKED


@dataclass(frozen=True)
class Retention:
    sources: Sources
    source: Path
    deployed: Mapping[Path, Member]
    hidden: Set[Path]
    """The subfolders that other mounts cover."""
    left_here: Set[Path]
    """What this checkout has, and does not send because it is data."""
    guesses: Guesses | None
    """None if no task writes to the folder."""
    changes: FileChanges
    removes_untracked: bool

    def carry_over(self, members: dict[Path, Member]) -> None:
        """Adds the deployed files that stay to `members`, and notes what is kept and removed.

        Raises CannotSend.
        """
        self._check_volumes()
        has_git = self.sources.checkout(self.source) is not None
        absent = {p: m for p, m in self.deployed.items() if p not in members and not self._is_obsolete(p)}
        committed, present = self._once_committed(absent), self._present_entries(members)
        filled = {path.parent for path in self.deployed}
        for path, member in absent.items():
            if member.is_folder:
                # Git tracks no empty folder, and a program may need it.
                is_wanted = (has_git or self.guesses) and self._owner(path) is not Owner.PROJECT
                if is_wanted and path not in filled and not self.removes_untracked:
                    self._add(members, path, member)
            elif os.path.lexists(path) and not path.is_dir():
                # It is left here, or lies in a folder for data whose volume has yet to take it over.
                self._add(members, path, member._replace(git=UNTRACKED) if has_git else member)
            elif (
                path in committed or self._is_removable(path, present) or not self._add(members, path, member)
            ):
                self.changes.removed.add(path)
            elif self._owner(path) is not Owner.SERVER:
                self.changes.kept.add(path)
        self.changes.kept_unowned = {path for path in self.changes.kept if self._owner(path) is None}
        self.changes.protected = set(filter(self._looks_like_data, self.changes.kept_unowned))

    def _check_volumes(self) -> None:
        """Raises CannotSend if a data volume's path is a deployed file that this checkout lacks."""
        for path in sorted(self.hidden & self.deployed.keys()):
            is_file = not self.deployed[path].is_folder and not os.path.lexists(path)
            if is_file and self.sources.chosen.get(path) is Kind.DATA:
                raise CannotSend(
                    f"has the deployed file {path.relative_to(self.source)}, but only a folder can be a "
                    f"volume: below {EXTENSION}.data, write {self.sources.shown(path)}{WILDCARD}"
                )

    def _is_removable(self, path: Path, present: Set[Path | None]) -> bool:
        """Whether a deployed file that this checkout lacks is removed."""
        git, owner = self.deployed[path].git, self._owner(path)
        if git == TRACKED:
            return True
        if owner is Owner.PROJECT:
            return self.removes_untracked or self.sources.owners.entry_for(self.source, path) in present
        if owner is Owner.SERVER or self._looks_like_data(path):
            return False
        if self.changes.held_back:
            # The checkout is behind, and the newer files may need those that it lacks.
            return False
        return self.removes_untracked or (self.changes.is_routine and git != UNTRACKED)

    def _once_committed(self, absent: Mapping[Path, Member]) -> set[Path]:
        """Returns the absent files that git once tracked, although the archive does not mark them so."""
        checkout = self.sources.checkout(self.source)
        unsure = {
            path: member.data
            for path, member in absent.items()
            if not member.is_folder and member.git != TRACKED
        }
        return checkout.once_tracked(unsure) if checkout else set()

    def _present_entries(self, members: Mapping[Path, Member]) -> set[Path | None]:
        """Returns the plainly listed paths, and the patterns that match an untracked file among `members`.

        A checkout without any file for a pattern, such as a fresh clone, has not deleted those files.
        """
        files = (path for path, member in members.items() if not member.is_folder and member.git != TRACKED)
        real_files = (path for path in files if path.name not in PLACEHOLDERS)
        return {
            *self.sources.chosen,
            *(self.sources.owners.entry_for(self.source, path) for path in real_files),
        }

    def _is_obsolete(self, path: Path) -> bool:
        """Whether the deployed file is dropped silently: a mount covers it, or it is scratch or secret."""
        kinds = self.sources.kinds
        if covers := self.hidden & {*path.parents}:
            if kinds[self.source] is not Kind.FOLDER or self.deployed[path].git == TRACKED:
                return True
            # The volume of a subfolder takes over what the outer one has there.
            is_taken_over = all(kinds.get(folder) in (Kind.DATA, Kind.FOLDER) for folder in covers)
            return not (is_taken_over or self._looks_like_data(path) or self._owner(path) is Owner.SERVER)
        is_left_out = os.path.lexists(path) and self.left_here.isdisjoint({path, *path.parents})
        return is_left_out or BYTECODE in path.parts or path.name == ".DS_Store"

    def _add(self, members: dict[Path, Member], path: Path, member: Member) -> bool:
        """Adds the member with its folders. Returns False if the project has a file in place of one."""
        parents = [folder for folder in reversed(path.parents) if folder.is_relative_to(self.source)]
        if not all(members.get(folder, self.deployed[folder]).is_folder for folder in parents):
            return False
        for folder in parents:
            members.setdefault(folder, self.deployed[folder])
        members[path] = member
        return True

    def _owner(self, path: Path) -> Owner | None:
        return self.sources.owners.of(self.source, path)

    def _looks_like_data(self, path: Path) -> bool:
        return self.guesses is not None and self.guesses.is_deployed_data(path, self.deployed[path].data)
