"""Lists of KEY=VALUE with commas between them: the long syntax of many flags."""

import re

LONG_SYNTAX = re.compile(r"\w+=\w+(,\w+=\w+)*")
"""Matches a part of every text in the long syntax, and of none in a short one."""


def parse_fields(text: str) -> list[str]:
    """Splits one line of comma-separated values, of which some may be in quotation marks."""
    import csv

    try:
        rows = list(csv.reader([text], strict=True))
    except csv.Error as error:
        raise ValueError(f"parse error: {error}") from None
    if not rows or not rows[0]:
        raise ValueError("value is empty")
    return rows[0]


def parse_pair(field: str) -> tuple[str, str]:
    """Splits KEY=VALUE, and puts the key in lower case. Raises ValueError."""
    key, equals, value = field.partition("=")
    if not equals or not key:
        raise ValueError(f"invalid field '{field}' must be a key=value pair")
    return key.lower(), value
