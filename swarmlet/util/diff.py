"""The difference between two texts, with a limit on the work that finding it takes."""

from collections import Counter
from collections.abc import Sequence
from difflib import Match, SequenceMatcher
from typing import Final

STEPS_MAX: Final = 3_000_000
"""How many pairs of equal lines are examined, which takes about a second."""
_CONTEXT_LINES: Final = 2
_WINDOW_LINES_FIRST: Final = 32
_AGREEING_LINES_MIN: Final = 8


def difference(before: str, after: str) -> list[str]:
    """Returns the lines of `diff -u`, without its header."""
    old, new = before.splitlines(), after.splitlines()
    lines = []
    for group in _Matcher(old, new).get_grouped_opcodes(_CONTEXT_LINES):
        (_, old_start, _, new_start, _), (_, _, old_end, _, new_end) = group[0], group[-1]
        lines.append(f"@@ -{_range(old_start, old_end)} +{_range(new_start, new_end)} @@")
        for tag, old_start, old_end, new_start, new_end in group:
            lines += [f"{' ' if tag == 'equal' else '-'}{line}" for line in old[old_start:old_end]]
            if tag != "equal":
                lines += [f"+{line}" for line in new[new_start:new_end]]
    return lines


def _range(start: int, end: int) -> str:
    """Formats a line range for the hunk header of a unified diff."""
    return str(end) if end - start == 1 else f"{start + (end > start)},{end - start}"


class _Matcher(SequenceMatcher[str]):
    """A SequenceMatcher with a step limit, because difflib takes cubic time if lines repeat.

    Parts beyond the limit count as replaced.
    """

    def __init__(self, old: Sequence[str], new: Sequence[str]) -> None:
        super().__init__(None, old, new)
        self._old, self._new = old, new
        self._counts = Counter(new)
        self._steps_left = STEPS_MAX

    def find_longest_match(
        self, alo: int = 0, ahi: int | None = None, blo: int = 0, bhi: int | None = None
    ) -> Match:
        assert ahi is not None and bhi is not None
        old, new, shorter = self._old, self._new, min(ahi - alo, bhi - blo)
        if same := next((n for n in range(shorter) if old[alo + n] != new[blo + n]), shorter):
            return Match(alo, blo, same)
        if same := next((n for n in range(shorter) if old[ahi - 1 - n] != new[bhi - 1 - n]), shorter):
            return Match(ahi - same, bhi - same, same)
        # The texts mostly agree again soon, so it looks nearby first.
        window = _WINDOW_LINES_FIRST
        while self._steps_left > 0:
            old_end, new_end = min(ahi, alo + window), min(bhi, blo + window)
            self._steps_left -= new_end - blo + sum(1 + self._counts[line] for line in old[alo:old_end])
            if self._steps_left > 0:
                match = super().find_longest_match(alo, old_end, blo, new_end)
                if match.size >= _AGREEING_LINES_MIN or (old_end, new_end) == (ahi, bhi):
                    return match
            window *= 4
        return Match(alo, blo, 0)
