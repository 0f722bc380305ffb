"""Shrinks a schedule to the smallest one that still causes the same violation."""

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from tests.sim.harness.runs.schedule import Schedule, Step
from tests.sim.harness.runs.search import gist, play

GAP_SECONDS = 0.5
ROUNDS_MAX = 8


class Shrinking:
    """One search for a smaller schedule. `play` says what a schedule violates."""

    def __init__(
        self,
        schedule: Schedule,
        violations: Sequence[str],
        *,
        seconds: float,
        violates: Callable[[Schedule], Sequence[str]] | None = None,
    ) -> None:
        """`violations` are those of `schedule`; the first is to stay. `seconds` limits the search."""
        self.smallest = schedule
        self.violations = list(violations)
        self.tried = 0
        self._gist = gist(violations[0])
        self._end = time.monotonic() + seconds
        self._violates = violates or _violations_of

    def run(self) -> Schedule:
        """Returns the smallest schedule found that causes the same violation."""
        for _ in range(ROUNDS_MAX):
            before = self.smallest
            if before.kind in ("history", "data", "spread"):
                # It ends with its violation, its steps have no times, and its settings name the hosts.
                self._drop(lambda step, last=before.steps[-1]: step is not last and step.act != "create")
            else:
                self._end_early()
                self._drop(lambda step: step.is_fault)
                self._drop(lambda step: not step.is_fault)
                self._need_fewer_hosts()
                self._shorten()
            if self.smallest == before or self._is_over():
                break
        return self.smallest

    def _is_over(self) -> bool:
        return time.monotonic() >= self._end

    def _try(self, candidate: Schedule) -> bool:
        """Returns whether the candidate causes the same violation, and if so keeps it as the smallest."""
        if candidate == self.smallest or self._is_over():
            return False
        self.tried += 1
        found = self._violates(candidate)
        if not any(gist(violation) == self._gist for violation in found):
            return False
        self.smallest, self.violations = candidate, list(found)
        return True

    # ---- ways to be smaller

    def _end_early(self) -> None:
        """Leaves out everything after a moment: halving finds how early it can be."""
        seconds = self.smallest.seconds
        least, most = 0.0, seconds
        while most - least > max(0.5, seconds / 50) and not self._is_over():
            middle = (least + most) / 2
            steps = [step for step in self.smallest.steps if step.at < middle]
            if self._try(replace(self.smallest, seconds=middle, steps=tuple(steps))):
                most = middle
            else:
                least = middle

    def _drop(self, which: Callable[[Step], bool]) -> None:
        """Takes away as many as possible of some steps, in smaller and smaller pieces (delta debugging)."""
        steps = [step for step in self.smallest.steps if which(step)]
        size = len(steps)
        while size and not self._is_over():
            for chunk in list(_chunks(steps, size)):
                if self._try(self._without(chunk)):
                    gone = {id(step) for step in chunk}
                    steps = [step for step in steps if id(step) not in gone]
            size //= 2

    def _without(self, gone: Sequence[Step]) -> Schedule:
        ids = {id(step) for step in gone}
        return self.smallest.with_steps([step for step in self.smallest.steps if id(step) not in ids])

    def _need_fewer_hosts(self) -> None:
        for name, least in (("workers", 0), ("spare", 0), ("managers", 3), ("size", 3)):
            while self.smallest.world.get(name, 0) > least:
                world: dict[str, Any] = {**self.smallest.world, name: self.smallest.world[name] - 1}
                if not self._try(replace(self.smallest, world=world)):
                    break

    def _shorten(self) -> None:
        """Faults that end sooner, and no more time between two steps than is needed."""
        self._try(self._without_gaps())
        for number, step in enumerate(self.smallest.steps):
            while step.args.get("seconds", 0.0) > 0.1 and not self._is_over():
                step = replace(step, args={**step.args, "seconds": round(step.args["seconds"] / 2, 3)})
                steps = list(self.smallest.steps)
                steps[number] = step
                if not self._try(self.smallest.with_steps(steps)):
                    break

    def _without_gaps(self) -> Schedule:
        steps: list[Step] = []
        at = last = 0.0
        for step in self.smallest.steps:
            at += min(step.at - last, GAP_SECONDS)
            last = step.at
            steps.append(replace(step, at=round(at, 3)))
        rest = self.smallest.seconds - last
        return replace(self.smallest, steps=tuple(steps), seconds=at + rest)


def _chunks(steps: Sequence[Step], size: int) -> Iterator[list[Step]]:
    for start in range(0, len(steps), size):
        yield list(steps[start : start + size])


def _violations_of(schedule: Schedule) -> Sequence[str]:
    return play(schedule).violations
