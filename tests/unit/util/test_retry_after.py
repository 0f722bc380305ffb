from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

import pytest

from swarmlet.util.retry_after import parse_retry_after


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("120", 120),
        (" 0 ", 0),
        ("Sun, 06 Nov 1994 08:49:37 GMT", 0),
        ("Sun Nov  6 08:49:37 1994", 0),
        ("", None),
        ("soon", None),
        ("-1", None),
    ],
)
def test_only_seconds_or_an_http_date_are_parsed(text, seconds):
    assert parse_retry_after(text) == seconds


def test_a_retry_after_date_is_converted_to_a_delay_from_now():
    in_a_day = format_datetime(datetime.now(UTC) + timedelta(days=1), usegmt=True)

    assert parse_retry_after(in_a_day) == pytest.approx(86400, abs=600)
