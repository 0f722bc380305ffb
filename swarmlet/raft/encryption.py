"""Encryption at rest for the write-ahead log and the snapshot: files that are sealed piece by piece.

A file begins with `magic, key id, file id, crc32, check`. The key id names the key that
seals everything in the file. The check is an empty text sealed with that key: it tells
a different key with the same id from damage. Every piece is bound to the file's first
three fields, of which the file id is random, and to its own place, so that it cannot be
moved within the file or to another. CRCs cover sealed bytes: finding damage takes no key.
"""

import os
import struct
import zlib
from dataclasses import dataclass
from pathlib import Path

from swarmlet.api.errors import SwarmletError
from swarmlet.ca.keyring import KEY_ID_BYTES, OVERHEAD_BYTES, KeyRing, SealBroken, SealingKey

PIECE_BYTES = 1 << 20
"""How much is encrypted at once. Larger pieces would hold the GIL, and so block the event loop, too long."""
_FILE_ID_BYTES = 16
_MAGIC_BYTES = 8
_NAMES = struct.Struct(f"<{_MAGIC_BYTES}s{KEY_ID_BYTES}s{_FILE_ID_BYTES}s")
_CRC = struct.Struct("<I")
HEADER_BYTES = _NAMES.size + _CRC.size + OVERHEAD_BYTES


@dataclass(frozen=True)
class FileSeal:
    """The key and the header fields with which one file is encrypted."""

    key: SealingKey
    names: bytes
    """Magic, key id, file id."""

    @classmethod
    def new(cls, magic: bytes, key: SealingKey) -> FileSeal:
        """Creates the seal of a new file, with a random file id."""
        return cls(key, _NAMES.pack(magic, key.id, os.urandom(_FILE_ID_BYTES)))

    @classmethod
    def read(
        cls, header: bytes, magic: bytes, keys: KeyRing, path: Path, corrupt: type[SwarmletError]
    ) -> FileSeal:
        """Reads the seal from a file's first HEADER_BYTES.

        Raises `corrupt`, or SealBroken when the key is not there.
        """
        message = f"{path} is not a raft {magic[2:6].decode().lower()} of this version"
        if header[:_MAGIC_BYTES] != magic:
            if header[: _MAGIC_BYTES - 1] == magic[:-1] and len(header) >= _MAGIC_BYTES:
                message += (
                    f": it has format {header[_MAGIC_BYTES - 1]}, this version reads format {magic[-1]}; "
                )
                message += "start the version of Swarmlet that wrote it"
            raise corrupt(message)
        if len(header) < HEADER_BYTES:
            raise corrupt(f"{path} is damaged: it ends within its first bytes")
        names, check = header[: _NAMES.size], header[_NAMES.size + _CRC.size : HEADER_BYTES]
        (crc,) = _CRC.unpack_from(header, _NAMES.size)
        if zlib.crc32(check, zlib.crc32(names)) != crc:
            raise corrupt(f"{path} is damaged in its first bytes")
        try:
            key = keys.find(names[_MAGIC_BYTES : _MAGIC_BYTES + KEY_ID_BYTES])
            key.open(check, names)
        except SealBroken as error:
            raise SealBroken(f"{path} cannot be opened: {error.message}") from None
        return cls(key, names)

    def header(self) -> bytes:
        check = self.key.seal(b"", self.names)
        return self.names + _CRC.pack(zlib.crc32(check, zlib.crc32(self.names))) + check

    def seal(self, data: bytes, position: bytes) -> bytes:
        """Encrypts `data`, bound to this file and to its position `position`."""
        return self.key.seal(data, self.names + position)

    def open(self, sealed: bytes, position: bytes) -> bytes:
        """Decrypts the part of the file at `position`. Raises SealBroken."""
        return self.key.open(sealed, self.names + position)
