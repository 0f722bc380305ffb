"""The backup file: header, state, checksum; encrypted unless the user insists otherwise.

`magic, header length u32, header (BackupHeader), payload, SHA-256 of everything before`. The payload is the
state as the store encodes it, either plain or encrypted with AES-256-GCM. The key is derived from a
passphrase with scrypt, or is the swarm's unlock key; magic and header are authenticated too. The checksum
detects damage before the user is asked for a passphrase. Scheduled backups are encrypted in `parts` instead.

Used by the command line, and by the leader for scheduled backups.
"""

import hashlib
import os
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from google.protobuf.message import DecodeError

from swarmlet.api import pb
from swarmlet.api.errors import InvalidArgument
from swarmlet.node.backup import parts

MAGIC = b"SWBACK\x00\x01"
FORMAT = 1
PARTS_FORMAT = 2
"""The format of a file that is encrypted in parts. The state in it still has FORMAT."""
SCRYPT_N = 1 << 16
"""Each guess at the passphrase costs 64 MiB and some tenths of a second."""
SCRYPT_R = 8
SCRYPT_P = 1
SCRYPT_LANES = 8
"""A daemon divides the key derivation into this many lanes, each of which needs 8 MiB."""
SCRYPT_BYTES_MAX = 1 << 28
"""The most memory that opening a file may use, whatever its header says."""
HEADER_BYTES_MAX = 1 << 16
CHUNK_BYTES = 1 << 20
_LENGTH = struct.Struct("<I")
_DIGEST_BYTES = 32
_KEY_BYTES = 32
_SALT_BYTES = 16
_NONCE_BYTES = 12
_TAG_BYTES = 16


@dataclass(frozen=True)
class Sealed:
    """A parsed backup file with a valid checksum, not yet decrypted."""

    header: pb.BackupHeader
    source: str
    _preamble: bytes = field(repr=False)
    _payload: bytes = field(repr=False)
    _is_in_parts: bool = False

    @property
    def is_encrypted(self) -> bool:
        return self.header.HasField("encryption")

    @property
    def needs_unlock_key(self) -> bool:
        """Whether the file is encrypted with the swarm's unlock key of that time, not with a passphrase."""
        return self.header.encryption.by_unlock_key

    def open(self, passphrase: str | None = None, *, unlock_key: bytes = b"") -> bytes:
        """Decrypts and returns the state. Raises InvalidArgument for a wrong passphrase or unlock key."""
        state = self._payload
        if self.is_encrypted:
            what = "unlock key" if self.needs_unlock_key else "passphrase"
            if not (unlock_key if self.needs_unlock_key else passphrase):
                raise InvalidArgument(f"{self.source} is encrypted: its {what} is needed")
            encryption = self.header.encryption
            key = unlock_key if self.needs_unlock_key else _derive_key(passphrase or "", encryption)
            try:
                if self._is_in_parts:
                    state = parts.decrypt(key, self._payload, self._preamble)
                else:
                    state = AESGCM(key).decrypt(encryption.nonce, self._payload, self._preamble)
            except InvalidTag:
                raise InvalidArgument(f"wrong {what} for {self.source}") from None
        if len(state) != self.header.payload_bytes:
            raise InvalidArgument(
                f"{self.source} holds {len(state)} bytes of state instead of {self.header.payload_bytes}"
            )
        return state


def encode(
    header: pb.BackupHeader, state: bytes, passphrase: str | None, *, unlock_key: bytes = b""
) -> bytes:
    """Returns a backup file's content; unencrypted without a passphrase or an unlock key (32 bytes)."""
    sealed_header = pb.BackupHeader()
    sealed_header.CopyFrom(header)
    sealed_header.format = FORMAT
    sealed_header.payload_bytes = len(state)
    sealed_header.ClearField("encryption")
    if unlock_key:
        sealed_header.encryption.nonce = os.urandom(_NONCE_BYTES)
        sealed_header.encryption.by_unlock_key = True
    elif passphrase is not None:
        sealed_header.encryption.salt = os.urandom(_SALT_BYTES)
        sealed_header.encryption.nonce = os.urandom(_NONCE_BYTES)
        sealed_header.encryption.scrypt_n = SCRYPT_N
        sealed_header.encryption.scrypt_r = SCRYPT_R
        sealed_header.encryption.scrypt_p = SCRYPT_P
    encoded = sealed_header.SerializeToString()
    preamble = MAGIC + _LENGTH.pack(len(encoded)) + encoded
    if sealed_header.HasField("encryption"):
        encryption = sealed_header.encryption
        key = unlock_key or _derive_key(passphrase or "", encryption)
        state = AESGCM(key).encrypt(encryption.nonce, state, preamble)
    body = preamble + state
    return body + hashlib.sha256(body).digest()


def encode_parts(header: pb.BackupHeader, state: Sequence[bytes], passphrase: str) -> bytes:
    """Returns a backup file's content, encrypted so that unchanged parts are equal in each backup."""
    encryption = pb.BackupEncryption(
        salt=hashlib.sha256(header.cluster_id.encode()).digest()[:_SALT_BYTES],
        nonce=bytes(_NONCE_BYTES),
        scrypt_n=SCRYPT_N // SCRYPT_LANES,
        scrypt_r=SCRYPT_R,
        scrypt_p=SCRYPT_P * SCRYPT_LANES,
    )
    sealed_header = pb.BackupHeader.FromString(header.SerializeToString())
    sealed_header.MergeFrom(pb.BackupHeader(format=PARTS_FORMAT, encryption=encryption))
    encoded = sealed_header.SerializeToString()
    preamble = MAGIC + _LENGTH.pack(len(encoded)) + encoded
    body = preamble + parts.encrypt(_derive_key(passphrase, encryption), state, preamble)
    return body + hashlib.sha256(body).digest()


def decode(data: bytes, source: str) -> Sealed:
    """Parses a backup file. Raises InvalidArgument, naming `source`, for anything but a complete backup."""
    start = len(MAGIC) + _LENGTH.size
    if data[: len(MAGIC)] != MAGIC:
        raise InvalidArgument(f"{source} is not a backup that this version can read")
    body, digest = data[:-_DIGEST_BYTES], data[-_DIGEST_BYTES:]
    if len(body) < start or hashlib.sha256(body).digest() != digest:
        raise InvalidArgument(f"{source} is damaged or incomplete: its checksum does not match")
    (length,) = _LENGTH.unpack_from(body, len(MAGIC))
    end = start + length
    if length > HEADER_BYTES_MAX or end > len(body):
        raise InvalidArgument(f"{source} has an unreadable header")
    try:
        header = pb.BackupHeader.FromString(body[start:end])
    except DecodeError:
        raise InvalidArgument(f"{source} has an unreadable header") from None
    if is_in_parts := header.format == PARTS_FORMAT and header.HasField("encryption"):
        header.format = FORMAT
    if header.format != FORMAT:
        raise InvalidArgument(
            f"{source} has format {header.format}, this version reads format {FORMAT}; restore it with "
            f"Swarmlet {header.version}, which made it"
        )
    if header.HasField("encryption"):
        _check_encryption(header.encryption, len(body) - end, source)
    return Sealed(header, source, body[:end], body[end:], is_in_parts)


def restore_requests(first: pb.RestoreRequest, state: bytes) -> Iterator[pb.RestoreRequest]:
    """The requests that send a backup to the daemon: the one with the header, then the state in pieces."""
    yield first
    for start in range(0, len(state), CHUNK_BYTES):
        yield pb.RestoreRequest(state=state[start : start + CHUNK_BYTES])


def _derive_key(passphrase: str, encryption: pb.BackupEncryption) -> bytes:
    # Unlike the scrypt of `cryptography`, hashlib's lets other threads run meanwhile.
    return hashlib.scrypt(
        passphrase.encode(errors="surrogateescape"),
        salt=encryption.salt,
        dklen=_KEY_BYTES,
        n=encryption.scrypt_n,
        r=encryption.scrypt_r,
        p=encryption.scrypt_p,
        maxmem=4 * SCRYPT_BYTES_MAX,
    )


def _check_encryption(encryption: pb.BackupEncryption, payload_bytes: int, source: str) -> None:
    """Raises InvalidArgument if the encryption parameters are malformed, or too costly to derive a key."""
    n, r, p = encryption.scrypt_n, encryption.scrypt_r, encryption.scrypt_p
    is_power_of_two = n > 1 and n & (n - 1) == 0
    # Each of the p lanes takes the time of one pass over that memory.
    is_affordable = r > 0 and p > 0 and 128 * n * r * p <= SCRYPT_BYTES_MAX
    # RFC 7914, section 2: n < 2^(128 * r / 8). OpenSSL would report a lack of memory instead.
    is_power_of_two = is_power_of_two and n.bit_length() <= 16 * r
    is_sealed = len(encryption.nonce) == _NONCE_BYTES and payload_bytes >= _TAG_BYTES
    is_derivable = encryption.by_unlock_key or (is_power_of_two and is_affordable)
    if not (is_derivable and is_sealed):
        raise InvalidArgument(f"{source} is encrypted in a way that this version cannot read")
