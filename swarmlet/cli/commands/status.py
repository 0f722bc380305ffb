"""`swarmlet status`: the problems that the dashboard lists. A manager finds them; this only prints them."""

from __future__ import annotations

import shutil
import sys
import textwrap
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import click

from swarmlet.cli.framework.command import Command
from swarmlet.cli.framework.flags import template_flag
from swarmlet.cli.output.formatting import echo_rendered
from swarmlet.client import pb
from swarmlet.client.errors import CliError, DaemonError
from swarmlet.client.options import GlobalOptions
from swarmlet.client.terminal import one_line
from swarmlet.util.plurals import counted

if TYPE_CHECKING:
    from swarmlet.cli.output.format_template import Fields

_LABEL_WIDTH = 11
_TOO_OLD = (
    "This daemon runs an older version of Swarmlet, which cannot tell its problems to this command. "
    '"swarmlet dashboard" shows them, and "swarmlet node upgrade" upgrades the nodes.'
)
_NOT_CURRENT = "This is the last state that this manager knows; no leader has confirmed it."


@click.command("status", cls=Command)
@template_flag
@click.pass_context
def status(ctx: click.Context, template: str | None) -> None:
    """Show the problems of the swarm

    Prints what the dashboard lists, each problem with its cause and its remedy. The exit status is 0 if there
    is none, and 1 if there is one or if that cannot be known.
    """
    report = _report(ctx.obj)
    is_well = report.is_current and not report.problems
    if template:
        from swarmlet.cli.output.format_template import Fields, Template

        shown = Fields(
            Healthy=is_well,
            Current=report.is_current,
            Problems=[_fields(each) for each in report.problems],
            Notes=list(report.notes),
        )
        echo_rendered(Template(template).render(shown), template)
    elif report.problems:
        now = datetime.now(UTC)
        click.echo("\n\n".join("\n".join(_describe(each, now)) for each in report.problems))
    elif is_well:
        verdict = "No problem so far" if report.under_way else "All is well"
        click.echo(
            f"{verdict}: {report.ready_nodes} of {counted(report.nodes, 'node')} ready, "
            f"{report.running_tasks} of {counted(report.wanted_tasks, 'task')} running."
        )
        for line in report.under_way:
            click.echo(f"Under way: {one_line(line)}")
    for note in () if template else report.notes:
        click.echo(f"\nNote: {one_line(note)}")
    if not report.is_current:
        click.echo(f"{'' if report.problems else 'No problem is known. '}{_NOT_CURRENT}", err=True)
    ctx.exit(0 if is_well else 1)


def _report(options: GlobalOptions) -> pb.ListProblemsResponse:
    from swarmlet.transport.ttrpc.blocking import StatusCode

    client = options.connect()
    try:
        return client.read(client.local.ListProblems, pb.ListProblemsRequest())
    except DaemonError as error:
        if error.code is StatusCode.UNIMPLEMENTED:
            raise CliError(_TOO_OLD) from None
        raise


def _fields(problem: pb.ListedProblem) -> Fields:
    from swarmlet.cli.output.format_template import Fields

    return Fields(
        Severity=problem.severity,
        Kind=problem.kind,
        ID=problem.id,
        Title=problem.title,
        Cause=problem.reason,
        Remedy=problem.advice,
        Since=problem.since.ToJsonString() if problem.HasField("since") else "",
        Consequences=[_fields(each) for each in problem.consequences],
    )


def _describe(problem: pb.ListedProblem, now: datetime) -> Iterator[str]:
    from swarmlet.cli.output.pretty import ago

    yield f"{problem.severity.capitalize()}: {one_line(problem.title)}"
    if problem.HasField("since"):
        yield from _labelled("Since:", ago(problem.since, now))
    yield from _labelled("Cause:", problem.reason)
    for consequence in problem.consequences:
        yield from _labelled("Effect:", one_line(consequence.title))
        yield from _labelled("", f"{consequence.reason}\n{consequence.advice}", indent=2)
    yield from _labelled("Remedy:", problem.advice)


def _labelled(label: str, text: str, indent: int = 0) -> Iterator[str]:
    """Yields the text's lines beside the label. All are indented, so no task's error can pass for a title."""
    margin = _LABEL_WIDTH + indent
    lines = [one_line(line) for line in text.split("\n") if line]
    if sys.stdout.isatty():
        width = max(shutil.get_terminal_size().columns - margin, 40)
        wrapper = textwrap.TextWrapper(width, break_long_words=False, break_on_hyphens=False)
        lines = [part for line in lines for part in wrapper.wrap(line)]
    for number, line in enumerate(lines):
        yield f"  {'' if number else label}".ljust(margin) + line
