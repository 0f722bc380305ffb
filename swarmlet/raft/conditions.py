"""One manager's recent observations of stalled links, slow disks and elections.

`state` derives the election timeout from them, and recurring problems are reported to users. Safety does not
depend on this module: any timeout is safe. No I/O; times are seconds on the caller's monotonic clock.
"""

from collections import defaultdict, deque
from typing import NamedTuple

from swarmlet.api import pb

STALL_HEARTBEATS = 2.5
"""A peer that is silent for more heartbeat periods than these has stalled."""
STALL_MEMORY_SECONDS = 60.0
STALLS_MIN = 3
"""Fewer stalls are an outage or a restart. They say nothing of the link, and must not slow a failover."""
SYNC_MEMORY_SECONDS = 15.0
SLOW_SYNC_SECONDS = 0.5
REPORT_SECONDS = 600.0
"""How long slow syncs and elections are reported."""
EVENTS_MAX = 256
"""How many events of one kind are kept for each manager."""


class _Event(NamedTuple):
    at: float
    seconds: float


def _new_event_buffer() -> deque[_Event]:
    return deque(maxlen=EVENTS_MAX)


def _durations(events: deque[_Event], since: float) -> list[float]:
    return [event.seconds for event in events if event.at >= since]


class Conditions:
    def __init__(self) -> None:
        self._heard: dict[str, tuple[int, float]] = {}
        """By peer: the term and the time of its last heartbeat or reply."""
        self._stalls: defaultdict[str, deque[_Event]] = defaultdict(_new_event_buffer)
        self._stall_seconds = 0.0
        self._stalls_counted_at = float("-inf")
        self._syncs: defaultdict[str, deque[_Event]] = defaultdict(_new_event_buffer)
        self._sync_numbers: dict[str, int] = {}
        self._lost_leaders: deque[tuple[float, str]] = deque(maxlen=EVENTS_MAX)

    def record_message(self, peer: str, term: int, now: float, heartbeat_seconds: float) -> None:
        """Records a heartbeat or a reply to one. Within a term, these come at least once a period."""
        last_term, last_at = self._heard.get(peer, (-1, now))
        self._heard[peer] = term, now
        if term == last_term and now - last_at > STALL_HEARTBEATS * heartbeat_seconds:
            self._stalls[peer].append(_Event(now, now - last_at - heartbeat_seconds))
            self._stalls_counted_at = float("-inf")

    def stall_seconds(self, now: float) -> float:
        """Returns the duration of the recent, repeated stalls on the worst link; 0 if there are none."""
        # Called for every message, so it is computed only once a second.
        if now - self._stalls_counted_at >= 1.0:
            self._stalls_counted_at = now
            recent = (
                sorted(_durations(events, now - STALL_MEMORY_SECONDS)) for events in self._stalls.values()
            )
            # Not the longest: that may have been an outage.
            repeated = (stalls[-2] for stalls in recent if len(stalls) >= STALLS_MIN)
            self._stall_seconds = max(repeated, default=0.0)
        return self._stall_seconds

    def record_sync(self, manager: str, number: int, seconds: float, now: float) -> None:
        """Records that the manager's journal sync `number` has taken `seconds` so far."""
        syncs = self._syncs[manager]
        if syncs and self._sync_numbers[manager] == number:
            syncs.pop()
        self._sync_numbers[manager] = number
        syncs.append(_Event(now, seconds))

    def sync_seconds(self, manager: str, now: float, within: float = SYNC_MEMORY_SECONDS) -> float:
        """Returns the manager's longest recent sync; 0 if none took as long as a heartbeat period."""
        syncs = self._syncs.get(manager)
        return max(_durations(syncs, now - within), default=0.0) if syncs else 0.0

    def record_lost_leader(self, leader: str, now: float) -> None:
        """Records an election that a leader's silence has caused."""
        self._lost_leaders.append((now, leader))

    def report(self, now: float) -> pb.RaftConditions:
        """Returns the recent lost leaders, link stalls and slow disks."""
        since = now - REPORT_SECONDS
        report = pb.RaftConditions(
            silent_leader_ids=[leader for at, leader in self._lost_leaders if at >= since],
            stall_seconds=self.stall_seconds(now),
        )
        for manager, syncs in sorted(self._syncs.items()):
            slow = [sync for sync in syncs if sync.at >= since and sync.seconds >= SLOW_SYNC_SECONDS]
            if slow:
                report.slow_disks.add(
                    node_id=manager,
                    slow_syncs=len(slow),
                    longest_seconds=max(sync.seconds for sync in slow),
                    seconds_ago=now - slow[-1].at,
                )
        return report
