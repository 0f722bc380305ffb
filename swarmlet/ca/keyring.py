"""Encrypts what a manager keeps on disk: authenticated encryption with keys that have ids.

Used by `raft` for the journal and the snapshot and by `node` for its key file; `node` also stores
and unlocks the keys. Keys never appear in an error, a log or a repr.
"""

import os
from dataclasses import dataclass, field

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarmlet.api.errors import FailedPrecondition

KEY_BYTES = 32
KEY_ID_BYTES = 8
NONCE_BYTES = 12
TAG_BYTES = 16
OVERHEAD_BYTES = NONCE_BYTES + TAG_BYTES
"""How much longer sealed data is than its content."""


class SealBroken(FailedPrecondition):
    """Sealed data cannot be opened: it was sealed with another key, or changed since."""


@dataclass(frozen=True)
class SealingKey:
    """One AES-256-GCM key. Good for 2**32 seals, because nonces are random (NIST SP 800-38D)."""

    id: bytes
    key: bytes = field(repr=False)

    def __post_init__(self) -> None:
        if len(self.id) != KEY_ID_BYTES or len(self.key) != KEY_BYTES:
            raise ValueError(f"a key has {KEY_BYTES} bytes and an id of {KEY_ID_BYTES}")

    @classmethod
    def generate(cls) -> SealingKey:
        return cls(os.urandom(KEY_ID_BYTES), os.urandom(KEY_BYTES))

    def seal(self, data: bytes, context: bytes) -> bytes:
        """Encrypts and authenticates the data.

        `context` says what the data is and where it belongs. `open` needs it again: it is not stored.
        """
        nonce = os.urandom(NONCE_BYTES)
        return nonce + AESGCM(self.key).encrypt(nonce, data, context)

    def open(self, sealed: bytes, context: bytes) -> bytes:
        """Decrypts what `seal` returned for this context. Raises SealBroken."""
        if len(sealed) < OVERHEAD_BYTES:
            raise SealBroken("sealed data is too short")
        try:
            return AESGCM(self.key).decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], context)
        except InvalidTag:
            raise SealBroken("sealed data was changed, or sealed with another key") from None


class KeyRing:
    """The current key, and older ones that may still be needed to open data. One thread changes it."""

    def __init__(self, current: SealingKey, *older: SealingKey) -> None:
        self.current = current
        self.older: tuple[SealingKey, ...] = older

    def renew(self, key: SealingKey) -> None:
        """Makes `key` the current one. Other threads may seal and open meanwhile."""
        self.older = (self.current, *self.older)
        self.current = key

    def forget_older(self) -> None:
        self.older = ()

    def seal(self, data: bytes, context: bytes) -> bytes:
        """Seals with the current key; the result begins with its id."""
        key = self.current
        return key.id + key.seal(data, context)

    def open(self, sealed: bytes, context: bytes) -> bytes:
        """Opens the result of `seal`. Raises SealBroken."""
        return self.find(sealed[:KEY_ID_BYTES]).open(sealed[KEY_ID_BYTES:], context)

    def find(self, key_id: bytes) -> SealingKey:
        """Returns the key with this id. Raises SealBroken for an unknown one."""
        for key in (self.current, *self.older):
            if key.id == key_id:
                return key
        raise SealBroken(f"the key {key_id.hex()} that sealed this is not among this manager's keys")
