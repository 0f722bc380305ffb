"""Proposes entries of `files` and `data` for the mounted paths whose owner nobody has named.

They say what the guesses do, so that adding them replaces no task. The exception is a data volume for which
the checkout has files that look like the project's: there the entry has those sent.
"""

import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.up.changes import FileChanges, pattern_for
from swarmlet.compose.up.checkout import folders
from swarmlet.compose.up.kinds import Kind
from swarmlet.compose.up.ownership.owners import WILDCARD, Owner, matches
from swarmlet.compose.up.ownership.sources import Sources

_SIBLINGS_MAX = 10
"""More entries in one folder are replaced by one for the folder."""


class Entry(NamedTuple):
    """A proposed entry of `files` or `data`."""

    pattern: str
    owner: Owner
    mount: str
    """The source that it lies in, as the Compose file has it."""
    is_volume: bool = False
    """Whether it is about all of a data volume, which is listed by its plain path."""

    @property
    def text(self) -> str:
        """The entry as written in the file: the pattern, or the plain path of a data volume."""
        is_plain = self.is_volume and self.owner is Owner.SERVER
        return self.pattern.removesuffix(f"/{WILDCARD}") if is_plain else self.pattern

    @property
    def path(self) -> str:
        """The pattern without its trailing wildcard."""
        return self.pattern.removesuffix(WILDCARD).removesuffix("/")


def propose(sources: Sources, all_changes: Iterable[FileChanges]) -> list[Entry]:
    """Returns the proposed `files` and `data` entries for the mounts with these changes, sorted."""
    entries_by_pattern: dict[str, Entry] = {}
    for changes in all_changes:
        is_volume = sources.kinds[changes.source] is Kind.DATA
        for entry in _for_volume(sources, changes) if is_volume else _for_folder(sources, changes):
            # One service may only read a folder to which another writes.
            if entry.pattern not in entries_by_pattern or entry.owner is Owner.SERVER:
                entries_by_pattern[entry.pattern] = entry
    return [entries_by_pattern[pattern] for pattern in sorted(entries_by_pattern)]


def as_lists(entries: Iterable[Entry]) -> dict[str, list[str]]:
    """Groups the entries' texts under `files` and `data`, with each `$` escaped."""
    lists: dict[str, list[str]] = {}
    for entry in sorted(entries, key=lambda entry: entry.owner is Owner.SERVER):
        lists.setdefault(entry.owner.value, []).append(entry.text.replace("$", "$$"))
    return lists


def as_yaml(lists: Mapping[str, Sequence[str]]) -> str:
    """Formats the lists as a top-level `x-swarmlet` section."""
    lines = [f"{EXTENSION}:"]
    for key, texts in lists.items():
        lines += [f"  {key}:", *(f"    - {scalar(text)}" for text in texts)]
    return "\n".join(lines)


def scalar(text: str) -> str:
    """The path as a YAML value."""
    is_plain = re.fullmatch(r"(\.\.?|~)/[\w./*+@$-]*", text)
    return text if is_plain else json.dumps(text, ensure_ascii=False)


def unsent_in_volume(sources: Sources, source: Path) -> FileChanges:
    """Finds the local files that are not sent because `source` is a data volume, unless listed as data."""
    changes = sources.new_changes(source)
    if sources.owners.is_data_volume(source):
        return changes
    # What has a mount of its own is sent, or is named there.
    inner = {path for path in sources.kinds if source in path.parents}
    is_all_listed = sources.owners.of(source, source / WILDCARD) is Owner.SERVER
    try:
        children = list(source.iterdir()) if source.exists() and not is_all_listed else []
    except OSError:
        children = [source]
    changes.unsent = {path for path in children if path not in inner and folders.has_files(path, inner)}
    return changes


def _for_volume(sources: Sources, changes: FileChanges) -> Iterator[Entry]:
    """Yields the proposed entry for a data volume, unless it is already listed as data."""
    source = changes.source
    if sources.owners.is_data_volume(source) or sources.owners.of(source, source / WILDCARD) is Owner.SERVER:
        return
    entry = Entry(f"{sources.shown(source)}/{WILDCARD}", Owner.SERVER, sources.shown(source), is_volume=True)
    with suppress(OSError):
        if changes.unsent and not sources.is_local_data(source):
            # With either pattern, what git tracks is sent.
            owner = Owner.SERVER if sources.is_named_as_data(source) else Owner.PROJECT
            entry = entry._replace(owner=owner, is_volume=False)
    yield entry


def _for_folder(sources: Sources, changes: FileChanges) -> Iterator[Entry]:
    """Yields proposed `files` entries for the untracked files sent, and `data` entries for those withheld."""
    source = changes.source
    data = changes.withheld | changes.secrets
    is_untracked = changes.unowned and not sources.tracked_files(source)
    files = {source} if is_untracked else _collapse_siblings(changes.unowned - data)
    data = _collapse_siblings(data) if files.isdisjoint(_collapse_siblings(data)) else data
    # A build adds and drops such files, and an entry for each would follow neither.
    groups = Counter(_group_of(path) for path in files if path.suffix and path.is_file())
    shared = {group for group, count in groups.items() if count > 1} - set(map(_group_of, data))
    yield from (
        Entry(_printable(sources.shown(group)), Owner.PROJECT, sources.shown(source)) for group in shared
    )
    files = {path for path in files if _group_of(path) not in shared or not path.is_file()}
    for owner, paths in ((Owner.PROJECT, files), (Owner.SERVER, data)):
        patterns = {path: pattern_for(path, str) for path in paths}
        for path in paths:
            # The pattern of a database also covers its logs.
            others = (
                Path(patterns[other]) for other in paths if other != path and path.name.startswith(other.name)
            )
            if path.is_dir() or not any(matches(pattern, path) for pattern in others):
                yield Entry(_printable(pattern_for(path, sources.shown)), owner, sources.shown(source))


def _collapse_siblings(paths: set[Path]) -> set[Path]:
    """Replaces the paths by their folder wherever it has more than _SIBLINGS_MAX of them."""
    crowded = {
        parent for parent, count in Counter(path.parent for path in paths).items() if count > _SIBLINGS_MAX
    }
    return {path for path in paths | crowded if crowded.isdisjoint(path.parents)}


def _group_of(path: Path) -> Path:
    """The pattern for the files of that folder with the same extension."""
    return path.parent / (WILDCARD + path.suffix)


def _printable(pattern: str) -> str:
    """Replaces unprintable characters by wildcards."""
    return "".join(character if character.isprintable() else WILDCARD for character in pattern)
