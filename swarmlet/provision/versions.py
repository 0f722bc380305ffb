"""What the nodes of earlier releases can do, where no feature level says so."""

from __future__ import annotations

import re


def version_key(text: str) -> tuple[int, ...]:
    """Parses a version into a sort key: the release's numbers, then the commit's. The default is 0.1."""
    match = re.match(r"(\d+)\.(\d+)\.(\d+)(?:\+(\d+)\.)?", text)
    return tuple(int(number or 0) for number in match.groups()) if match else (0, 1, 0, 0)
