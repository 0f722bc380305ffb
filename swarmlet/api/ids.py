"""Object ids: 25 characters of base 36, as Docker's."""

import hashlib
import random

ID_LENGTH = 25
_ALPHABET = "0123456789abcdefghijklmnopqrstuvwxyz"


def new_id(rng: random.Random) -> str:
    """A fresh id. 128 bits are drawn, so collisions need no handling."""
    return to_base36(rng.getrandbits(128), ID_LENGTH)


def id_from(*parts: str) -> str:
    """Returns an id derived from the parts, so that a repeated create names the same object."""
    digest = hashlib.sha256()
    for part in parts:
        encoded = part.encode()
        # With its length, so that no two lists of parts read the same.
        digest.update(len(encoded).to_bytes(8, "big") + encoded)
    return to_base36(int.from_bytes(digest.digest()[:16], "big"), ID_LENGTH)


def to_base36(number: int, length: int) -> str:
    """Returns `number` in base 36, padded with zeros to `length`, which has to be enough."""
    digits = []
    for _ in range(length):
        number, digit = divmod(number, 36)
        digits.append(_ALPHABET[digit])
    assert not number
    return "".join(reversed(digits))
