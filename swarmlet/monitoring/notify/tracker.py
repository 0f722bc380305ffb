"""Decides which problems are news: those that have lasted a moment, and those that have stayed away.

A problem is new once, again if it becomes critical, and resolved once. Each time that it comes back, it has
to stay away longer before it counts as resolved, so one that flaps soon stays open. No I/O and no clock.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from copy import deepcopy
from typing import Final

from swarmlet.api import pb
from swarmlet.monitoring.problems.detection import CRITICAL, Problem

SETTLE_SECONDS: Final = 10.0
"""From a problem's first appearance until it is posted: a task that restarts once is no news."""
RESOLVE_SECONDS: Final = 15.0
RESOLVE_FACTOR: Final = 4
MEMORY_SECONDS: Final = 3600.0
"""How long a resolved problem is remembered; also the longest that one has to stay away."""
UNDELIVERED_SECONDS_MAX: Final = 24 * 3600.0
"""After that, news of a problem that has ended is dropped."""
PROBLEMS_MAX: Final = 2_000
PENDING_MAX: Final = 200
"""Further problems wait until some of these are delivered."""
TITLE_LENGTH_MAX: Final = 160
REASON_LENGTH_MAX: Final = 400
_CHECK_OUTPUT: Final = re.compile(r"(?<=task: unhealthy): .*")
"""A health check's output is one line. It is not posted: it may have a URL with a password."""

Key = tuple[str, str]


class Tracker:
    """For one term of leadership: a new leader watches again before it reports a change."""

    def __init__(self) -> None:
        self._first_seen: dict[Key, float] = {}
        self._last_seen: dict[Key, float] = {}

    def updated(
        self, stored: Iterable[pb.NotifiedProblem], problems: Iterable[Problem], now: float
    ) -> list[pb.NotifiedProblem]:
        """What is to be stored, given the present problems; news is marked as pending."""
        entries = {(entry.kind, entry.id): deepcopy(entry) for entry in stored}
        # The worst comes first, and counts.
        present: dict[Key, Problem] = {}
        for problem in problems:
            present.setdefault((problem.kind, problem.id), problem)
        self._note(present, entries, now)
        room = PENDING_MAX - sum(entry.is_pending for entry in entries.values())
        for key, problem in present.items():
            has_room = room > 0 and (key in entries or len(entries) < PROBLEMS_MAX)
            if has_room and now - self._first_seen[key] >= SETTLE_SECONDS:
                entry = entries.setdefault(key, pb.NotifiedProblem(kind=problem.kind, id=problem.id))
                room -= _open(entry, problem, now)
        for key, entry in list(entries.items()):
            if key not in present and not _close(entry, now - self._last_seen[key], now):
                del entries[key]
        return list(entries.values())

    def _note(self, present: Iterable[Key], known: Iterable[Key], now: float) -> None:
        for key in present:
            self._first_seen.setdefault(key, now)
            self._last_seen[key] = now
        self._first_seen = {
            key: at for key, at in self._first_seen.items() if now - self._last_seen[key] < RESOLVE_SECONDS
        }
        self._last_seen = {key: self._last_seen.get(key, now) for key in (*known, *self._first_seen)}


def _open(entry: pb.NotifiedProblem, problem: Problem, now: float) -> bool:
    """Records a present problem in its entry. Returns whether that is news."""
    if entry.is_resolved and entry.is_pending:
        # Nobody has heard that it was over.
        entry.is_resolved = entry.is_pending = False
    is_worse = problem.severity == CRITICAL and entry.severity != CRITICAL
    if entry.severity and not entry.is_resolved and not is_worse:
        return False
    entry.recurrences += entry.is_resolved
    entry.is_resolved, entry.is_pending, entry.changed_at_seconds = False, True, int(now)
    entry.severity = problem.severity
    entry.title = shortened(problem.title, TITLE_LENGTH_MAX)
    entry.reason = shortened(_CHECK_OUTPUT.sub("", problem.reason), REASON_LENGTH_MAX)
    return True


def _close(entry: pb.NotifiedProblem, absent_seconds: float, now: float) -> bool:
    """Ages the entry of an absent problem, resolving it in time. Returns whether to keep the entry."""
    age_seconds = now - entry.changed_at_seconds
    if entry.is_pending:
        return age_seconds < UNDELIVERED_SECONDS_MAX
    if entry.is_resolved:
        return age_seconds < MEMORY_SECONDS
    if absent_seconds >= min(RESOLVE_SECONDS * RESOLVE_FACTOR ** min(entry.recurrences, 10), MEMORY_SECONDS):
        entry.is_resolved, entry.is_pending, entry.changed_at_seconds = True, True, int(now)
    return True


def shortened(text: str, length_max: int) -> str:
    return text if len(text) <= length_max else f"{text[: length_max - 1]}…"
