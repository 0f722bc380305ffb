"""`swarmlet status`: the problems that the dashboard lists. A manager finds them; this only prints them."""

import shutil
import sys
from datetime import UTC, datetime

import click

from swarmlet.cli.framework.command import BoolFlag, Command
from swarmlet.cli.framework.flags import template_flag
from swarmlet.cli.output.formatting import echo_rendered
from swarmlet.client.options import GlobalOptions
lazy from swarmlet.api import pb
lazy from swarmlet.cli.output.format_template import Fields, Template
lazy from swarmlet.cli.output.status import StatusText

_NOT_CURRENT = "This is the last state that this manager knows; no leader has confirmed it."


@click.command("status", cls=Command)
@BoolFlag.option("-a", "--all", "shows_all", help="Show every problem in full, not just one screen")
@template_flag
@click.pass_context
def status(ctx: click.Context, template: str | None, *, shows_all: bool) -> None:
    """Show the problems of the swarm

    Prints what the dashboard lists, each problem with its cause and its remedy. The exit status is 0 if there
    is none, and 1 if there is one or if that cannot be known.
    """
    report = _list_problems(ctx.obj, pb.ListProblemsRequest(groups_alike=not template and not shows_all))
    is_healthy = report.is_current and not report.problems
    if template:
        fields = Fields(
            Healthy=is_healthy,
            Current=report.is_current,
            Problems=[_template_fields(problem) for problem in report.problems],
            Notes=list(report.notes),
        )
        echo_rendered(Template(template).render(fields), template)
    else:
        columns = shutil.get_terminal_size().columns if sys.stdout.isatty() else 0
        text = StatusText(report, datetime.now(UTC), columns)
        for line in text.complete() if shows_all else text.screen():
            click.echo(line)
    if not report.is_current:
        click.echo(f"{'' if report.problems else 'No problem is known. '}{_NOT_CURRENT}", err=True)
    ctx.exit(0 if is_healthy else 1)


def _list_problems(options: GlobalOptions, request: pb.ListProblemsRequest) -> pb.ListProblemsResponse:

    client = options.connect()
    return client.read(client.local.ListProblems, request)


def _template_fields(problem: pb.ListedProblem) -> Fields:
    return Fields(
        Severity=problem.severity,
        Kind=problem.kind,
        ID=problem.id,
        Title=problem.title,
        Cause=problem.reason,
        Remedy=problem.advice,
        Since=problem.since.ToJsonString() if problem.HasField("since") else "",
        Consequences=[_template_fields(consequence) for consequence in problem.consequences],
    )
