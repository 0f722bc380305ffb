"""Says which paths a `.dockerignore` keeps out of a build's context."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from docker.utils.build import PatternMatcher


def ignore_rule(candidates: Sequence[Path]) -> Callable[[Path], bool]:
    """Returns a predicate for whether the first readable ignore file excludes a context-relative path."""

    @cache
    def matcher() -> PatternMatcher:
        # The library takes long to import, and a complete checkout never needs it.
        from docker.utils.build import PatternMatcher

        return PatternMatcher(_patterns(candidates))

    return lambda path: matcher().matches(str(path))  # type: ignore[arg-type]  # it needs a text


def _patterns(candidates: Sequence[Path]) -> list[str]:
    """Returns the patterns of the first readable file."""
    for file in candidates:
        with suppress(OSError):
            lines = file.read_text(errors="replace").splitlines()
            return [line.strip() for line in lines if not line.startswith("#")]
    return []
