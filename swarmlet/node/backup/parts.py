"""Encrypts a state part by part, so that equal parts give equal bytes, and restic stores them only once.

Each part is its length and its AES-SIV ciphertext. An HMAC at the end authenticates the header and the
order of the parts. Whoever reads the repository learns their sizes, and which of them have not changed.
"""

import hashlib
import hmac
import struct
from collections.abc import Iterable

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

_LENGTH = struct.Struct("<I")
_TAG_BYTES = 32


def encrypt(key: bytes, parts: Iterable[bytes], header: bytes) -> bytes:
    cipher = AESSIV(hmac.digest(key, b"parts", "sha512"))
    sealed = (cipher.encrypt(part, None) for part in parts if part)
    body = b"".join(piece for part in sealed for piece in (_LENGTH.pack(len(part)), part))
    return body + _authentication_tag(key, header, body)


def decrypt(key: bytes, payload: bytes, header: bytes) -> bytes:
    """Authenticates and decrypts the payload, and returns its parts joined. Raises InvalidTag."""
    body = payload[:-_TAG_BYTES]
    if not hmac.compare_digest(_authentication_tag(key, header, body), payload[-_TAG_BYTES:]):
        raise InvalidTag
    cipher, parts, end = AESSIV(hmac.digest(key, b"parts", "sha512")), [], 0
    while end < len(body):
        start = end + _LENGTH.size
        end = start + _LENGTH.unpack_from(body, end)[0]
        parts.append(cipher.decrypt(body[start:end], None))
    return b"".join(parts)


def _authentication_tag(key: bytes, header: bytes, body: bytes) -> bytes:
    return hmac.digest(
        key, b"whole" + hashlib.sha256(header).digest() + hashlib.sha256(body).digest(), "sha256"
    )
