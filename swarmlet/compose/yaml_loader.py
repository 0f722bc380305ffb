"""Parses YAML into plain data, with the line of every value.

Scalars mean what they mean to Docker's client: YAML 1.2 with the octal numbers of 1.1, so that
`yes` and `22:22` are text.
"""

import math
import re
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Any, Final

import yaml

from swarmlet.api.errors import InvalidArgument
from swarmlet.compose.limits import DEPTH_MAX, Budget, TooLarge, located

type KeyPath = tuple[str | int, ...]
"""The keys and indices that lead to a value."""

_SMALL_LENGTH_MAX = 100_000
"""Up to this length, the parser in Python reads a file again for its better error messages."""

_DOCUMENTS_MAX = 100
_RESET, _OVERRIDE = "!reset", "!override"
_PLAIN = "!plain"
_PLAIN_TAGS = (_PLAIN, *(f"tag:yaml.org,2002:{name}" for name in ("int", "float", "bool", "null")))
_INTEGER = re.compile(r"([-+]?)(0b[01]+|0o?[0-7]+|0x[0-9a-fA-F]+|[0-9]+)")
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_LINE_ENDS = ("\0", "\n", "\r", "\x85", "\u2028", "\u2029")
GLUED_KEY = re.compile(r" *([a-z_]+):(?![ \t\n/]|$)")
"""A key whose colon is not followed by a space, which is a mistake."""
_DIGITS_MAX = 70
"""Enough for 64 bits in any base."""
_SURROGATE = re.compile(r"[\ud800-\udfff]")
_NON_STRING_IN_YAML_1_1 = re.compile(r"(?i:y|n|yes|no|on|off)|[0-9]+(:[0-5]?[0-9])+")
"""What YAML 1.1 takes for a boolean, or for a number in base 60."""
_WORDS = {
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
    **dict.fromkeys(("", "~", "null", "Null", "NULL"), None),
}


class ComposeError(InvalidArgument):
    """An error in a Compose file, or in a file that it names, with its place."""

    def __init__(
        self, text: str, *, file: str = "", line: int = 0, path: KeyPath = (), reason: str = ""
    ) -> None:
        super().__init__(text)
        self.file, self.line, self.path = file, line, path
        self.reason = reason or text
        """The text without the path, which differs for every alias."""


class EmptyFile(ComposeError):
    def __init__(self, name: str) -> None:
        super().__init__(f"{name}: the file is empty")


BROKEN: Final = object()
"""Replaces a value whose error has been reported."""


class _Resolver(yaml.resolver.BaseResolver):
    """Leaves the meaning of plain scalars to `_scalar`."""

    def resolve(self, kind: type[yaml.Node], value: object, implicit: Any) -> str:
        return _PLAIN if kind is yaml.ScalarNode and implicit[0] else "tag:yaml.org,2002:str"


class _Loader(_Resolver, yaml.SafeLoader):
    """The parser in Python, made to accept tabs between tokens: YAML forbids them only in indentation.

    It also lets an anchor be defined again, as YAML does.
    """

    def compose_node(self, parent: yaml.Node | None, index: yaml.Node | int | None) -> yaml.Node:
        if not self.check_event(yaml.AliasEvent):
            self.anchors.pop(self.peek_event().anchor, None)  # type: ignore[no-untyped-call]
        return super().compose_node(parent, index)

    def scan_to_next_token(self) -> None:
        super().scan_to_next_token()
        while self.peek() == "\t" and (self.flow_level or not self.allow_simple_key or self._rest_is_blank()):
            self.forward()
            super().scan_to_next_token()

    def scan_plain_spaces(self, indent: int, start_mark: yaml.Mark) -> list[str]:
        blanks = self.prefix(self._count_blanks())
        if "\t" not in blanks:
            return super().scan_plain_spaces(indent, start_mark) or []
        self.forward(len(blanks))
        if self.peek() in _LINE_ENDS:
            return self.scan_plain_spaces(indent, start_mark)
        return [blanks]

    def _count_blanks(self) -> int:
        """How many spaces and tabs follow."""
        length = 0
        while self.peek(length) in (" ", "\t"):
            length += 1
        return length

    def _rest_is_blank(self) -> bool:
        return self.peek(self._count_blanks()) in (*_LINE_ENDS, "#")


_FastLoader: Any = type("_FastLoader", (_Resolver, getattr(yaml, "CSafeLoader", yaml.SafeLoader)), {})
"""libyaml, of which Docker's parser is a translation; PyYAML may have been built without it."""


@dataclass(frozen=True)
class Document:
    name: str
    content: Mapping[str, Any]
    lines: Mapping[KeyPath, int] = field(repr=False)
    replaced: Set[KeyPath] = frozenset()
    """Paths where earlier files' values are dropped: those tagged `!reset` or `!override`."""
    written: Mapping[KeyPath, str] = field(default_factory=dict, repr=False)
    """The source of unquoted values that are not text, or not for other YAML parsers."""
    problems: Sequence[ComposeError] = ()
    """Errors that leave the rest of the file readable."""
    next_line: int = 0
    """The line of a second document in the same file, which is ignored."""

    def line_of(self, path: KeyPath) -> int:
        """The line of the value at `path`, or of the nearest one around it."""
        nearest_path = next((path[:end] for end in range(len(path), 0, -1) if path[:end] in self.lines), ())
        return self.lines.get(nearest_path, 1)

    def error(self, path: KeyPath, text: str, *, reason: str = "", about: KeyPath = ()) -> ComposeError:
        """An error with `text`, and the file and line of the value at `path` or of the nearest around it.

        `about` is the path that the error concerns, if it is another one.
        """
        line = self.line_of(path)
        return ComposeError(
            f"{self.name}:{line}: {text}", file=self.name, line=line, path=about or path, reason=reason
        )


def dotted(path: KeyPath) -> str:
    """Returns the path as Docker writes it: `services.web.ports.0`."""
    return ".".join(str(part) for part in path)


def without(content: Any, paths: Set[KeyPath], path: KeyPath = ()) -> Any:
    """Returns the nested mapping without the keys at the `paths`."""
    if not paths or not isinstance(content, Mapping):
        return content
    return {
        key: without(value, paths, (*path, key))
        for key, value in content.items()
        if (*path, key) not in paths
    }


def parse_all(text: str, name: str, budget: Budget | None = None) -> Iterator[Document]:
    """Yields the YAML documents of the text; none if it has only comments. Raises like `parse`."""
    lines = text.split("\n")
    skipped = 0
    for _ in range(_DOCUMENTS_MAX):
        try:
            document = parse("\n" * skipped + "\n".join(lines[skipped:]), name, budget)
        except EmptyFile:
            return
        yield document
        if document.next_line <= skipped + 1:
            return
        skipped = document.next_line - 1
    raise ComposeError(f"{name} has more than {_DOCUMENTS_MAX} documents")


def parse(text: str, name: str, budget: Budget | None = None) -> Document:
    """Parses the first YAML document of the text.

    Raises ComposeError for invalid YAML, or anything but a mapping; and TooLarge.
    """
    budget = budget or Budget()
    try:
        with located(name):
            budget.characters.use(len(text))
            root, next_line, has_aliases = _compose(text, budget)
        if root is None:
            raise EmptyFile(name)
        if not isinstance(root, yaml.MappingNode):
            raise ComposeError(f"{name}:1: top-level object must be a mapping")
        builder = _Builder(name, budget, "excessive aliasing" if has_aliases else "")
        with located(name):
            content = builder.build(root, ())
        return Document(
            name,
            content,
            builder.lines,
            replaced=builder.replaced,
            written=builder.written,
            problems=builder.problems,
            next_line=next_line,
        )
    except yaml.MarkedYAMLError as error:
        raise ComposeError(f"{name}:{_format_error(error, text)}") from None
    except (yaml.YAMLError, UnicodeError) as error:
        raise ComposeError(f"{name}: {str(error).partition(chr(10))[0]}") from None
    except RecursionError:
        raise ComposeError(f"{name}: nested too deeply") from None


def _compose(text: str, budget: Budget) -> tuple[yaml.Node | None, int, bool]:
    """Parses the first document; returns its root node, the next one's line, and whether it has aliases."""
    has_aliases, may_be_slow = True, len(text) <= _SMALL_LENGTH_MAX
    try:
        # Before anything is built: libyaml recurses without a limit. It refuses some tabs that YAML allows.
        has_aliases = _measure(text.replace("\t", " "), budget)
        may_be_slow |= "\t" in text
        return *_first_document(_FastLoader(text)), has_aliases
    except (yaml.YAMLError, UnicodeError) as error:
        is_redefinition = getattr(error, "problem", "") == "second occurrence"
        if not (may_be_slow or is_redefinition):
            raise
    return *_first_document(_Loader(text)), has_aliases


def _measure(text: str, budget: Budget) -> bool:
    """Checks the first document's size and depth, and returns whether it has aliases. Raises TooLarge."""
    loader, depth, has_aliases = _FastLoader(text), 0, False
    # A value has one key at most.
    nodes_left = 2 * budget.values.left
    while (kind := type(loader.get_event())) not in (yaml.DocumentEndEvent, yaml.StreamEndEvent):
        if kind is yaml.ScalarEvent:
            nodes_left -= 1
        elif kind is yaml.AliasEvent:
            nodes_left, has_aliases = nodes_left - 1, True
        elif kind in (yaml.MappingStartEvent, yaml.SequenceStartEvent):
            nodes_left, depth = nodes_left - 1, depth + 1
            if depth > DEPTH_MAX:
                raise TooLarge(f"nested too deeply: more than {DEPTH_MAX} levels")
        elif kind in (yaml.MappingEndEvent, yaml.SequenceEndEvent):
            depth -= 1
        if nodes_left < 0:
            budget.values.use(budget.values.left + 1)
    return has_aliases


def _first_document(loader: Any) -> tuple[yaml.Node | None, int]:
    """Returns the first document's root, and the next one's line: 0 if there is none, or it is empty."""
    root = loader.get_node() if loader.check_node() else None
    try:
        has_next = root is not None and isinstance(loader.get_event(), yaml.DocumentStartEvent)
        first = loader.get_event() if has_next else None
    except yaml.YAMLError:
        return root, 0
    return root, first.start_mark.line + 1 if first is not None and getattr(first, "value", True) else 0


def _format_error(error: yaml.MarkedYAMLError, text: str) -> str:
    """Formats a YAML error as "LINE: reason", naming common mistakes where it can."""
    marks = [mark for mark in (error.problem_mark, error.context_mark) if mark]
    lines = text.split("\n")
    numbers = [mark.line for mark in marks if mark.line < len(lines)]
    for number in numbers:
        if cause := _cause(lines[number]):
            return f"{number + 1}: {cause}"
    if numbers and error.problem == "mapping values are not allowed here":
        # A key without a space after its colon is taken for text that continues on this line.
        for number in (numbers[0], max(numbers[0] - 1, 0)):
            if glued := GLUED_KEY.match(lines[number]):
                return f'{number + 1}: write a space after "{glued[1]}:"'
    if (error.problem or "").startswith("expected <block end>") and error.context_mark:
        context, number = error.context_mark, marks[0].line + 1
        if marks[0].column != context.column:
            return f"{number}: indented differently from line {context.line + 1} in the same block"
    return f"{marks[0].line + 1 if marks else 1}: {error.problem or error}"


def _cause(line: str) -> str:
    """A common mistake in the line that YAML's own errors do not name; empty if there is none."""
    blanks = line[: len(line) - len(line.lstrip())]
    if "\t" in blanks:
        return "indented with a tab: YAML takes spaces only"
    if odd := blanks.strip(" "):
        return f"indented with U+{ord(odd[0]):04X}, which only looks like a space"
    if line.startswith("```"):
        return "the Markdown code fence is not part of the file"
    return ""


class _Builder:
    """Converts YAML nodes to plain data, and records their lines, tags and errors."""

    def __init__(self, name: str, budget: Budget, cause: str) -> None:
        self._name = name
        self._budget = budget
        self._cause = cause
        self._open: set[int] = set()
        self._scalars: set[KeyPath] = set()
        self.lines: dict[KeyPath, int] = {}
        self.replaced: set[KeyPath] = set()
        self.written: dict[KeyPath, str] = {}
        self.problems: list[ComposeError] = []

    def build(self, node: yaml.Node, path: KeyPath) -> Any:
        self.lines.setdefault(path, node.start_mark.line + 1)
        self._budget.values.use(1, self._cause)
        if isinstance(node, yaml.ScalarNode):
            value = self._scalar(node)
            text = str(node.value)
            is_ambiguous = not node.style and (
                not isinstance(value, str) or _NON_STRING_IN_YAML_1_1.fullmatch(text)
            )
            # Merged values come last, and replace none.
            if is_ambiguous and path not in self._scalars:
                self.written[path] = text
            self._scalars.add(path)
            return value
        if id(node) in self._open:
            raise self._error(node, "an anchor's value contains itself")
        self._open.add(id(node))
        try:
            if isinstance(node, yaml.MappingNode):
                return self._mapping(node, path)
            items = [item for item in node.value if item.tag != _RESET]
            self._budget.values.use(len(node.value) - len(items), self._cause)
            return [self.build(item, (*path, number)) for number, item in enumerate(items)]
        finally:
            self._open.discard(id(node))

    def _mapping(self, node: yaml.MappingNode, path: KeyPath) -> dict[str, Any]:
        mapping: dict[str, Any] = {}
        defined: dict[str, int] = {}
        merged: list[yaml.Node] = []
        for key_node, value_node in node.value:
            if key_node.value == "<<" and key_node.tag in (_PLAIN, "tag:yaml.org,2002:merge"):
                merged.append(value_node)
                continue
            key = self._key(key_node)
            line = key_node.start_mark.line + 1
            if key in defined:
                text = f'mapping key "{key}" already defined at line {defined[key]}'
                self.problems.append(self._error(key_node, text))
                self._budget.values.use(1, self._cause)
                continue
            defined[key] = line
            self.lines.setdefault((*path, key), line)
            if value_node.tag in (_RESET, _OVERRIDE):
                self.replaced.add((*path, key))
            if value_node.tag == _RESET:
                self._budget.values.use(1, self._cause)
            else:
                mapping[key] = self.build(value_node, (*path, key))
        for value_node in merged:
            for source in self._merge_sources(value_node):
                for key, value in self.build(source, path).items():
                    if key not in defined:
                        mapping.setdefault(key, value)
        return mapping

    def _key(self, node: yaml.Node) -> str:
        if not isinstance(node, yaml.ScalarNode):
            raise self._error(node, "a key must be text")
        self._budget.characters.use(len(node.value), self._cause)
        return str(node.value)

    def _merge_sources(self, node: yaml.Node) -> Sequence[yaml.Node]:
        sources = node.value if isinstance(node, yaml.SequenceNode) else [node]
        if not all(isinstance(source, yaml.MappingNode) for source in sources):
            raise self._error(node, "map merge requires map or sequence of maps as the value")
        return list(sources)

    def _scalar(self, node: yaml.ScalarNode) -> Any:
        text = str(node.value)
        self._budget.characters.use(len(text), self._cause)
        if _SURROGATE.search(text):
            raise self._error(node, "invalid Unicode character")
        is_plain = node.tag in _PLAIN_TAGS or (node.tag == _OVERRIDE and not node.style)
        return plain_value(text) if is_plain else text

    def _error(self, node: yaml.Node, text: str) -> ComposeError:
        line = node.start_mark.line + 1
        return ComposeError(f"{self._name}:{line}: {text}", file=self._name, line=line, reason=text)


def plain_value(text: str) -> Any:
    """The value of a scalar without quotes."""
    if text in _WORDS:
        return _WORDS[text]
    digits = text.replace("_", "") if text[0] in "+-.0123456789" else ""
    whole = _INTEGER.fullmatch(digits)
    if whole is not None and len(digits) <= _DIGITS_MAX:
        return _integer(whole[1], whole[2])
    is_number = _FLOAT.fullmatch(digits) is not None and math.isfinite(float(digits))
    return float(digits) if is_number else text


def _integer(sign: str, digits: str) -> int | float:
    """Parses an integer in base 2, 8, 10 or 16. Like Go's parser, returns a float for "08" or on overflow."""
    if digits[0] == "0" and digits.isdigit():
        # "010" is octal, and "08" is no whole number.
        return int(sign + digits, 8) if set(digits) <= set("01234567") else float(sign + digits)
    number = int(sign + digits, 0)
    return number if -(2**63) <= number < 2**64 else float(number)
