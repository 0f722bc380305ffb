"""Takes a container's commands and variables out of an error that quotes them. Pure.

An engine quotes a command that it cannot start, and a shell the line that it cannot parse. Errors reach
viewers, events and webhooks, which must not see such text: it may have a password. So the leader removes it
before it stores an error, whichever version the node has. A program's name stays: it is the usual cause.
"""

import re
from collections.abc import Iterable, Iterator
from functools import cached_property, lru_cache
from typing import NamedTuple

from swarmlet.api import pb

MASK = "********"
_VALUE_LENGTH_MIN = 8
"""The minimum length of a value that is masked on its own. Shorter values, like `true`, match by chance."""
_PART_LENGTH_MIN = 4
"""The minimum length of a value together with its name, and of a value's remainder in a truncated error."""
_CUT = "..."
# Programs escape what they quote, sometimes twice, and join lines. So comparisons ignore escapes and spaces.
_IGNORED = re.compile(
    r"\\++(?:x[0-9a-f]{2}|u[0-9a-f]{4}|[abfnrtv])?|[\s\x00-\x1f\x7f\u200b-\u200f\u2060\ufeff]"
)
_NAME = r"[\w./][\w./+-]*+|--[\w-]++"
_PROGRAM = re.compile(_NAME)
_SHOWN_START = re.compile(rf"\s*+(?:{_NAME})(?:\s++|=(?!=*+$))")
"""A name before an argument or a value. Base64's padding is no value."""
_TEMPLATE = re.compile(r"\{\{[^{}]*+\}\}")
_PLAIN_EXIT = re.compile(r"task: non-zero exit \(\d+\)")
_URL_PASSWORD = re.compile(r"(://[^\s:/@]*+:)[^\s/@]++(?=@)")


class _Text(NamedTuple):
    shown: str
    """The prefix that stays visible: the name of a program, an option or a variable."""
    hidden: str
    mask: str = MASK


def redact_error(
    error: str, container: pb.ContainerSpec, *, scripts: Iterable[str] = (), names: Iterable[str] = ()
) -> str:
    """Returns the error with masks for what it quotes of the container's spec, or of scripts that run there.

    `names`, such as the service's, are never masked.
    """
    if not error or _PLAIN_EXIT.fullmatch(error):
        return error
    return _redacted(error, container.SerializeToString(deterministic=True), tuple(scripts), tuple(names))


@lru_cache(maxsize=16)
def _redacted(error: str, spec: bytes, scripts: tuple[str, ...], names: tuple[str, ...]) -> str:
    """Masks what the error quotes of the serialized container spec or of the scripts.

    Cached, because a large spec takes a millisecond, and one report may have hundreds of its replicas.
    """
    container = pb.ContainerSpec.FromString(spec)
    mounts = (path for mount in container.mounts for path in (mount.source, mount.target))
    # Viewers see these anyway. To hide the image `postgres:17` would give the password `postgres` away.
    public = "\0".join((*names, container.image, container.user, container.dir, container.hostname, *mounts))
    quoting = _Error(error)
    spans = [
        (start, -end, text.mask)
        for text in _texts(container, scripts)
        if text.shown or text.hidden not in public
        for start, end in quoting.find(text)
    ]
    parts = []
    position = 0
    # Of two spans with the same start, the longer span is used.
    for start, negated_end, mask in sorted(spans):
        if start >= position:
            parts += [error[position:start], mask]
        position = max(position, -negated_end)
    return _URL_PASSWORD.sub(rf"\1{MASK}", "".join([*parts, error[position:]]))


def _texts(container: pb.ContainerSpec, scripts: Iterable[str]) -> Iterator[_Text]:
    """Yields the texts to mask: variable values, and the arguments of commands, health checks and scripts."""
    for variable in container.env:
        name, _, value = variable.partition("=")
        yield from _parts(f"{name}=", value)
        yield from _parts("", value, f"${name}")
    program = [*container.command, *container.args]
    check = container.healthcheck.test[1:]
    for words in (program, check, *([script] for script in scripts)):
        for word in words[1:] if words and _PROGRAM.fullmatch(words[0]) else words:
            for line in {word, *word.splitlines()}:
                visible_prefix = match[0] if (match := _SHOWN_START.match(line)) else ""
                yield from _parts(visible_prefix, line.removeprefix(visible_prefix))


def _parts(visible_prefix: str, hidden: str, mask: str = MASK) -> Iterator[_Text]:
    """Yields the literal parts between the templates in `hidden`, each as a text to replace with `mask`.

    `visible_prefix`, such as a variable's name, stays before the first part. Only the node can
    expand templates.
    """
    first, *others = _TEMPLATE.split(hidden)
    yield _Text(visible_prefix, first, mask)
    yield from (_Text("", other, mask) for other in others)


class _Error:
    """Finds texts in an error, however they are quoted."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._compact = _IGNORED.sub("", text)

    def find(self, text: _Text) -> Iterator[tuple[int, int]]:
        """Yields the start and end index of each place where the error message quotes `text.hidden`.

        The comparison ignores whitespace and escape sequences. Very short texts are never found.
        """
        visible_prefix = _IGNORED.sub("", text.shown)
        whole = visible_prefix + _IGNORED.sub("", text.hidden)
        if len(whole) < (_PART_LENGTH_MIN if visible_prefix else _VALUE_LENGTH_MIN):
            return
        for start, end in self._occurrences(whole, len(visible_prefix)):
            if start >= end:
                continue
            # A short text counts only as a word of its own.
            after = self._positions[end - 1] + 1
            if len(whole) >= _VALUE_LENGTH_MIN or not self._text[after : after + 1].isalnum():
                yield self._positions[start], after

    def _occurrences(self, whole: str, shown_length: int) -> Iterator[tuple[int, int]]:
        """Yields the (start, end) spans at which the error quotes `whole`, in full or cut off at one end.

        Indexes refer to the error without whitespace and escape sequences. Where the beginning of `whole` is
        quoted, the span omits its first `shown_length` characters.
        """
        compact = self._compact
        for start in _find_all(compact, whole[:_PART_LENGTH_MIN]):
            quoted = compact[start : start + len(whole)]
            if quoted == whole or (len(quoted) >= _VALUE_LENGTH_MIN and whole.startswith(quoted)):
                yield start + shown_length, start + len(quoted)
        if _CUT in compact:
            start = compact.index(_CUT) + len(_CUT)
            for last in _find_all(compact, whole[-_PART_LENGTH_MIN:]):
                end = last + _PART_LENGTH_MIN
                if last >= start and end - start < len(whole) and whole.endswith(compact[start:end]):
                    yield start, end

    @cached_property
    def _positions(self) -> list[int]:
        """The indexes of the error's characters, except whitespace, control codes and escape sequences."""
        ignored = {position for match in _IGNORED.finditer(self._text) for position in range(*match.span())}
        return [position for position in range(len(self._text)) if position not in ignored]


def _find_all(text: str, part: str) -> Iterator[int]:
    """Yields the start index of each occurrence of `part` in `text`, including overlapping ones."""
    position = -1
    while (position := text.find(part, position + 1)) >= 0:
        yield position
