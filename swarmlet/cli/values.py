"""Parses and formats durations, sizes and numbers in the syntax of Docker's flags.

Pure functions for the flag types and the output. Parsers raise ValueError with
the reason: "must be a whole number, ..."; nothing here knows a flag or a message.
"""

import re
lazy from math import isfinite

from swarmlet.util.fields import parse_fields as parse_fields
from swarmlet.util.quantities import format_duration as format_duration
from swarmlet.util.quantities import format_size as format_size
from swarmlet.util.quantities import parse_bytes as parse_bytes
from swarmlet.util.quantities import parse_cpus as parse_cpus
from swarmlet.util.quantities import parse_duration as parse_duration
from swarmlet.util.quantities import parse_moment as parse_moment

WHOLE = "a whole number, 0 or more"
DURATION = "a duration such as 10s, 1m30s or 500ms"
SIZE = "a size such as 512m or 2g"
"""Descriptions of valid values, for the errors of flags."""


class UnmetRequirement(ValueError):
    """A reason that completes a sentence after the flag's name: "must be a percentage"."""


def parse_positive_duration(text: str) -> int:
    """Parses a duration such as "1m30s" into nanoseconds. Zero is allowed."""
    nanoseconds = parse_duration(text)
    if nanoseconds < 0:
        raise ValueError("duration cannot be negative")
    return nanoseconds


def parse_swap(text: str) -> int:
    """A size, or -1 for no limit."""
    return -1 if text == "-1" else parse_bytes(text)


def format_bytes(size: int) -> str:
    """A size as Docker prints it: "512MiB", "1.953KiB"."""
    value = float(size)
    for unit in ("B", "KiB", "MiB", "GiB", "TiB", "PiB"):
        if value < 1024:
            return f"{value:.4g}{unit}"
        value /= 1024
    return f"{value:.4g}EiB"


def parse_percent(text: str) -> int:
    if not re.fullmatch(r"[1-9][0-9]?%?", text):
        raise UnmetRequirement("must be a percentage from 1 to 99")
    return int(text.removesuffix("%"))


def parse_uint(text: str) -> int:
    """A number from 0 to 2^64-1."""
    if not re.fullmatch(r"[0-9]+", text):
        raise UnmetRequirement(f'must be {WHOLE}, not "{text}"')
    if int(text) >= 2**64:
        raise UnmetRequirement(f"must be less than 2^64, not {text}")
    return int(text)


def parse_uint32(text: str) -> int:
    number = parse_uint(text)
    if number >= 2**32:
        raise UnmetRequirement(f"must be less than 2^32, not {text}")
    return number


def parse_int(text: str) -> int:
    """A number that fits in 64 bits with a sign."""
    if not re.fullmatch(r"[+-]?[0-9]+", text):
        raise UnmetRequirement(f'must be a whole number, not "{text}"')
    if not -(2**63) <= int(text) < 2**63:
        raise UnmetRequirement(f"must be between -2^63 and 2^63, not {text}")
    return int(text)


def parse_int32(text: str) -> int:
    number = parse_int(text)
    if not -(2**31) <= number < 2**31:
        raise UnmetRequirement(f"must be between -2^31 and 2^31, not {text}")
    return number


def parse_ratio(text: str) -> float:
    try:
        number = float(text)
    except ValueError:
        raise UnmetRequirement(f'must be a number such as 0.2, not "{text}"') from None
    if not isfinite(number):
        raise UnmetRequirement(f'must be a number such as 0.2, not "{text}"')
    return number


def parse_bool(text: str) -> bool:
    if text in ("1", "t", "T", "TRUE", "true", "True"):
        return True
    if text in ("0", "f", "F", "FALSE", "false", "False"):
        return False
    raise UnmetRequirement(f'must be true or false, not "{text}"')


def human_duration(seconds: float) -> str:
    """How long ago, in Docker's words: "5 seconds", "About a minute", "3 weeks"."""
    whole = int(seconds)
    if whole < 1:
        return "Less than a second"
    if whole == 1:
        return "1 second"
    if whole < 60:
        return f"{whole} seconds"
    minutes = int(seconds / 60)
    if minutes == 1:
        return "About a minute"
    if minutes < 60:
        return f"{minutes} minutes"
    hours = int(seconds / 3600 + 0.5)
    if hours == 1:
        return "About an hour"
    for limit, size, unit in (
        (48, 1, "hours"),
        (24 * 7 * 2, 24, "days"),
        (24 * 30 * 2, 24 * 7, "weeks"),
        (24 * 365 * 2, 24 * 30, "months"),
    ):
        if hours < limit:
            return f"{hours // size} {unit}"
    return f"{int(seconds / 3600) // 24 // 365} years"


def short_id(identifier: str) -> str:
    return identifier.partition(":")[2][:12] if ":" in identifier else identifier[:12]


def familiar_image(image: str) -> str:
    """An image as people write it: no digest beside a tag, no default registry."""
    name, at, _digest = image.partition("@")
    last = name.rsplit("/", 1)[-1]
    if ":" not in last:
        return image
    for prefix in ("docker.io/library/", "docker.io/", "index.docker.io/library/", "index.docker.io/"):
        if name.startswith(prefix):
            return name.removeprefix(prefix)
    return name if at else image


def natural_key(text: str) -> list[tuple[int, int, str]]:
    """Returns a sort key that compares numbers by value, so that "web.2" comes before "web.10"."""
    return [(0, int(p), "") if p.isdigit() else (1, 0, p) for p in re.split(r"(\d+)", text) if p]
