"""The released formats of a manager's files, built without the code that reads and writes them."""

import hashlib
import os
import struct
import zlib
from contextlib import suppress
from pathlib import Path

from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarmlet.ca.keyring import KeyRing, SealingKey

KEY = SealingKey(b"key-id-5", b"k" * 32)
KEYS = KeyRing(KEY)
MIB = 1_048_576
JOURNAL_NAMES = b"SWJRNL\x00\x02" + b"key-id-5" + bytes(16)
SNAPSHOT_NAMES = b"SWSNAP\x00\x02" + b"key-id-5" + bytes(16)
"""The magic, key id and file id of a header. File ids and nonces are zeros here, as they are in real files
when a test replaces `os.urandom` with `bytes`.
"""


def u64(*numbers):
    return struct.pack(f"<{len(numbers)}Q", *numbers)


def crc(data):
    return struct.pack("<I", zlib.crc32(data))


def sealed(data, context):
    return bytes(12) + AESGCM(KEY.key).encrypt(bytes(12), data, context)


def sealed_pieces(data, context):
    return [
        sealed(data[start : start + MIB], context + struct.pack("<Q?", number, start + MIB >= len(data)))
        for number, start in enumerate(range(0, len(data), MIB))
    ]


def file_header(names):
    check = sealed(b"", names)
    return names + crc(names + check) + check


def record(kind, body):
    return bytes([kind]) + u64(len(body)) + body


def entry(index, term=1, command=b"x"):
    return record(1, u64(index, term) + command)


def frame(sequence, payload, names=JOURNAL_NAMES):
    body = b"".join(sealed_pieces(payload, names + u64(sequence)))
    rest = u64(len(body), sequence) + body
    return b"FJWS" + crc(rest) + rest


def journal_file(*payloads):
    """Builds a journal with one frame per payload. The header has 64 bytes, a frame of one `entry` 78."""
    frames = (frame(sequence, payload) for sequence, payload in enumerate(payloads, 1))
    return file_header(JOURNAL_NAMES) + b"".join(frames)


def watermark_file(synced_bytes, last_index, file_id=None):
    fields = (file_id or hashlib.sha256(JOURNAL_NAMES).digest()) + u64(synced_bytes, last_index)
    return fields + crc(fields)


def snapshot_stream(state, header=b"\x08\x01\x10\x2a\x18\x07"):
    """Builds a snapshot as managers send it.

    The default header (6 bytes) says format 1, entry 42, term 7. The stream is then 50 bytes longer than
    `state`.
    """
    content = b"SWSTRM\x00\x01" + struct.pack("<I", len(header)) + header + state
    return content + hashlib.sha256(content).digest()


def snapshot_file(stream):
    slots = (crc(piece) + piece for piece in sealed_pieces(stream, SNAPSHOT_NAMES))
    return file_header(SNAPSHOT_NAMES) + b"".join(slots)


def names_in(directory):
    return sorted(path.name for path in directory.iterdir())


def open_files(directory):
    """Returns the files in this directory that the process holds open."""
    targets = []
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            targets.append(descriptor.readlink())
    return [target.name for target in targets if target.parent == directory]


def no_space(*_, **__):
    """Replaces a system call, and fails as on a full disk."""
    raise OSError(28, os.strerror(28))
