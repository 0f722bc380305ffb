"""The subset of Go's text/template that Docker's `--format` and templated configs need.

Fields, variables, pipelines, if/else/range/with, trim markers, and the functions that
the caller gives; no defined sub-templates. A template can only read the value that it
is given, and its work is bounded: there is no way from it to Python's attributes.
"""

import re
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from swarmlet.util.gotemplate.functions import BUILTINS, Functions, go_text


class TemplateError(Exception):
    """A parse or execution error, worded as in Go. It may quote the template and the values that it reads."""

    def __init__(self, text: str) -> None:
        super().__init__(f"template: {text}")


class Fields(dict[str, Any]):
    """A struct: asking for a field that it does not have is an error, unlike in a map."""


@dataclass(frozen=True)
class Method:
    """A struct's method of one argument: `{{.Label "name"}}`."""

    call: Callable[[str], str]


_TOKEN = re.compile(
    r"""\s*(?:
      (?P<string>"(?:\\.|[^"\\])*"|`[^`]*`)
    | (?P<number>-?\d+(?:\.\d+)?)
    | (?P<fields>(?<=\))(?:\.[A-Za-z_]\w*)+)
    | (?P<path>\$\w*(?:\.[A-Za-z_]\w*)*|(?:\.[A-Za-z_]\w*)+|\.)
    | (?P<word>[A-Za-z_]\w*)
    | (?P<mark>:=|[()|,=])
    )""",
    re.VERBOSE,
)
# The pattern is unambiguous: a node parses what users write, and must not backtrack at length.
_ACTION = re.compile(
    r"""\{\{(?P<left>-(?=\s))?(?:
      \s*+/\*[^*]*+(?:\*(?!/)[^*]*+)*\*/\s*+(?P<end_of_note>-)?
    | (?P<body>(?:"[^"\\\n]*+(?:\\.[^"\\\n]*+)*"|`[^`]*+`|[^"`}]++|\}(?!\}))*)
    )\}\}""",
    re.VERBOSE | re.DOTALL,
)
_CONSTANTS = {"true": True, "false": False, "nil": None}
_KEYWORDS = ("if", "range", "with", "else", "end")
_ESCAPES = {"n": "\n", "t": "\t", "r": "\r", '"': '"', "\\": "\\"}
_ESCAPE = re.compile(r"\\(?:([01][0-7]{2})|x([0-7][0-9a-fA-F])|u(?![dD][89a-fA-F])([0-9a-fA-F]{4})|.)")
_SHORT_CIRCUIT = {"and": False, "or": True}
"""The value at which each function short-circuits: later arguments may be fields of a missing value."""
_NESTING_MAX = 50
_WORK_MAX = 64_000_000
"""Characters that loops and functions may produce; each iteration and call also has a fixed cost."""
_WORK_PER_STEP = 64


@dataclass(frozen=True)
class _Location:
    template: str
    position: int

    def error(self, reason: str) -> TemplateError:
        return TemplateError(f":{self._line()}: {reason}")

    def __str__(self) -> str:
        """Returns line and column, as Go's errors say them."""
        column = self.position - self.template.rfind("\n", 0, self.position) - 1
        return f":{self._line()}:{column}"

    def _line(self) -> int:
        return self.template.count("\n", 0, self.position) + 1


@dataclass(frozen=True)
class _Token:
    kind: str
    text: str
    place: _Location

    def error(self, reason: str) -> TemplateError:
        return TemplateError(f'{self.place}: executing "" at <{self.text}>: {reason}')


_END = _Token("end", "", _Location("", 0))


@dataclass
class _Scope:
    dot: Any
    variables: ChainMap[str, Any]
    """The variables of each enclosing block, the innermost first."""
    functions: Functions
    budget: _Budget

    def inner(self, dot: Any) -> _Scope:
        """Returns the scope of a nested block, with this value as its dot."""
        return _Scope(dot, self.variables.new_child(), self.functions, self.budget)


@dataclass
class _Budget:
    """What one rendering may still do."""

    work_max: int
    spent: int = 0

    def spend(self, text: str) -> None:
        """Charges the text's length to the budget. Raises TemplateError once that is exceeded."""
        self.spent += len(text) + _WORK_PER_STEP
        if self.spent > self.work_max:
            raise TemplateError(f"produces more than {self.work_max} characters in loops and functions")


type Node = Callable[[_Scope], str]
type Expression = Callable[[_Scope], Any]


@dataclass
class _Block:
    keyword: str
    condition: Expression | None
    names: list[str]
    body: list[Node] = field(default_factory=list)
    otherwise: list[Node] = field(default_factory=list)
    in_else: bool = False
    chained: bool = False
    """Whether this block is the `if` of an `else if`, closed by the same `end`."""

    def add(self, node: Node) -> None:
        (self.otherwise if self.in_else else self.body).append(node)


class Template:
    """A parsed template. Raises TemplateError when `text` is not one.

    `functions` are those that it may call, beside or instead of Go's own.
    """

    def __init__(self, text: str, functions: Functions | None = None) -> None:
        self._functions = {**BUILTINS, **(functions or {})}
        with _limited_nesting():
            self._nodes = _parse(text, self._functions)

    def render(self, value: Any, functions: Functions | None = None, *, work_max: int = _WORK_MAX) -> str:
        """Evaluates the template for `value`.

        Raises TemplateError for a field that it does not have. `functions` take precedence over the
        template's own.
        """
        called = {**self._functions, **(functions or {})}
        with _limited_nesting():
            return _render_nodes(
                self._nodes, _Scope(value, ChainMap({"$": value}), called, _Budget(work_max))
            )


@contextmanager
def _limited_nesting() -> Iterator[None]:
    """Turns a RecursionError in the block into a TemplateError."""
    try:
        yield
    except RecursionError:
        raise TemplateError("nested too deep") from None


def _render_nodes(nodes: list[Node], scope: _Scope) -> str:
    return "".join(node(scope) for node in nodes)


def _parse(text: str, functions: Functions) -> list[Node]:
    root = _Block("", None, [])
    stack = [root]
    position = 0
    trim = False
    while (start := text.find("{{", position)) >= 0:
        action = _ACTION.match(text, start)
        if action is None:
            raise _Location(text, len(text)).error("unclosed action")
        literal = text[position:start]
        literal = literal.lstrip() if trim else literal
        literal = literal.rstrip() if action["left"] else literal
        if literal:
            stack[-1].add(_text_node(literal))
        position = action.end()
        body = action["body"]
        if body is None:
            trim = bool(action["end_of_note"])
            continue
        trim = body.endswith("-") and body[-2:-1].isspace()
        tokens = list(_tokens(text, action.start("body"), body[:-1] if trim else body))
        _parse_action(tokens, stack, functions, _Location(text, position))
    if len(stack) > 1:
        raise _Location(text, len(text)).error("unexpected EOF")
    rest = text[position:]
    root.add(_text_node(rest.lstrip() if trim else rest))
    return root.body


def _text_node(literal: str) -> Node:
    return lambda _scope: literal


def _tokens(template: str, start: int, body: str) -> Iterator[_Token]:
    position = 0
    body = body.rstrip()
    while position < len(body):
        match = _TOKEN.match(body, position)
        if match is None or match.lastgroup is None:
            rest = body[position:].strip()
            raise _Location(template, start + position).error(f"unexpected {rest[:1]!r} in command")
        location = _Location(template, start + match.start(match.lastgroup))
        yield _Token(match.lastgroup, match[match.lastgroup], location)
        position = match.end()


def _parse_action(
    tokens: list[_Token], stack: list[_Block], functions: Functions, location: _Location
) -> None:
    """Parses one `{{...}}` action: opens, continues or closes a block on the stack, or adds a node."""
    if len(stack) > _NESTING_MAX:
        raise location.error("nested too deep")
    keyword = tokens[0].text if tokens and tokens[0].text in _KEYWORDS else ""
    if keyword == "end":
        if len(stack) == 1:
            raise location.error("unexpected {{end}}")
        block = stack.pop()
        stack[-1].add(_block_node(block))
        if block.chained:
            _parse_action(tokens, stack, functions, location)
    elif keyword == "else":
        if len(stack) == 1 or stack[-1].in_else:
            raise location.error("unexpected {{else}}")
        stack[-1].in_else = True
        if len(tokens) > 1:
            block = _open_block(tokens[1:], functions, location)
            block.chained = True
            stack.append(block)
    elif keyword:
        stack.append(_open_block(tokens, functions, location))
    else:
        names, expression = _Parser(tokens, functions, location).pipeline()
        if not names:
            stack[-1].add(lambda scope: go_text(expression(scope)))
        else:
            is_new = tokens[2 * len(names) - 1].text == ":="
            stack[-1].add(_set_node(names[-1], expression, is_new=is_new))


def _open_block(tokens: list[_Token], functions: Functions, location: _Location) -> _Block:
    names, condition = _Parser(tokens[1:], functions, location).pipeline()
    return _Block(tokens[0].text, condition, names)


def _set_node(name: str, expression: Expression, *, is_new: bool) -> Node:
    """Returns a node that declares the variable in this block (`is_new`), or assigns it where declared."""

    def node(scope: _Scope) -> str:
        value, maps = expression(scope), scope.variables.maps
        declared = (variables for variables in maps if name in variables)
        (maps[0] if is_new else next(declared, maps[0]))[name] = value
        return ""

    return node


def _block_node(block: _Block) -> Node:
    """Returns the node that renders an `if`, `with` or `range` block."""
    condition = block.condition
    assert condition is not None

    def node(scope: _Scope) -> str:
        value = condition(scope)
        if value and block.keyword == "range":
            return _render_range(block, value, scope)
        inner = scope.inner(value if value and block.keyword == "with" else scope.dot)
        if block.names:
            inner.variables[block.names[-1]] = value
        return _render_nodes(block.body if value else block.otherwise, inner)

    return node


def _render_range(block: _Block, value: Any, scope: _Scope) -> str:
    if isinstance(value, Mapping):
        items = [(key, value[key]) for key in sorted(value)]
    elif isinstance(value, list | tuple):
        items = list(enumerate(value))
    else:
        raise TemplateError(f"range can't iterate over {go_text(value)}")
    out = []
    for key, item in items:
        inner = scope.inner(item)
        if block.names:
            inner.variables[block.names[-1]] = item
        if len(block.names) == 2:
            inner.variables[block.names[0]] = key
        out.append(_render_nodes(block.body, inner))
        scope.budget.spend(out[-1])
    return "".join(out)


class _Parser:
    """Reads the tokens of one action."""

    def __init__(self, tokens: list[_Token], functions: Functions, location: _Location) -> None:
        self._tokens = [*tokens, _END]
        self._functions = functions
        self._next = 0
        self._location = location

    @property
    def _token(self) -> _Token:
        return self._tokens[self._next]

    def _consume(self) -> _Token:
        self._next += 1
        return self._tokens[self._next - 1]

    def pipeline(self) -> tuple[list[str], Expression]:
        """Parses the whole action. Returns the variables that it sets, and its expression."""
        names = self._declared()
        expression = self._commands()
        if self._token is not _END:
            raise self._unexpected(self._token)
        return names, expression

    def _declared(self) -> list[str]:
        """Consumes a leading `$a :=`, `$a, $b :=` or assignment, and returns the variables' names."""
        texts = [t.text for t in self._tokens[:4]]
        for count, mark in ((1, 1), (2, 3)):
            if len(texts) > mark and texts[mark] in (":=", "=") and texts[0].startswith("$"):
                self._next = mark + 1
                return [texts[0]] if count == 1 else [texts[0], texts[2]]
        return []

    def _commands(self) -> Expression:
        """Parses commands that are joined by `|`."""
        expression = self._command(None)
        while self._token.text == "|":
            self._consume()
            expression = self._command(expression)
        return expression

    def _command(self, piped: Expression | None) -> Expression:
        """Parses a call or an operand. `piped` becomes a function's last argument."""
        token = self._token
        if token is _END:
            raise self._location.error("missing value for command")
        if token.kind == "word" and token.text not in _CONSTANTS:
            self._consume()
            if token.text not in self._functions:
                raise self._location.error(f'function "{token.text}" not defined')
            arguments = []
            while self._token is not _END and self._token.text not in ("|", ")"):
                arguments.append(self._operand())
            return _call(token, [*arguments, piped] if piped else arguments)
        operand = self._operand()
        if piped is not None:
            raise self._location.error("non executable command in pipeline")
        if token.kind == "path" and self._token.kind == "string":
            return _call_method(token, operand, self._operand())
        return operand

    def _operand(self) -> Expression:
        token = self._consume()
        if token.kind == "string":
            text = token.text[1:-1]
            literal = text if token.text[0] == "`" else _ESCAPE.sub(_unescape, text)
            return lambda _scope: literal
        if token.kind == "number":
            number = float(token.text) if "." in token.text else int(token.text)
            return lambda _scope: number
        if token.kind == "path":
            return _path(token)
        if token.text == "(":
            inner = self._commands()
            if self._token.text != ")":
                raise self._location.error("unclosed left paren")
            self._consume()
            return _fields_of(inner, self._consume()) if self._token.kind == "fields" else inner
        if token.kind == "word" and token.text in _CONSTANTS:
            return lambda _scope: _CONSTANTS[token.text]
        if token.kind == "word" and token.text in self._functions:
            return _call(token, [])
        raise self._unexpected(token)

    def _unexpected(self, token: _Token) -> TemplateError:
        return self._location.error(f'unexpected "{token.text}" in command')


def _call(token: _Token, arguments: list[Expression]) -> Expression:
    """Returns an expression that calls the function named by the token."""

    def call(scope: _Scope) -> Any:
        values = []
        for argument in arguments:
            values.append(argument(scope))
            if bool(values[-1]) is _SHORT_CIRCUIT.get(token.text):
                break
        try:
            value = scope.functions[token.text](*values)
        except (ValueError, TypeError, LookupError, AttributeError) as error:
            # An AttributeError's text is about Python, not about the template.
            reason = "invalid value" if isinstance(error, AttributeError) else error
            raise token.error(f"error calling {token.text}: {reason}") from None
        if isinstance(value, str):
            # Without a loop too, a variable printed twice into itself doubles with every line.
            scope.budget.spend(value)
        return value

    return call


def _call_method(token: _Token, method: Expression, argument: Expression) -> Expression:
    """Returns an expression that calls a `Method` with one argument."""

    def call(scope: _Scope) -> Any:
        callee = method(scope)
        if not isinstance(callee, Method):
            name = token.text.rpartition(".")[2]
            raise token.error(f"{name} is not a method but has arguments")
        return callee.call(argument(scope))

    return call


def _path(token: _Token) -> Expression:
    """Returns an expression that evaluates a path such as `.Spec.Name` or `$task.ID`."""
    variable = token.text.partition(".")[0]

    def start(scope: _Scope) -> Any:
        if variable and variable not in scope.variables:
            raise TemplateError(f'{token.place}: undefined variable "{variable}"')
        return scope.variables[variable] if variable else scope.dot

    return _fields_of(start, token)


def _fields_of(inner: Expression, token: _Token) -> Expression:
    """Returns an expression that follows the token's field names, starting from the value of `inner`."""
    names = [name for name in token.text.split(".")[1:] if name]

    def walk(scope: _Scope) -> Any:
        value = inner(scope)
        for name in names:
            value = _get(value, name, token)
        return value

    return walk


def _get(value: Any, name: str, token: _Token) -> Any:
    """Returns a field or map entry; None for a missing map key. Raises TemplateError for a missing field."""
    if isinstance(value, Mapping) and name in value:
        return value[name]
    if isinstance(value, Mapping) and not isinstance(value, Fields):
        return None
    raise token.error(f"nil pointer evaluating {name}" if value is None else f"can't evaluate field {name}")


def _unescape(match: re.Match[str]) -> str:
    """Returns the character that an escape sequence of a string stands for."""
    if match.lastindex is None:
        return _ESCAPES.get(match[0][1], match[0])
    return chr(int(match[match.lastindex], 8 if match[1] else 16))
