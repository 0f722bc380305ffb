"""Hides credentials in the queries of the router's access log, which Traefik writes as they were sent."""

import re
from typing import Final

_PARAMETER: Final = re.compile(rb'(?<=[?&])([^\s"?&=]{1,64})=[^\s&]+')
_SENSITIVE: Final = re.compile(rb"(?i)pass|pwd|secret|token|key|sig|auth|credential|session|jwt|^code$")


def redacted(line: bytes) -> bytes:
    """Returns the line without the values of query parameters with names like `password` or `api_key`."""
    return _PARAMETER.sub(
        lambda match: match[1] + b"=REDACTED" if _SENSITIVE.search(match[1]) else match[0], line
    )
