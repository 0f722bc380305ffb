"""What a deployment does with the files of one mount, and the notices that report it."""

import os
import shlex
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from swarmlet.compose.schema import EXTENSION
from swarmlet.rules.commands.notices import Notice
from swarmlet.util.plurals import counted

REMOVE_FLAG = "--remove-untracked"
NAMES_MAX = 50
_INLINE_NAMES_MAX = 10
_HOW_TO_IMPORT = '"swarmlet compose import" brings the data from where Docker Compose ran'


@dataclass
class FileChanges:
    """The files of one mount that are sent, withheld, replaced, kept or removed, by their local paths.

    Paths listed below `data` are in none of the sets.
    """

    source: Path
    shown: Callable[[Path], str]
    """Writes a path as the Compose file does."""
    is_new: bool = False
    """Whether the swarm has nothing of the source yet."""
    is_routine: bool = False
    """Whether replacing a file is what every edit does: there is no git, and no task writes here."""
    left_volume: str = ""
    """The volume that tasks stop using, since the source is now listed plainly below `files`."""
    untracked: set[Path] = field(default_factory=set)
    """Sent, although git does not track them. A folder stands for all in it."""
    unowned: set[Path] = field(default_factory=set)
    """Sent because of a heuristic; the Compose file should list them below `files` or `data`."""
    withheld: set[Path] = field(default_factory=set)
    """Not sent, because they look like local data."""
    secrets: set[Path] = field(default_factory=set)
    unsent: set[Path] = field(default_factory=set)
    """What the checkout has in a data volume."""
    held_back: set[Path] = field(default_factory=set)
    """Not sent, because the deployed files are newer."""
    replaced: set[Path] = field(default_factory=set)
    downgraded: set[Path] = field(default_factory=set)
    """Replaced by older ones, since they are listed below `files`."""
    uncompared: set[Path] = field(default_factory=set)
    """Sent into a volume whose previously deployed files are unknown."""
    kept: set[Path] = field(default_factory=set)
    """Deployed, and not in this checkout."""
    kept_unowned: set[Path] = field(default_factory=set)
    """The paths in `kept` that the Compose file does not list."""
    protected: set[Path] = field(default_factory=set)
    """Those of `kept` that REMOVE_FLAG does not remove."""
    removed: set[Path] = field(default_factory=set)

    def describe(self) -> str:
        """Returns the end of the mount's summary line: the untracked and routinely replaced files."""
        parts = {
            ", with what git does not track ({})": self.untracked,
            ", replacing {}": self.replaced if self.is_routine else (),
        }
        return "".join(
            text.format(self._format_paths(paths, _INLINE_NAMES_MAX))
            for text, paths in parts.items()
            if paths
        )

    def notices(self) -> Iterator[Notice]:
        """Yields notices about files that are replaced, removed, kept or not sent."""
        if self.left_volume:
            source_text = self.shown(self.source)
            yield Notice(
                f"{source_text}: each task gets a copy in place of volume {self.left_volume}",
                f"To keep the volume, and send the files into it, "
                f"write {source_text}/* below {EXTENSION}.files",
            )
        if self.removed:
            count = counted(len(self.removed), "deployed file")
            yield self._notice(
                f"removing {count} that this checkout lacks", self.removed, is_destructive=True
            )
        undo = '"swarmlet compose rollback" undoes that'
        if self.downgraded:
            text = "replacing deployed files by OLDER ones"
            yield self._notice(text, self.downgraded, undo, is_destructive=True)
        if self.replaced and not self.is_routine:
            remedy = f"{undo}. If a checkout owns them, list them {self._below('files', self.replaced)}"
            yield self._notice("replacing files that git does not track", self.replaced, remedy, True)
        if self.uncompared:
            text = "the last deployment's files are unknown, so these may replace newer ones"
            remedy = "If another checkout has newer ones, deploy from there"
            yield self._notice(text, self.uncompared, remedy, is_destructive=True)
        if self.held_back:
            yield self._notice(
                "NOT sent, since the deployed files are newer", self.held_back, self._advice_to_send()
            )
        if self.unsent:
            remedy = (
                f"If they belong to the project, list {self.shown(self.source)}/* below {EXTENSION}.files; "
                f"if not, list {self.shown(self.source)} below {EXTENSION}.data"
            )
            text = "NOT sent, since the folder is a data volume"
            yield self._notice(text, self.unsent, remedy + self._advice_to_import())
        if self.withheld:
            remedy = (
                f"If it belongs to the project, add it to git, or list it "
                f"{self._below('files', self.withheld)}; if not, below {EXTENSION}.data"
            )
            text = "NOT sent, since it looks like this computer's data"
            yield self._notice(text, self.withheld, remedy + self._advice_to_import())
        if self.secrets:
            remedy = f"If no task needs them at that path, list them {self._below('data', self.secrets)}"
            yield self._notice("NOT sent, since they are secrets", self.secrets, remedy)
        if self.kept:
            count = counted(len(self.kept), "deployed file")
            yield self._notice(
                f"keeping {count} that this checkout lacks", self.kept, self._advice_to_remove()
            )

    def _notice(
        self, text: str, paths: Collection[Path], remedy: str = "", is_destructive: bool = False
    ) -> Notice:
        return Notice(
            f"{self.shown(self.source)}: {text}: {self._format_paths(paths)}", remedy, is_destructive
        )

    def _format_paths(self, paths: Collection[Path], count_max: int = NAMES_MAX) -> str:
        return short_names(self.source, paths, count_max)

    def _below(self, key: str, paths: Collection[Path]) -> str:
        """Returns the phrase "below x-swarmlet.KEY, as in PATTERN", with the first path as the example."""
        return f"below {EXTENSION}.{key}, as in {pattern_for(min(paths), self.shown)}"

    def _advice_to_send(self) -> str:
        names = [os.path.relpath(path) for path in sorted(self.held_back)]
        links = ["-h"] if any(path.is_symlink() for path in self.held_back - {self.source}) else []
        touch = (
            f"run `{shlex.join(['touch', *links, *names])}`"
            if len(names) <= _INLINE_NAMES_MAX
            else "touch them"
        )
        return (
            f'"swarmlet compose cp" fetches the deployed ones. To send yours, {touch} and deploy again, '
            f"or list them {self._below('files', self.held_back)}"
        )

    def _advice_to_import(self) -> str:
        return f". {_HOW_TO_IMPORT}" if self.is_new else ""

    def _advice_to_remove(self) -> str:
        remedies = []
        if not self.held_back and self.kept != self.protected:
            remedies.append(
                f"{REMOVE_FLAG} removes them{', except what looks like data' * bool(self.protected)}"
            )
        if self.kept_unowned:
            remedies.append(
                f"If no checkout is to send them, list them {self._below('data', self.kept_unowned)}"
            )
        return ". ".join(remedies)


def pattern_for(path: Path, display_path: Callable[[Path], str]) -> str:
    """Returns a glob for the file or the folder's content. It is valid even where the path is missing."""
    return display_path(path) + ("/*" if _is_folder(path) else "*")


def short_names(source: Path, paths: Collection[Path], count_max: int = NAMES_MAX) -> str:
    """Joins the paths, relative to `source`, for a message. If there are too many, folders replace files."""
    names = {path: "/" * _is_folder(path) for path in paths}
    while len(names) > count_max:
        folders = Counter(folder for path in names for folder in path.parents if source in folder.parents)
        # The smallest folder that is enough, or else the largest.
        enough = len(names) - count_max + 1
        ranks = {
            folder: (min(count, enough), -count, len(folder.parts), folder)
            for folder, count in folders.items()
        }
        best = max(ranks, key=ranks.__getitem__, default=None)
        if best is None or folders[best] == 1:
            break
        names = {path: end for path, end in names.items() if best not in path.parents} | {best: "/"}
    texts = sorted(
        f"{path.name if path == source else path.relative_to(source)}{end}" for path, end in names.items()
    )
    return listed(texts[:count_max], len(texts))


def listed(names: Sequence[str], count: int) -> str:
    """Joins the names with commas, and adds "and N more" if `count` is larger."""
    return ", ".join(names) + (f" and {count - len(names)} more" if count > len(names) else "")


def _is_folder(path: Path) -> bool:
    return os.path.isdir(path) and not path.is_symlink()  # noqa: PTH112 - it may be unreadable
