"""Makes failing steps few, by delta debugging."""

from __future__ import annotations

import time
from collections.abc import Callable

from tests.twin.project import Step


def shrink(steps: list[Step], fails: Callable[[list[Step]], bool], seconds: float) -> list[Step]:
    """The fewest steps found in about that time for which `fails` holds. The last step always stays.

    Commands go first, and the latest of them first, since they take the time of each further try.
    """
    deadline = time.monotonic() + seconds
    kept = list(range(len(steps)))
    tried = set()

    def drop(candidates: list[int]) -> None:
        nonlocal kept
        size = len(candidates)
        while size:
            for end in range(len(candidates), 0, -size):
                rest = [index for index in kept if index not in candidates[max(0, end - size) : end]]
                if rest == kept or tuple(rest) in tried or time.monotonic() > deadline:
                    continue
                tried.add(tuple(rest))
                if fails([steps[index] for index in rest]):
                    kept = rest
            size = 0 if size == 1 else (size + 1) // 2

    first = next(index for index in kept if steps[index][0] == "compose")
    drop(kept[first + 1 : -1])
    # With a service go all steps about it.
    for name in {step[1] for step in steps if step[0] == "service"} - set(steps[-1]):
        rest = [index for index in kept if name not in steps[index]]
        if time.monotonic() < deadline and fails([steps[index] for index in rest]):
            kept = rest
    before = None
    while before != kept:
        before = kept
        drop(kept[:-1])
    return [steps[index] for index in kept]
