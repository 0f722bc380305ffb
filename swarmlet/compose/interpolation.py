"""Variables in the values of a Compose file: `$NAME`, `${NAME:-default}`, `${NAME:?message}`, `$$`.

Follows the Compose specification: `$TAG-alpine` is the variable TAG followed by text, and a default
may contain variables, and a `$` before anything but a name or a brace is kept. Docker's `stack deploy`
drops the text, ends a default at its first brace, and refuses such a `$`.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from swarmlet.compose.diagnostics import Diagnostics
from swarmlet.compose.limits import Budget, located
from swarmlet.compose.yaml_loader import BROKEN, Document, KeyPath, dotted

_NAME = re.compile(r"[_a-zA-Z][_a-zA-Z0-9]*")
_OPERATOR = re.compile(r":?[-?+]")
_VARIABLE_BRACES = re.compile(r"\$\$|\$\{|\}")
_ALL_BRACES = re.compile(r"\$\$|\{|\}")


@dataclass
class OutsideValues:
    """The values that a project has taken from elsewhere than its Compose files. Any may be a password."""

    inserted: set[str] = field(default_factory=set, repr=False)
    of_env_files: set[str] = field(default_factory=set, repr=False)


@dataclass
class Lookups:
    """The names of the variables that a project's files have asked for."""

    filled: set[str] = field(default_factory=set)
    """Those that had a value."""
    unset: set[str] = field(default_factory=set)
    without_default: set[str] = field(default_factory=set)
    """Those of `unset` for which some place has no default."""


class Variables(dict[str, str]):
    """The values by name; records the names that were used but not set."""

    def __init__(self, values: Mapping[str, str], budget: Budget | None = None) -> None:
        super().__init__(values)
        self.missing: set[str] = set()
        self.budget = budget or Budget()
        self.outside: OutsideValues = values.outside if isinstance(values, Variables) else OutsideValues()
        self.lookups: Lookups = values.lookups if isinstance(values, Variables) else Lookups()

    def look_up(self, name: str, *, has_default: bool = False) -> str | None:
        """Returns the value, or None if unset, and records the lookup. Files read all variables this way."""
        value = self.get(name)
        if value:
            self.lookups.filled.add(name)
        elif value is None:
            self.lookups.unset.add(name)
            if not has_default:
                self.lookups.without_default.add(name)
        return value

    def inserted(self, name: str) -> str:
        """Returns the value to substitute ("" if unset), and charges it to the budget. Raises TooLarge."""
        if name not in self:
            self.missing.add(name)
        value = self.look_up(name) or ""
        self.budget.characters.use(len(value), "after variables are replaced")
        self.outside.inserted.add(value)
        return value


class MissingVariable(ValueError):
    """A required variable has no value; the text is for the user."""


def interpolate(document: Document, variables: Variables, findings: Diagnostics) -> Document:
    """The document with its variables replaced; values in which that fails are BROKEN."""

    def interpolated(path: KeyPath, value: Any) -> Any:
        if isinstance(value, dict):
            return {key: interpolated((*path, key), item) for key, item in value.items()}
        if isinstance(value, list):
            return [interpolated((*path, number), item) for number, item in enumerate(value)]
        if not isinstance(value, str) or "$" not in value:
            return value
        try:
            with located(f"{document.name}:{document.line_of(path)}"):
                return substitute(value, variables)
        except (MissingVariable, RecursionError) as error:
            reason = "variables are nested too deeply" if isinstance(error, RecursionError) else str(error)
            findings.add(document.error(path, f"{dotted(path)}: {reason}", reason=reason))
        except ValueError:
            # Without the value, which may be a password.
            reason = "you may need to escape any $ with another $"
            text = f"invalid interpolation format for {dotted(path)}: {reason}"
            findings.add(document.error(path, text, reason=reason))
        return BROKEN

    return replace(document, content=interpolated((), document.content))


def substitute(text: str, variables: Variables) -> str:
    """Replaces the variables in the text.

    Raises MissingVariable for `${NAME:?message}`, ValueError for an invalid `${`, and TooLarge.
    """
    if "$" not in text:
        return text
    variables.budget.copies.use(text.count("$") + text.count("{") + text.count("}"), "variables and braces")
    # A default may hold variables, templates (`{{.Task.Slot}}`) and JSON, or a brace that is never closed.
    closings = (_closing_braces(text, _ALL_BRACES), _closing_braces(text, _VARIABLE_BRACES))

    def expand_range(position: int, end: int) -> str:
        pieces: list[str] = []
        while (dollar := text.find("$", position, end)) >= 0:
            pieces.append(text[position:dollar])
            position = dollar + 1
            if text.startswith("$", position, end):
                pieces.append("$")
                position += 1
            elif text.startswith("{", position, end):
                start = position + 1
                closing = next((braces[start] for braces in closings if braces.get(start, end) < end), None)
                if closing is None:
                    raise ValueError(text)
                pieces.append(expand_braced(start, closing))
                position = closing + 1
            elif name := _NAME.match(text, position, end):
                pieces.append(variables.inserted(name[0]))
                position = name.end()
            else:
                pieces.append("$")
        return "".join(pieces) + text[position:end]

    def expand_braced(start: int, end: int) -> str:
        name = _NAME.match(text, start, end)
        if name is None:
            raise ValueError(text)
        if name.end() == end:
            return variables.inserted(name[0])
        operator = _OPERATOR.match(text, name.end(), end)
        if operator is None:
            raise ValueError(text)
        value = variables.look_up(name[0], has_default=True)
        # With a colon, an empty value counts as none.
        is_set = bool(value) if operator[0].startswith(":") else value is not None
        if operator[0].endswith("+"):
            return expand_range(operator.end(), end) if is_set else ""
        if is_set:
            return variables.inserted(name[0])
        if operator[0].endswith("?"):
            reason = f"required variable {name[0]} is missing a value"
            message = expand_range(operator.end(), end)
            raise MissingVariable(f"{reason}: {message}" if operator.end() < end else reason)
        return expand_range(operator.end(), end)

    return expand_range(0, len(text))


def _closing_braces(text: str, opening_or_closing: re.Pattern[str]) -> dict[int, int]:
    """Maps the position after each opening brace to that of its closing brace."""
    closings: dict[int, int] = {}
    opened: list[int] = []
    for match in opening_or_closing.finditer(text):
        if match[0].endswith("{"):
            opened.append(match.end())
        elif match[0] == "}" and opened:
            closings[opened.pop()] = match.start()
    return closings
