"""Times as seconds from now, which is the time of every plan."""

from __future__ import annotations

from datetime import timedelta

from tests.builders import NOW


def at(seconds):
    return NOW + timedelta(seconds=seconds)


def seconds_of(stamp):
    return (stamp.ToDatetime(NOW.tzinfo) - NOW).total_seconds()
