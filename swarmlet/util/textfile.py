"""Decodes users' text files: UTF-8, or UTF-16 with a byte order mark, with any line ends."""

from __future__ import annotations

import webencodings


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
