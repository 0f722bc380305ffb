"""Files of environment variables, in their two formats: `--env-file` and `.env`."""

import re
from collections.abc import Container, Iterator, Mapping

from swarmlet.compose.diagnostics import Diagnostics
from swarmlet.compose.interpolation import MissingVariable, Variables, substitute
from swarmlet.compose.limits import located
from swarmlet.compose.yaml_loader import ComposeError

_DOTENV_ENTRY = re.compile(
    r"""(?:export[ \t]++(?=\w))?(?P<name>[\w.\[\]-]++)[^\S\n]*+(?:(?P<equals>[=:])(?P<gap>[^\S\n]*+)
        (?:'(?P<single>(?:[^'\\]++|\\.)*+|[^'\n]*+)'|"(?P<double>(?:[^"\\]++|\\.)*+)"|(?P<plain>[^'"\n][^\n]*+)?))?
        [^\S\n]*+(?:\#[^\n]*+)?(?:\n|\Z)""",
    re.VERBOSE | re.DOTALL,
)
"""One entry. Unlike in Compose, a backslash before a single quote is kept if only that quote can end it."""
_BLANKS_AND_COMMENTS = re.compile(r"(?:\s++|#[^\n]*+)*+")
WARNINGS = (
    (re.compile(r"^['\"]"), "quotes are part of the value in an env file: leave them out"),
    (re.compile(r"\s#"), "no comment can follow a value in an env file: it is part of the value"),
    (re.compile(r"^\s|\s$"), "blanks around a value are part of it in an env file"),
    (
        re.compile(r"\$\{[A-Za-z_]\w*(?::?[-+?][^}]{0,256})?\}"),
        "variables are not replaced in an env file: name them below `environment`",
    ),
)
"""Syntax that Docker takes literally, unlike `docker compose`."""
_NAME = re.compile(r"(?:export[ \t]+)?[\w.-]+[ \t]*(?=[:=])")
NO_VALUE = "a variable without a value here or in the environment is left out"
NO_COMMENT = "a comment needs a value and a space before it: this # is part of the value. Use quotes"
_ESCAPE = re.compile(r"""\\(0[0-9]{0,3}|[abfnrtv$"\\])""")
"""The escape sequences between double quotes. Any other backslash is kept."""
# "$$" becomes a dollar when variables are replaced.
_ESCAPES = dict(zip('abfnrtv"\\', '\a\b\f\n\r\t\v"\\', strict=True)) | {"$": "$$"}
_OCTAL_BYTE = re.compile(r"0[0-3][0-7]{2}")


def variables_in(
    text: str, name: str, environment: Mapping[str, str], findings: Diagnostics
) -> Iterator[str]:
    """The variables of an `--env-file` or `env_file`, in Docker's format, which other tools read differently.

    Each line is `KEY=VALUE`, taken literally, quotes included; a KEY alone has its value from
    `environment`.
    """
    for number, line in enumerate(text.split("\n"), start=1):
        entry = line.lstrip()
        key, equals, value = entry.partition("=")
        if not entry or entry.startswith("#"):
            continue
        if not key or " " in key or "\t" in key:
            # Without the rest of the line, which may be a password.
            named = _NAME.match(entry)
            reason = f"variable '{named[0]}' contains whitespaces" if named else "want KEY=VALUE"
            if entry.startswith("export "):
                reason += ": leave out export"
            elif named and entry[named.end()] == ":":
                reason += f": write {named[0].rstrip()}=VALUE"
            text = f"invalid env file ({name}): line {number}: {reason}"
            findings.add(ComposeError(text, file=name, line=number))
        elif equals:
            for pattern, warning in WARNINGS:
                if pattern.search(value):
                    findings.warn(name, number, warning)
            yield entry
        elif key in environment:
            yield f"{key}={environment[key]}"
        else:
            findings.warn(name, number, NO_VALUE)


def raw_variables(text: str, environment: Variables) -> dict[str, str]:
    """The variables of an `env_file` with `format: raw`, whose values are taken literally."""
    entries = (line.lstrip().partition("=") for line in text.split("\n"))
    return {
        key: value if equals else environment[key]
        for key, equals, value in entries
        if not key.startswith("#") and key and (equals or environment.look_up(key) is not None)
    }


def add_dotenv(
    text: str,
    name: str,
    variables: Variables,
    findings: Diagnostics,
    preset_names: Container[str] | None = None,
) -> dict[str, str]:
    """Adds the variables of a `.env` file, read as by Compose, and returns the file's own values.

    The variables in `preset_names` are not overwritten; by default, no existing one is.
    Raises ComposeError for an invalid line, and TooLarge.
    """
    preset_names = set(variables) if preset_names is None else preset_names
    file_values = {}
    for line, entry in _dotenv_entries(text, name):
        if not entry["equals"]:
            if (passed_on := variables.look_up(entry["name"])) is not None:
                file_values[entry["name"]] = passed_on
            continue
        if entry["plain"] and ((entry["gap"] and entry["plain"].startswith("#")) or "\t#" in entry["plain"]):
            findings.warn(name, line, NO_COMMENT)
        try:
            with located(f"{name}:{line}"):
                value = _dotenv_value(entry, variables)
        except MissingVariable as error:
            raise ComposeError(f"{name}:{line}: {error}") from None
        except RecursionError:
            raise ComposeError(f"{name}:{line}: variables are nested too deeply") from None
        except ValueError:
            # Without the value, which may be a password.
            hint = "put the value in single quotes, or escape any $ with another $"
            raise ComposeError(
                f"{name}:{line}: invalid interpolation format for {entry['name']}: {hint}"
            ) from None
        file_values[entry["name"]] = value
        if entry["name"] not in preset_names:
            variables[entry["name"]] = value
    return file_values


def _dotenv_entries(text: str, name: str) -> Iterator[tuple[int, re.Match[str]]]:
    """Yields each entry of a `.env` file with its line number. Raises ComposeError for an invalid line."""
    line, counted, position = 1, 0, 0
    while (skipped := _BLANKS_AND_COMMENTS.match(text, position)) and (start := skipped.end()) < len(text):
        line, counted = line + text.count("\n", counted, start), start
        entry = _DOTENV_ENTRY.match(text, start)
        if entry is None:
            raise ComposeError(
                f"{name}:{line}: not a variable: want KEY=VALUE, with quotes only around all of it"
            )
        position = entry.end()
        yield line, entry


def _dotenv_value(entry: re.Match[str], variables: Variables) -> str:
    """Returns the entry's unquoted value, with variables replaced unless it is in single quotes."""
    if entry["single"] is not None:
        return entry["single"].replace("\\'", "'")
    if entry["double"] is not None:
        return substitute(_ESCAPE.sub(_unescape, entry["double"]), variables)
    return substitute((entry["plain"] or "").partition(" #")[0].rstrip(), variables)


def _unescape(match: re.Match[str]) -> str:
    escape = match[1]
    if _OCTAL_BYTE.fullmatch(escape):
        return chr(int(escape, 8))
    # Compose drops the zero of an incomplete octal number.
    return _ESCAPES.get(escape, f"\\{escape[1:]}")
