"""Converts between times and seconds from `NOW`, the default time of a plan."""

from datetime import timedelta

from tests.builders import NOW


def at(seconds):
    return NOW + timedelta(seconds=seconds)


def seconds_of(stamp):
    return (stamp.ToDatetime(NOW.tzinfo) - NOW).total_seconds()
