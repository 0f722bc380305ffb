"""`--dry-run` of `stack deploy` and `service update`: its flags, its output and its exit status."""

from collections.abc import Mapping
from typing import Any

import click

from swarmlet.cli.framework.command import BoolFlag
from swarmlet.cli.framework.flags import together
from swarmlet.client.errors import CliError
lazy from swarmlet.cli.output.format_template import Template, to_json
lazy from swarmlet.cli.output.formatting import echo_rendered
lazy from swarmlet.client import attention
lazy from swarmlet.client.terminal import one_line
lazy from swarmlet.stack.preview import Preview
lazy from swarmlet.stack.report import as_json, as_text, warnings_of

CHANGED = 2
"""The exit status with `--exit-code`; 1 is an error."""

_preview_flags = together(
    BoolFlag.option("--dry-run", help="Show what would change, and change nothing"),
    BoolFlag.option("--exit-code", help=f"With --dry-run: exit with {CHANGED} if anything would change"),
)
dry_run_flags = together(
    _preview_flags,
    click.option("--format", "template", metavar="string", help="With --dry-run: 'json' or a Go template"),
)
result_flags = together(
    _preview_flags,
    click.option(
        "--format", "template", metavar="string", help="'json' for the result; with --dry-run also a template"
    ),
)
"""Those of `dry_run_flags`, for a command that can also print the result of a real change."""


def check_dry_run_flags(flags: Mapping[str, Any], *, has_result: bool = False) -> None:
    """Raises CliError for dry-run flags without --dry-run: whoever gives them expects no change."""
    if flags["dry_run"]:
        return
    if flags["exit_code"]:
        raise CliError("--exit-code can only be used with --dry-run")
    if flags["template"] is not None and not (has_result and flags["template"] == "json"):
        raise CliError(f"--format can only be used with --dry-run{', or as --format json' * has_result}")


def show_preview(preview: Preview, flags: Mapping[str, Any]) -> None:
    """Prints a dry run's preview as --format says. With --exit-code, exits with 2 if it has changes."""
    template = flags["template"]
    if template == "json":
        click.echo(to_json(as_json(preview)))
    elif template:
        echo_rendered(Template(template).render(as_json(preview)), template)
    else:
        click.echo("\n".join(one_line(line.expandtabs(4)) for line in as_text(preview)))
    attention.warn(warnings_of(preview))
    if flags["exit_code"] and preview.changes:
        raise click.exceptions.Exit(CHANGED)
