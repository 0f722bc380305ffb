"""How far the journal was synced, noted in a file beside it.

From the journal alone, a damaged end cannot be told from a write that a crash cut short. The watermark is
written after each sync of the journal and is not synced itself, so it costs a commit no second wait for the
disk. It is therefore never ahead of what was durable, and after a power loss it may be behind or unreadable.
Versions that do not know it leave it behind too: it names the journal file that it is about.
"""

import contextlib
import os
import struct
import zlib
from pathlib import Path
from typing import NamedTuple

_FIELDS = struct.Struct("<32sQQ")
_CRC = struct.Struct("<I")


class Watermark(NamedTuple):
    file_id: bytes
    """A digest of the journal's header, which changes with every rewrite."""
    synced_bytes: int
    last_index: int


class WatermarkFile:
    """The file that holds the watermark. Blocking; one user at a time."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._fd: int | None = None

    def read(self) -> Watermark | None:
        """Returns the watermark; None if there is none, or it is damaged. Raises OSError."""
        try:
            data = self.path.read_bytes()
        except FileNotFoundError:
            return None
        fields, crc = data[: _FIELDS.size], data[_FIELDS.size :]
        if len(fields) < _FIELDS.size or crc != _CRC.pack(zlib.crc32(fields)):
            return None
        return Watermark(*_FIELDS.unpack(fields))

    def write(self, mark: Watermark) -> None:
        """Writes the watermark and ignores errors: the journal is durable, an older mark is still true."""
        fields = _FIELDS.pack(*mark)
        with contextlib.suppress(OSError):
            if self._fd is None:
                self._fd = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            os.pwrite(self._fd, fields + _CRC.pack(zlib.crc32(fields)), 0)

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None
