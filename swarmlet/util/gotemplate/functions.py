"""Go's own template functions, and how Go prints a value.

Callers of `template.Template` add functions of their own: those of Docker's command line are not those
of a config's template.
"""

import base64
import json
import re
from collections.abc import Callable, Mapping
from itertools import pairwise
from typing import Any
from urllib.parse import quote_plus

from swarmlet.util.quantities import format_duration

type Functions = Mapping[str, Callable[..., Any]]

_VERB = re.compile(r"%(?P<form>[-+0]*\d{0,3}(?:\.\d{1,2})?)(?P<verb>[svdtqfx%])")

_HTML = str.maketrans({"\0": "\ufffd", '"': "&#34;", "'": "&#39;", "&": "&amp;", "<": "&lt;", ">": "&gt;"})
_JS = str.maketrans(
    {
        **{chr(code): f"\\u{code:04X}" for code in (*range(32), *b"<>&=")},
        **{mark: f"\\{mark}" for mark in "\\'\""},
    }
)


class Encoded(str):
    """Bytes as JSON has them, in base64. `printf "%s"` shows the bytes themselves, as in Go."""

    __slots__ = ()


class Duration(int):
    """Nanoseconds that print as Go's time.Duration does, "1m30s", but stay a number in JSON and for `%d`."""

    __slots__ = ()

    def __str__(self) -> str:
        return format_duration(int(self))


def go_text(value: Any) -> str:
    """A value as Go's fmt prints it with %v."""
    if isinstance(value, str):
        return value
    if value is None:
        return "<no value>"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float):
        return f"{value:g}"
    if isinstance(value, Mapping):
        inner = " ".join(f"{key}:{go_text(value[key])}" for key in sorted(value))
        return f"map[{inner}]"
    if isinstance(value, list | tuple):
        return "[" + " ".join(go_text(item) for item in value) + "]"
    return str(value)


def _index(value: Any, *keys: Any) -> Any:
    """Go's `index`: looks up each key in turn in nested maps and lists."""
    for key in keys:
        if isinstance(value, Mapping):
            # Go gives the zero value of the map's type: "" of labels, which a path would call <no value>.
            value = value.get(key, "" if all(isinstance(text, str) for text in value.values()) else None)
        elif isinstance(value, list | tuple | str):
            if not isinstance(key, int) or not 0 <= key < len(value):
                raise ValueError(f"index out of range: {go_text(key)}")
            value = value[key]
        else:
            raise TypeError(
                "index of untyped nil"
                if value is None
                else f"can't index item of type {type(value).__name__}"
            )
    return value


def _printf(pattern: str, *values: Any) -> str:
    arguments = iter(values)

    def verb(match: re.Match[str]) -> str:
        if match["verb"] == "%":
            return "%"
        value = next(arguments, None)
        # Flags, width and precision mean the same in Python.
        if match["verb"] == "f":
            return f"%{match['form']}f" % float(value or 0)
        if isinstance(value, Duration) and match["verb"] != "d":
            value = str(value)
        if isinstance(value, int) and not isinstance(value, bool):
            return f"%{match['form']}{'x' if match['verb'] == 'x' else 'd'}" % value
        if isinstance(value, Encoded):
            value = base64.b64decode(value).decode("utf-8", "surrogateescape")
        if match["verb"] == "x":
            value = go_text(value).encode("utf-8", "surrogateescape").hex()
        text = json.dumps(value, ensure_ascii=False) if match["verb"] == "q" else go_text(value)
        return f"%{match['form']}s" % text

    return _VERB.sub(verb, pattern)


def _print(*values: Any) -> str:
    """Go's `print`: joins the texts of the values, with a space between two of which neither is a string."""
    return "".join(
        go_text(value) if isinstance(previous, str) or isinstance(value, str) else f" {go_text(value)}"
        for previous, value in pairwise(("", *values))
    )


def _slice(value: Any, *bounds: int) -> Any:
    start, end = (*bounds, *(0, len(value))[len(bounds) :])
    if not 0 <= start <= end <= len(value):
        raise ValueError(f"index out of range: {end if end > len(value) else start}")
    return value[start:end]


BUILTINS: Functions = {
    "index": _index,
    "slice": _slice,
    "len": len,
    "print": _print,
    "println": lambda *values: " ".join(map(go_text, values)) + "\n",
    "printf": _printf,
    "html": lambda *values: _print(*values).translate(_HTML),
    "js": lambda *values: _print(*values).translate(_JS),
    "urlquery": lambda *values: quote_plus(_print(*values), errors="surrogateescape"),
    "and": lambda *values: next((value for value in values if not value), values[-1]),
    "or": lambda *values: next((value for value in values if value), values[-1]),
    "not": lambda value: not value,
    "eq": lambda first, *others: any(first == other for other in others),
    "ne": lambda a, b: a != b,
    "lt": lambda a, b: a < b,
    "le": lambda a, b: a <= b,
    "gt": lambda a, b: a > b,
    "ge": lambda a, b: a >= b,
}
