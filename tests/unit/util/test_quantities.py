"""Points in time as users name them, and sizes as they read them."""

from datetime import UTC, datetime

import pytest

from swarmlet.util.quantities import format_size, parse_moment


def test_zero_parses_as_the_unix_epoch_and_not_as_a_duration() -> None:
    assert parse_moment("0", datetime(2026, 1, 2, tzinfo=UTC)) == datetime(1970, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize("zone", ["Z", "+05:30"])
def test_a_date_with_a_zone_is_midnight_in_that_zone(zone: str) -> None:
    midnight = datetime.fromisoformat(f"2026-01-02T00:00:00{zone}")

    assert parse_moment(f"2026-01-02{zone}", datetime(2026, 2, 1, tzinfo=UTC)) == midnight


def test_a_size_that_is_rounded_up_to_a_thousand_gets_the_next_unit() -> None:
    assert format_size(999_400_000, 3) == "999MB"
    assert format_size(999_700_000, 3) == "1GB"
