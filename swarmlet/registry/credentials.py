"""Credentials for a registry, in the form of Docker's header X-Registry-Auth, in which services keep them."""

import base64
import json
from collections.abc import Mapping
from typing import Any

_URL_SAFE = bytes.maketrans(b"+/", b"-_")


def encode(config: Mapping[str, Any]) -> bytes:
    """Encodes `config`, whose keys are in lower case, as X-Registry-Auth; empty if it contains no login."""
    if not any(config.get(key) for key in ("username", "identitytoken", "registrytoken")):
        return b""
    return base64.urlsafe_b64encode(json.dumps(config).encode())


def decode(header: bytes) -> dict[str, Any]:
    """Decodes X-Registry-Auth, with keys in lower case, as Docker ignores case.

    Raises ValueError, without a text.
    """
    # Some clients write the other alphabet, or leave out the padding.
    encoded = header.strip().rstrip(b"=").translate(_URL_SAFE)
    try:
        return _parse(base64.b64decode(encoded + b"=" * (-len(encoded) % 4), altchars=b"-_", validate=True))
    except ValueError, RecursionError:
        # Without the cause, which may quote the credentials.
        raise ValueError from None


def decode_stored(auth: bytes) -> dict[str, Any]:
    """Decodes the credentials in a service's spec, which may also be plain JSON; empty if malformed."""
    try:
        return _parse(auth) if auth.lstrip().startswith(b"{") else decode(auth)
    except ValueError, RecursionError:
        return {}


def _parse(text: bytes) -> dict[str, Any]:
    """Parses a JSON object, and puts its keys in lower case. Raises ValueError."""
    config = json.loads(text)
    if not isinstance(config, dict):
        raise ValueError  # noqa: TRY004 - the same error as for invalid JSON
    return {key.lower(): value for key, value in config.items()}
