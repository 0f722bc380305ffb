"""Decides when an agent reports its wall-clock time to the leader, which lists nodes with clock skew."""

import asyncio
from collections.abc import Callable
from datetime import datetime

from google.protobuf.timestamp_pb2 import Timestamp

STEP_SECONDS_MIN = 2.0
REPEAT_SECONDS = 600.0
"""The time between periodic reports: clocks drift apart even if nobody sets them."""


class ClockReports:
    def __init__(self, now: Callable[[], datetime]) -> None:
        self._now = now
        self._shown_seconds = 0.0
        self._reported_at = 0.0

    def report(self) -> Timestamp:
        """Returns the current time, and records it as reported. Send it at once."""
        self._shown_seconds = self._now().timestamp()
        self._reported_at = asyncio.get_running_loop().time()
        return Timestamp(seconds=round(self._shown_seconds))

    def is_due(self) -> bool:
        """Whether the clock was set since the last report, or the periodic report is due."""
        elapsed_seconds = asyncio.get_running_loop().time() - self._reported_at
        step_seconds = self._now().timestamp() - self._shown_seconds - elapsed_seconds
        return abs(step_seconds) >= STEP_SECONDS_MIN or elapsed_seconds >= REPEAT_SECONDS
