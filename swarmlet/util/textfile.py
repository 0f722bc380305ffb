"""Decodes text files in UTF-8, UTF-16 or UTF-32, with any line ends."""

from __future__ import annotations

import codecs

_MARKS = (
    # The mark of UTF-16 is the beginning of that of UTF-32.
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


def decode(data: bytes, name: str) -> str:
    """Decodes a file, without its byte order mark, and with "\\n" at the end of every line.

    It is UTF-8, or what its mark says; PowerShell writes UTF-16. `name` is for errors: raises
    ValueError with the line where the text is neither.
    """
    mark, encoding = encoding_of(data)
    try:
        text = data[len(mark) :].decode(encoding)
    except UnicodeDecodeError as error:
        before = error.object[: error.start].decode(encoding, "replace")
        line = _normalize_newlines(before).count("\n") + 1
        kind = encoding.removesuffix("-le").removesuffix("-be").upper()
        raise ValueError(f"{name}:{line}: invalid {kind}: save the file as UTF-8") from None
    return _normalize_newlines(text)


def encoding_of(data: bytes) -> tuple[bytes, str]:
    """Returns the file's byte order mark, which may be empty, and the encoding of the rest."""
    return next(((m, e) for m, e in _MARKS if data.startswith(m)), (b"", _guess_encoding(data)))


def _guess_encoding(data: bytes) -> str:
    """Guesses the encoding of a file without a byte order mark.

    As in YAML, it assumes that the file begins with an ASCII character.
    """
    if len(data) >= 2 and not data[0] and data[1]:
        return "utf-16-be"
    return "utf-16-le" if len(data) >= 2 and data[0] and not data[1] else "utf-8"


def _normalize_newlines(text: str) -> str:
    return text.replace("\r\n", "\n").replace("\r", "\n")
