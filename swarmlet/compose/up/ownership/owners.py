"""Reads who owns mounted paths, as the lists `files` and `data` of the Compose file say it.

A plain path in a list gets a mount of its own: a copy for each task, or a volume. A pattern, which has a `*`,
changes no mount. It decides about the files that git does not track, and that no task has written.
"""

import re
from collections.abc import Iterator, Set
from enum import Enum
from functools import cache
from pathlib import Path
from typing import Any

from swarmlet.compose.project import absolute
from swarmlet.compose.schema import EXTENSION
from swarmlet.compose.up.kinds import Kind
from swarmlet.compose.up.loading.reader import Application

WILDCARD = "*"


class Owner(Enum):
    """Who owns a mounted path. The values are the keys of the lists below `x-swarmlet`."""

    PROJECT = "files"
    SERVER = "data"


class Owners:
    """Looks up paths in the lists `files` and `data`. Invalid entries are recorded as project errors."""

    def __init__(self, application: Application, mounted: Set[Path]) -> None:
        self._mounted = mounted
        self._entries: dict[Path, Owner] = {}
        self.chosen: dict[Path, Kind] = {}
        """The kind of each path that is listed without a wildcard."""
        for keys, owner, text, path in _read_lists(application):
            if problem := self._add(path, owner):
                application.project.refuse(keys, f"{EXTENSION}.{owner.value} lists {text}, which {problem}")

    def of(self, source: Path, path: Path) -> Owner | None:
        """Returns the owner of a file in the mounted `source`; None if no entry says."""
        entry = self.entry_for(source, path)
        return None if entry is None else self._entries[entry]

    def entry_for(self, source: Path, path: Path) -> Path | None:
        """Returns the longest entry that covers the file."""
        copied = (entry for entry, kind in self.chosen.items() if kind is Kind.FILES)
        around = [entry for entry in copied if path.is_relative_to(entry)]
        matching = [entry for entry in self._patterns(source) if matches(entry, path)]
        return max([*around, *matching], key=lambda entry: len(str(entry)), default=None)

    def is_data_volume(self, path: Path) -> bool:
        """Whether the path, or a folder around it, is listed plainly below `data`."""
        return any(self.chosen.get(folder) is Kind.DATA for folder in (path, *path.parents))

    def has_pattern_in(self, source: Path, folder: Path, owner: Owner) -> bool:
        """Whether a pattern of that owner is about files in the folder, which lies in `source`."""
        inner = (pattern for pattern in self._patterns(source) if len(pattern.parts) > len(folder.parts))
        return any(self._entries[pattern] is owner and _prefix_matches(pattern, folder) for pattern in inner)

    def has_own_pattern(self, source: Path, owner: Owner) -> bool:
        """Whether a pattern of that owner lies in the mounted folder, and in no mount inside it."""
        inner = {path for path in (*self._mounted, *self.chosen) if source in path.parents}
        patterns = (pattern for pattern in self._patterns(source) if inner.isdisjoint(pattern.parents))
        return any(self._entries[pattern] is owner for pattern in patterns)

    def _patterns(self, source: Path) -> Iterator[Path]:
        """Yields the wildcard entries that apply to the source. `./*` does not apply to a mount of `./db`."""
        for entry in self._entries.keys() - self.chosen.keys():
            if entry.parts[: len(source.parts)] == source.parts or _is_for_file(entry, source):
                yield entry

    def _add(self, path: Path, owner: Owner) -> str:
        """Adds an entry of `files` or `data`. Returns why it is invalid, or ""."""
        is_pattern = path not in self._mounted and WILDCARD in str(path)
        is_mounted = not self._mounted.isdisjoint({path, *path.parents})
        if is_pattern and owner is Owner.PROJECT:
            is_mounted = is_mounted or any(_is_for_file(path, source) for source in self._mounted)
        if not is_mounted:
            return "no service mounts: give a path of the project"
        if self._entries.setdefault(path, owner) is not owner:
            return f"is listed below {self._entries[path].value} too"
        if not is_pattern:
            self.chosen[path] = Kind(owner.value)
            if owner is Owner.SERVER and _is_file(path):
                hint = "" if path in self._mounted else f". To keep it from being sent, add a {WILDCARD}"
                return f"is a file: only a folder can be a volume{hint}"
        return ""


def matches(pattern: Path, path: Path) -> bool:
    """Whether the pattern covers the file. `*` is any part of one name, and a final `/*` all in a folder."""
    depth, pattern_depth = len(path.parts), len(pattern.parts)
    is_deep_enough = depth >= pattern_depth if pattern.name == WILDCARD else depth == pattern_depth
    return is_deep_enough and _prefix_matches(pattern, path)


def _prefix_matches(pattern: Path, path: Path) -> bool:
    """Whether the path's components match the pattern's, as far as the shorter of the two goes."""
    return all(
        _compile_glob(glob).fullmatch(name) for glob, name in zip(pattern.parts, path.parts, strict=False)
    )


@cache
def _compile_glob(name: str) -> re.Pattern[str]:
    return re.compile(".*".join(map(re.escape, name.split(WILDCARD))), re.DOTALL)


def _is_for_file(pattern: Path, source: Path) -> bool:
    """Whether the source is a single file, which the pattern covers."""
    return matches(pattern, source) and _is_file(source)


def _is_file(path: Path) -> bool:
    try:
        return path.is_file()
    except OSError:
        return False


def _read_lists(application: Application) -> Iterator[tuple[tuple[str, ...], Owner, str, Path]]:
    """Yields each entry of `files` and `data` as its key path, owner, text and absolute path."""
    project, origin = application.project, application.origin
    home = origin.variables.get("HOME", "~")
    services = application.all_services
    lists: dict[tuple[str, ...], Any] = {(): project.section(EXTENSION)}
    lists |= {("services", name): service.get(EXTENSION, {}) for name, service in services.items()}
    for key_path, extension in lists.items():
        for owner in Owner:
            for text in extension.get(owner.value, ()):
                path = Path(absolute(origin.directory, home + text[1:] if text.startswith("~") else text))
                yield (*key_path, EXTENSION, owner.value), owner, text, path
