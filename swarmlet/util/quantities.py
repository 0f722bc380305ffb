"""Durations, points in time, sizes and processors as people write them in flags and files.

Parsers raise ValueError with Docker's (that is, Go's) words.
"""

import re
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta

_UNITS_NS: Mapping[str, int] = {
    "ns": 1,
    "us": 1_000,
    "µs": 1_000,
    "μs": 1_000,
    "ms": 1_000_000,
    "s": 1_000_000_000,
    "m": 60_000_000_000,
    "h": 3_600_000_000_000,
}
_DURATION_PART = re.compile(r"(\d+(?:\.\d*)?|\.\d+)([^\d.]+)")
_INT64_MAX = 2**63 - 1
_SIZE = re.compile(r"(\d+(?:\.\d+)?|\.\d+) ?([kmgtpe]?)(i?b)?", re.IGNORECASE)
_RATIONAL = re.compile(r"[^eE]{1,40}(?:[eE][+-]?\d{1,2})?")
_SIZE_POWERS = "kmgtpe"


def parse_duration(text: str) -> int:
    """Returns the nanoseconds of a Go duration: "1m30s", "250ms", "0"."""
    sign, rest = (-1, text[1:]) if text.startswith("-") else (1, text.removeprefix("+"))
    if rest == "0":
        return 0
    total = 0
    position = 0
    while position < len(rest):
        part = _DURATION_PART.match(rest, position)
        if part is None:
            if re.fullmatch(r"\d+(\.\d*)?|\.\d+", rest[position:]):
                raise ValueError(f'time: missing unit in duration "{text}"')
            raise ValueError(f'time: invalid duration "{text}"')
        unit = _UNITS_NS.get(part[2])
        if unit is None:
            raise ValueError(f'time: unknown unit "{part[2]}" in duration "{text}"')
        whole, _, fraction = part[1].partition(".")
        # As in Go, each part is rounded down.
        total += int(whole + fraction) * unit // 10 ** len(fraction)
        position = part.end()
    if not rest or total > _INT64_MAX:
        raise ValueError(f'time: invalid duration "{text}"')
    return sign * total


def format_duration(nanoseconds: int) -> str:
    """A duration as Go prints it: "1m30s", "500ms", "0s"."""
    if nanoseconds < 0:
        return "-" + format_duration(-nanoseconds)
    if nanoseconds == 0:
        return "0s"
    for unit, size in (("ns", 1), ("µs", 1_000), ("ms", 1_000_000)):
        if nanoseconds < size * 1_000:
            return _decimal(nanoseconds, size) + unit
    hours, rest = divmod(nanoseconds, _UNITS_NS["h"])
    minutes, rest = divmod(rest, _UNITS_NS["m"])
    text = _decimal(rest, _UNITS_NS["s"]) + "s"
    if hours or minutes:
        text = f"{minutes}m{text}"
    return f"{hours}h{text}" if hours else text


def _decimal(number: int, size: int) -> str:
    """Formats `number / size` as a decimal without trailing zeros. `size` is a power of ten."""
    whole, part = divmod(number, size)
    fraction = str(part).rjust(len(str(size)) - 1, "0").rstrip("0")
    return f"{whole}.{fraction}" if fraction else str(whole)


def parse_moment(text: str, now: datetime) -> datetime:
    """The time that `--since` names: a date, an RFC 3339 time, Unix seconds, or how long ago ("42m")."""
    # Imported lazily, here and below, so that commands which only print lists start fast.
    from decimal import Decimal, InvalidOperation

    try:
        # As in Docker, "0" is the beginning of Unix time: --since 0 leaves nothing out.
        if text != "0":
            return now - timedelta(microseconds=parse_duration(text) / 1000)
    except ValueError:
        pass  # not a duration: one of the absolute forms below
    try:
        if re.fullmatch(r"\d+(\.\d+)?", text):
            return datetime.fromtimestamp(float(Decimal(text)), UTC)
        # Python would take a date's zone for its time of day. After a "-", the user may well mean that.
        moment = datetime.fromisoformat(re.sub(r"^(\d{4}-\d\d-\d\d)(?=[Z+])", r"\1T00:00", text))
    except ValueError, InvalidOperation, OverflowError, OSError:
        raise ValueError(
            f'parsing time "{text}": want a time like 2013-01-02T13:23:37Z or a duration like 42m'
        ) from None
    return moment if moment.tzinfo else moment.astimezone()


def parse_bytes(text: str) -> int:
    """Returns the bytes of a size with binary units: "512m", "1.5GiB", "100"."""
    from decimal import Decimal

    match = _SIZE.fullmatch(text)
    if match is None:
        raise ValueError(f"invalid size: '{text}'")
    power = _SIZE_POWERS.index(match[2].lower()) + 1 if match[2] else 0
    size = int(Decimal(match[1]) * 1024**power)
    if size > _INT64_MAX:
        raise ValueError(f"invalid size: '{text}'")
    return size


def parse_cpus(text: str) -> int:
    """Parses "0.5", "2" or "1/4" into billionths of a CPU."""
    from fractions import Fraction

    try:
        # Python would compute a power of ten of any size.
        nano = Fraction(text if _RATIONAL.fullmatch(text) else "") * 1_000_000_000
    except ValueError, ZeroDivisionError:
        raise ValueError(f"failed to parse {text} as a rational number") from None
    if nano.denominator != 1:
        raise ValueError("value is too precise")
    if abs(nano) > _INT64_MAX:
        raise ValueError(f"failed to parse {text}: value out of range")
    return int(nano)


def format_size(size: int, digits: int = 4) -> str:
    """A size as Docker prints what is stored or sent: "1.45kB", "16.43MB"."""
    value = float(size)
    for unit in ("B", "kB", "MB", "GB", "TB", "PB"):
        if float(f"{value:.{digits}g}") < 1000:
            return f"{value:.{digits}g}{unit}"
        value /= 1000
    return f"{value:.{digits}g}EB"
