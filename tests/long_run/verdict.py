"""Tells a level series of measurements from one that keeps growing."""

from collections.abc import Sequence
from itertools import combinations
from statistics import median

ROUNDS_MIN = 12


def last_third(values: Sequence[float]) -> Sequence[float]:
    """Caches and histories may fill before it. Raises ValueError if it is too short to show a trend."""
    if len(values) < ROUNDS_MIN:
        raise ValueError(f"a verdict needs {ROUNDS_MIN} rounds, not {len(values)}")
    return values[len(values) * 2 // 3 - 1 :]


def growth(values: Sequence[float]) -> float:
    """How much the values rise in their last third, by the Theil-Sen line, which ignores single peaks."""
    last = last_third(values)
    slopes = [(b - a) / (j - i) for (i, a), (j, b) in combinations(enumerate(last), 2)]
    return median(slopes) * (len(last) - 1)
