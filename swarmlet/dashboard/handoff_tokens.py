"""Signed handoff tokens, with which a page whose manager is lost logs in at another one.

All managers have the signing key. An open page keeps a token (its "pass") in memory and gets a new one every
few seconds. Tokens are neither stored nor looked up, so they also work without a majority. Each manager
accepts a token once.
"""

import base64
import binascii
import hashlib
import hmac
import json
import secrets
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Final

from swarmlet.api import pb

PASS_SECONDS: Final = 600
PASS_LENGTH_MAX: Final = 1024
_MAC_BYTES: Final = 32

type GetKey = Callable[[], bytes]
"""Returns the present key; empty if there is none."""


@dataclass(frozen=True)
class HandoffToken:
    name: str
    role: pb.AccessRole.ValueType
    shell: bool
    session_ends: float
    """By the wall clock, like `ends`."""
    session: str
    """The digest of the session's cookie."""
    is_token: bool
    """Whether the session's cookie is an access token, which may be removed at any time."""
    ends: float = 0
    number: str = ""


def write(token: HandoffToken, key: bytes) -> str:
    """Serializes and signs the handoff token, with a new expiry time and nonce."""
    body = asdict(token) | {"ends": time.time() + PASS_SECONDS, "number": secrets.token_hex(8)}
    text = json.dumps(body, separators=(",", ":")).encode()
    return base64.urlsafe_b64encode(_mac(text, key) + text).decode().rstrip("=")


def read(text: str, key: bytes) -> HandoffToken | None:
    """Verifies and parses a handoff token; None if it is invalid or has expired."""
    if not key or not _MAC_BYTES < len(text) <= PASS_LENGTH_MAX or not text.isascii():
        return None
    try:
        decoded = base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))
    except binascii.Error:
        return None
    mac, body = decoded[:_MAC_BYTES], decoded[_MAC_BYTES:]
    if not hmac.compare_digest(mac, _mac(body, key)):
        return None
    try:
        token = HandoffToken(**json.loads(body))
    except TypeError:
        # A token from another version, with other fields.
        return None
    return token if time.time() < min(token.ends, token.session_ends) else None


def _mac(body: bytes, key: bytes) -> bytes:
    return hmac.digest(hashlib.sha256(b"swarmlet dashboard pass\0" + key).digest(), body, "sha256")
