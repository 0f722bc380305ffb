"""Keeps users' text from controlling the terminal: control characters are printed as escapes, such as \\x1b.

All text that a command prints passes `EscapingStream`, so no command has to think of it. Bytes do not, so
logs and `exec` stay as they are. JSON keeps its meaning: it has the other control characters escaped already.
"""

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, TextIO, cast

_CONTROLS = r"\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069"
"""Without tabs and line ends; with the characters that reverse the direction of text."""
_IN_TEXT = rf"[{_CONTROLS}]|\r(?!\n)"
_IN_LINE = rf"[{_CONTROLS}\t\r\n]"
_COLOUR = r"\x1b\[[0-9;]*m"


def escaped(text: str, *, keeps_colours: bool = False) -> str:
    """Escapes the text's control characters, except tabs and line ends."""
    if text.replace("\n", "").isprintable():
        return text
    return re.sub(f"(?!{_COLOUR})(?:{_IN_TEXT})" if keeps_colours else _IN_TEXT, _escape, text)


def one_line(text: str) -> str:
    """Escapes control characters, so that a value cannot pass for further lines or columns."""
    return text if text.isprintable() else re.sub(_IN_LINE, _escape, text)


def _escape(match: re.Match[str]) -> str:
    return repr(match[0])[1:-1] if match[0] < " " else f"\\u{ord(match[0]):04x}"


class EscapingStream:
    """A text stream that escapes what is written to it."""

    encoding = "utf-8"
    """If it were ASCII, click would write to the buffer below."""

    def __init__(self, stream: TextIO) -> None:
        self.unescaped = stream

    def write(self, text: str) -> int:
        self.unescaped.write(escaped(text))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.unescaped, name)


@contextmanager
def escaping_output() -> Iterator[None]:
    """Escapes control characters on standard output and error while the block runs."""
    before = sys.stdout, sys.stderr
    sys.stdout, sys.stderr = (cast(TextIO, EscapingStream(stream)) for stream in before)
    try:
        yield
    finally:
        sys.stdout, sys.stderr = before


def unescaped_stdout() -> TextIO:
    """Returns stdout without escaping, for the program's own escape sequences."""
    return cast(TextIO, getattr(sys.stdout, "unescaped", sys.stdout))
