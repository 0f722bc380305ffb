"""Lists as Docker prints them: a table, a template per row, or one JSON object a line.

Called by every `ls` and `ps`, and by `inspect` for `--format`. It decides how rows
look, never what is in them.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any
lazy import unicodedata

import click

from swarmlet.client.terminal import escaped, one_line, unescaped_stdout
lazy from swarmlet.cli.output.format_template import HEADER_FUNCTIONS, Row, Template, column_titles

STREAMS = "swarmlet.streams"
"""Key in the `meta` of a command's context: two files that replace standard output and error."""

_CELL_MIN = 10
_CELL_PADDING = 3


def write_rows(
    rows: Iterable[Mapping[str, Any]],
    headers: Mapping[str, str],
    columns: Iterable[str] = (),
    *,
    template: str | None = None,
    quiet: bool = False,
) -> None:
    """Prints `rows`, whose keys are Docker's placeholders.

    `headers` maps placeholders to column titles. Without `--format`, or with "table", the columns are
    those in `columns`, or all. A row's keys with a small first letter are for this table alone.
    """
    chosen = template or "table"
    if chosen == "table":
        # The default tables need not wait for the import of Go's templates.
        text = "{ID}" if quiet else "\t".join(f"{{{name}}}" for name in columns or headers)
        plain = [text.format_map(_cells(row)) for row in rows]
        _echo_lines(plain if quiet else _align([text.format_map(headers), *plain]))
        return
    if quiet and chosen == "raw":
        chosen = "{{.ID}}"
    is_table = chosen.startswith("table")
    text = chosen.removeprefix("table").strip(" ").replace("\\t", "\t").replace("\\n", "\n")
    parsed = Template(text)
    lines = [parsed.render(Row(_cells(row) if is_table else row)) for row in rows]
    if is_table:
        lines = _align([parsed.render(column_titles(headers), HEADER_FUNCTIONS), *lines])
    if lines:
        echo_rendered("\n".join(lines), text)


def _cells(row: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the row with each string reduced to one printable line."""
    return {key: one_line(value) if isinstance(value, str) else value for key, value in row.items()}


def _echo_lines(lines: Sequence[str]) -> None:
    if lines:
        # At once: click flushes after each call.
        echo("\n".join(lines))


def echo(text: str, *, err: bool = False) -> None:
    """Like click.echo, but writes to the command's own STREAMS if the daemon runs the command."""
    context = click.get_current_context(silent=True)
    streams = context.meta.get(STREAMS) if context is not None else None
    if streams is None:
        click.echo(text, err=err)
    else:
        streams[err].write(f"{text}\n")


def echo_rendered(text: str, template: str) -> None:
    """Prints the output of a `--format`: exactly for scripts, escaped on terminals except for colours."""
    context = click.get_current_context(silent=True)
    if context is not None and STREAMS in context.meta:
        echo(text)
        return
    out = unescaped_stdout()
    if not out.isatty():
        click.echo(text.encode("utf-8", "surrogateescape"), file=out)
        return
    has_colours = any(mark in template for mark in ("\x1b", "\\033", "\\x1b", "\\u001b"))
    click.echo(escaped(text, keeps_colours=has_colours), file=out)


def _align(lines: Sequence[str]) -> list[str]:
    """Pads tab-separated cells into columns as Go's tabwriter does, except the last cell of a line."""
    split = [part.split("\t") for line in lines for part in line.split("\n")]
    widths: dict[int, int] = {}
    for cells in split:
        for column, cell in enumerate(cells[:-1]):
            widths[column] = max(widths.get(column, _CELL_MIN), _display_width(cell) + _CELL_PADDING)
    return [
        "".join(cell + " " * (widths[i] - _display_width(cell)) for i, cell in enumerate(cells[:-1]))
        + cells[-1]
        for cells in split
    ]


def _display_width(text: str) -> int:
    if text.isascii():
        return len(text)
    return sum(2 if unicodedata.east_asian_width(c) in "WF" else 1 for c in text)


def pretty_word(word: str) -> str:
    """Capitalizes only the first letter; "rollback_paused" stays one word."""
    return word[:1].upper() + word[1:].lower()
