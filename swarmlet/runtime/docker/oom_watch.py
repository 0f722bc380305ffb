"""Counts the OOM kills in one container, and decides whether one of them has ended it.

The control group's counter is exact, but is gone when the container ends. The engine's events are prompt, but
some are missed, and its `OOMKilled` flag stays set after the kill of any child. So both sources are used.
"""

from __future__ import annotations

import math
import signal
import time
from collections import deque
from typing import Final

from swarmlet.api import pb
from swarmlet.runtime import procfs

CAUSE_SECONDS: Final = 5.0
"""An exit so soon after the kill of a child counts as its effect."""
KILLED_EXIT_CODE: Final = 128 + signal.SIGKILL


class OomWatch:
    def __init__(self) -> None:
        self._kills = pb.OomKills()
        self._event_at = -math.inf
        self._host_kills = deque([procfs.out_of_memory_kills()], maxlen=2)
        """The host's counter at the last two samples: a dying container may still be in the last one."""

    def note_event(self) -> None:
        self._event_at = time.monotonic()

    def note_sample(self, kills: int, host_kills: int) -> None:
        """Records the counters of the running container and of its host."""
        self._host_kills.append(host_kills)
        self._count(kills)

    def note_exit(self) -> None:
        """Counts a first kill that came too late for any sample."""
        self._count(int(self._is_event_recent()))

    def kills(self, reported: pb.OomKills) -> pb.OomKills | None:
        """Returns the kills, if any. Those that an earlier daemon has `reported` keep their time."""
        newest = self._kills if self._kills.count > reported.count else reported
        return newest if newest.count else None

    def explains(self, exit_code: int, *, is_flagged: bool) -> bool:
        """Whether the container has just exited because of a kill. `is_flagged` is its `OOMKilled`."""
        has_survived_one = self._kills.count > 0 or self._event_at > -math.inf
        is_first_kill = is_flagged and exit_code == KILLED_EXIT_CODE and not has_survived_one
        return is_first_kill or self._is_event_recent()

    def has_host_just_killed(self) -> bool:
        """Whether the kernel has killed any process since shortly before the container's end."""
        return procfs.out_of_memory_kills() > self._host_kills[0]

    def _is_event_recent(self) -> bool:
        return time.monotonic() - self._event_at < CAUSE_SECONDS

    def _count(self, kills: int) -> None:
        if kills > self._kills.count:
            self._kills.count = kills
            self._kills.last_at.GetCurrentTime()
