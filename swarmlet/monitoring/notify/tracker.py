"""Debounces notifications: decides when a problem has lasted, or been absent, long enough to be posted.

A problem is posted when it is new, again if its severity changes or it gets a new cause, and once when
resolved. After each recurrence it must be absent for longer to count as resolved, so one that flaps soon
stays open; the same holds for ceasing to be critical. No I/O and no clock.
"""

import re
import zlib
from collections import Counter
from collections.abc import Iterable, Sequence
from copy import deepcopy
from typing import Final

from swarmlet.api import pb
from swarmlet.monitoring.problems.detection import CRITICAL, Problem
from swarmlet.util.plurals import ellipsis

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
CAUSES_MAX: Final = 16
"""Remembered for one problem."""
TITLE_LENGTH_MAX: Final = 160
REASON_LENGTH_MAX: Final = 400
_CHECK_OUTPUT: Final = re.compile(r"(?<=task: unhealthy): .*")
"""A health check's output is one line. It is not posted: it may have a URL with a password."""

type Key = tuple[str, str]


class Tracker:
    """Debounces problems for one term of leadership: a new leader observes anew before it posts."""

    def __init__(self) -> None:
        self._problems = _Sightings[Key]()
        self._listed = _Sightings[Key]()
        self._critical = _Sightings[Key]()
        self._causes = _Sightings[tuple[Key, str]]()
        self._downgrades = Counter[Key]()
        """How often each entry has gone from critical to a warning."""

    def updated(
        self, stored: Iterable[pb.NotifiedProblem], problems: Sequence[Problem], now: float
    ) -> list[pb.NotifiedProblem]:
        """Returns the stored entries updated with the current problems. Those to be posted are pending."""
        entries = {(entry.kind, entry.id): deepcopy(entry) for entry in stored}
        # The worst comes first, and counts.
        problems_by_key: dict[Key, Problem] = {}
        for problem in problems:
            problems_by_key.setdefault((problem.kind, problem.id), problem)
        # A problem that has become another's consequence is no news by itself, but it is not resolved.
        with_effects = [*problems, *(effect for problem in problems for effect in problem.consequences)]
        present = {(problem.kind, problem.id) for problem in with_effects}
        critical = {(problem.kind, problem.id) for problem in with_effects if problem.severity == CRITICAL}
        causes = {key: _cause_ids(problem) for key, problem in problems_by_key.items()}
        self._problems.note(present, now, remembered=entries)
        self._listed.note(problems_by_key, now)
        self._critical.note(critical, now, remembered=entries)
        self._causes.note([(key, cause) for key in causes for cause in causes[key]], now)
        room = PENDING_MAX - sum(entry.is_pending for entry in entries.values())
        for key, problem in problems_by_key.items():
            has_room = room > 0 and (key in entries or len(entries) < PROBLEMS_MAX)
            if has_room and self._listed.has_lasted(key, now):
                entry = entries.setdefault(key, pb.NotifiedProblem(kind=problem.kind, id=problem.id))
                lasting = [cause for cause in causes[key] if self._causes.has_lasted((key, cause), now)]
                if lasting and self._is_downgraded(entry, now):
                    # The warning is posted as a new problem, so the next outage is news whatever its cause.
                    self._downgrades[key] += 1
                    entry.severity = ""
                    del entry.cause_ids[:]
                room -= _open(entry, problem, lasting, now)
        for key, entry in list(entries.items()):
            if key not in present and not _close(entry, now - self._problems.last_seen[key], now):
                del entries[key]
                self._downgrades.pop(key, None)
        return list(entries.values())

    def _is_downgraded(self, entry: pb.NotifiedProblem, now: float) -> bool:
        """Whether a problem that was posted as critical has not been so for long enough to say that."""
        if entry.severity != CRITICAL or entry.is_pending or entry.is_resolved:
            return False
        key = (entry.kind, entry.id)
        recurrences = entry.recurrences + self._downgrades[key]
        return now - self._critical.last_seen[key] >= _resolve_seconds(recurrences)


class _Sightings[K]:
    """Since when, and until when, each key was seen. A short absence does not count."""

    def __init__(self) -> None:
        self._first_seen: dict[K, float] = {}
        self.last_seen: dict[K, float] = {}

    def note(self, present: Iterable[K], now: float, remembered: Iterable[K] = ()) -> None:
        """Records that the `present` keys were seen now, and forgets long absent ones unless `remembered`."""
        for key in present:
            self._first_seen.setdefault(key, now)
            self.last_seen[key] = now
        self._first_seen = {
            key: at for key, at in self._first_seen.items() if now - self.last_seen[key] < RESOLVE_SECONDS
        }
        self.last_seen = {key: self.last_seen.get(key, now) for key in (*remembered, *self._first_seen)}

    def has_lasted(self, key: K, now: float) -> bool:
        """Whether the key was first seen at least SETTLE_SECONDS ago."""
        return now - self._first_seen[key] >= SETTLE_SECONDS


def _cause_ids(problem: Problem) -> list[str]:
    """Returns hashes of the problem's own cause, and of the first few of its critical consequences."""
    critical = sorted(
        f"{effect.kind} {effect.id}" for effect in problem.consequences if effect.severity == CRITICAL
    )
    causes = [problem.cause_id, *critical[: CAUSES_MAX // 2]]
    return [f"{zlib.crc32(cause.encode()):x}" for cause in causes]


def _open(entry: pb.NotifiedProblem, problem: Problem, lasting: Sequence[str], now: float) -> bool:
    """Records a present problem in its entry. Returns whether it must be posted.

    `lasting` are those of its causes that have lasted long enough to be news.
    """
    if entry.is_resolved and entry.is_pending:
        # Its resolution has not been posted yet.
        entry.is_resolved = entry.is_pending = False
    title = ellipsis(problem.title, TITLE_LENGTH_MAX)
    if entry.severity and not entry.is_resolved:
        if not entry.cause_ids and entry.title == title:
            # An older leader has posted it.
            entry.cause_ids.extend(_cause_ids(problem))
        is_worse = problem.severity == CRITICAL and entry.severity != CRITICAL
        # A pending post is not replaced by that of a further cause, which waits for its turn.
        has_new_cause = not entry.is_pending and not set(lasting) <= set(entry.cause_ids)
        if not is_worse and not has_new_cause:
            return False
    earlier = [] if entry.is_resolved else list(entry.cause_ids)
    entry.cause_ids[:] = list(dict.fromkeys([*_cause_ids(problem), *earlier]))[:CAUSES_MAX]
    entry.recurrences += entry.is_resolved
    entry.is_resolved, entry.is_pending, entry.changed_at_seconds = False, True, int(now)
    entry.severity, entry.title = problem.severity, title
    entry.reason = _posted_reason(problem)
    return True


def _posted_reason(problem: Problem) -> str:
    """Returns the problem's reason and the titles of its consequences, which get up to half of the room."""
    titles = "; ".join(effect.title for effect in problem.consequences)
    results = ellipsis(f"\nAs a result: {titles}", REASON_LENGTH_MAX // 2) if titles else ""
    return ellipsis(_CHECK_OUTPUT.sub("", problem.reason), REASON_LENGTH_MAX - len(results)) + results


def _close(entry: pb.NotifiedProblem, absent_seconds: float, now: float) -> bool:
    """Ages the entry of an absent problem, resolving it in time. Returns whether to keep the entry."""
    age_seconds = now - entry.changed_at_seconds
    if entry.is_pending:
        return age_seconds < UNDELIVERED_SECONDS_MAX
    if entry.is_resolved:
        return age_seconds < MEMORY_SECONDS
    if absent_seconds >= _resolve_seconds(entry.recurrences):
        entry.is_resolved, entry.is_pending, entry.changed_at_seconds = True, True, int(now)
    return True


def _resolve_seconds(recurrences: int) -> float:
    """Returns how long a problem must be absent to count as resolved."""
    return min(RESOLVE_SECONDS * float(RESOLVE_FACTOR ** min(recurrences, 10)), MEMORY_SECONDS)
