"""Counts the OOM kills in one container, and decides whether one of them has ended it.

The control group's counter is exact, but is gone when the container ends. The engine's events are prompt, but
some are missed, and its `OOMKilled` flag stays set after the kill of any child. So both sources are used.
"""

import math
import signal
import time
from collections import deque
from typing import Final, NamedTuple

from swarmlet.api import pb
from swarmlet.runtime import kernel_memory, procfs
from swarmlet.runtime.kernel_memory import GroupMemory, NestedOoms

CAUSE_SECONDS: Final = 5.0
"""An exit so soon after the kill of a child counts as its effect."""
KILLED_EXIT_CODE: Final = 128 + signal.SIGKILL


class _Sample(NamedTuple):
    group: GroupMemory
    siblings: NestedOoms | None
    """The counters of all containers beside it, and its own."""


class OomWatch:
    def __init__(self) -> None:
        self.exit_cause = ""
        self._kills = pb.OomKills()
        self._event_at = -math.inf
        self._host_kills = deque([procfs.out_of_memory_kills()], maxlen=2)
        """The host's counter at the last two samples: a dying container may still be in the last one."""
        self._samples: deque[_Sample] = deque(maxlen=2)

    def note_event(self) -> None:
        """Records the time of an `oom` event from the engine."""
        self._event_at = time.monotonic()

    def note_sample(self, group: GroupMemory, host_kills: int, siblings: NestedOoms | None) -> None:
        """Records the counters of the running container, of its host, and of the groups below its parent."""
        self._host_kills.append(host_kills)
        # Counted first, so that the size is one from before the kill.
        self._count(group.oom_kills)
        self._samples.append(_Sample(group, siblings))

    def note_fatal_kill(self, cause: str) -> None:
        """Records that an OOM kill ended the container, even if no sample or event showed one."""
        self.exit_cause = cause
        self._count(1)

    def note_exit(self) -> None:
        """Records the container's exit, and counts a first OOM kill that came after the last sample."""
        self._count(int(self._is_event_recent()))

    def kills(self, reported: pb.OomKills) -> pb.OomKills | None:
        """Returns the kills, if any. Those that an earlier daemon has `reported` keep their time."""
        newest = self._kills if self._kills.count > reported.count else reported
        return newest if newest.count else None

    def explains(self, exit_code: int, *, is_flagged: bool) -> bool:
        """Whether an OOM kill has just ended the container. `is_flagged` is its `OOMKilled`."""
        has_survived_one = self._kills.count > 0 or self._event_at > -math.inf
        is_first_kill = is_flagged and exit_code == KILLED_EXIT_CODE and not has_survived_one
        return is_first_kill or self._is_event_recent()

    def has_host_just_killed(self) -> bool:
        """Whether the kernel has killed any process since shortly before the container's end."""
        return procfs.out_of_memory_kills() > self._host_kills[0]

    def used_bytes(self) -> int:
        """Returns the container's recent size; 0 if it is so new that it may still have been growing."""
        return max(sample.group.used_bytes for sample in self._samples) if len(self._samples) > 1 else 0

    def was_killed_below_its_limit(self) -> bool:
        """Whether a container was just OOM-killed, although none has reached its own memory limit."""
        if not self._samples or (before := self._samples[0].siblings) is None:
            return False
        now = kernel_memory.nested_ooms(self._samples[0].group.parent)
        return now is not None and now.kills > before.kills and now.limits_reached == before.limits_reached

    def _is_event_recent(self) -> bool:
        return time.monotonic() - self._event_at < CAUSE_SECONDS

    def _count(self, kills: int) -> None:
        """Raises the kill count to `kills` if it is lower, and records the time and memory use."""
        if kills > self._kills.count:
            self._kills.count = kills
            self._kills.used_bytes = self.used_bytes()
            self._kills.last_at.GetCurrentTime()
