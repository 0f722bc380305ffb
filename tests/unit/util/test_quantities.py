"""Points in time as users name them."""

from __future__ import annotations

from datetime import UTC, datetime

from swarmlet.util.quantities import parse_moment


def test_zero_is_the_beginning_of_unix_time_and_no_duration() -> None:
    assert parse_moment("0", datetime(2026, 1, 2, tzinfo=UTC)) == datetime(1970, 1, 1, tzinfo=UTC)
