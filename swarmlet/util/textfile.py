"""Reads and decodes users' text files: UTF-8, or UTF-16 with a byte order mark, with any line ends."""

import errno
from pathlib import Path
from typing import IO, Final

import webencodings

FILE_BYTES_MAX: Final = 8 << 20


def read_limited(stream: IO[bytes], bytes_max: int = FILE_BYTES_MAX) -> bytes:
    """Reads a stream to its end. Raises OSError, also for one that is too large or endless."""
    if len(data := stream.read(bytes_max + 1)) > bytes_max:
        raise OSError(errno.EFBIG, f"the file is too large: at most {bytes_max >> 20} MiB are read")
    return data


def read_small_file(name: str) -> bytes:
    """Reads a file with the limit of `read_limited`. Raises OSError."""
    with Path(name).open("rb") as stream:
        return read_limited(stream)


def decode(data: bytes, name: str) -> str:
    """Decodes a file, without its byte order mark, and with "\\n" at the end of every line.

    PowerShell writes UTF-16. `name` is for errors: raises ValueError with the line that cannot be read.
    """
    try:
        text, _ = webencodings.decode(data, webencodings.UTF8, errors="strict")
    except UnicodeDecodeError as error:
        before = error.object[: error.start].decode(error.encoding, "replace")
        cause = f"invalid {error.encoding.removesuffix('-le').removesuffix('-be').upper()}"
    else:
        if "\0" not in text:
            return _normalize_newlines(text)
        before = text.partition("\0")[0]
        cause = "a NUL character, as in UTF-32, or in UTF-16 without a byte order mark"
    line = _normalize_newlines(before).count("\n") + 1
    raise ValueError(f"{name}:{line}: {cause}: save the file as UTF-8")


def _normalize_newlines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")
