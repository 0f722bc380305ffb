"""The unlock key of a swarm: creates it, writes it as text, and reads that text.

It only seals the keys of the managers' files (`keyring`). Kept in the cluster object; the operator
must enter it to start a locked manager.
"""

import base64
import binascii
import random

from swarmlet.api.errors import InvalidArgument
from swarmlet.ca.keyring import KEY_BYTES, KEY_ID_BYTES, SealingKey

PREFIX = "SWMKEY-1-"
INVALID_KEY = "swarm could not be unlocked: invalid key provided"

_ID = bytes(KEY_ID_BYTES)
"""A fixed key id, because there is only one unlock key at a time."""


class InvalidUnlockKey(InvalidArgument):
    """The text is not an unlock key, or not the right one. The message is Docker's."""

    def __init__(self, hint: str = "") -> None:
        super().__init__(f"{INVALID_KEY}. {hint}" if hint else INVALID_KEY)


def generate(rng: random.Random) -> bytes:
    """Returns a new unlock key. `rng` must be random.SystemRandom() outside simulations."""
    return rng.randbytes(KEY_BYTES)


def to_text(key: bytes) -> str:
    """Returns the key in Docker's format: a prefix, and base64 without padding."""
    return PREFIX + base64.b64encode(key).decode().rstrip("=")


def from_text(text: str) -> bytes:
    """Parses an unlock key. Raises InvalidUnlockKey, which does not quote the text."""
    encoded = text.strip().removeprefix(PREFIX)
    try:
        key = base64.b64decode(encoded + "=" * (-len(encoded) % 4), validate=True)
    except binascii.Error, ValueError:
        raise InvalidUnlockKey from None
    if not text.strip().startswith(PREFIX) or len(key) != KEY_BYTES:
        raise InvalidUnlockKey
    return key


def sealing_key(key: bytes) -> SealingKey:
    return SealingKey(_ID, key)
