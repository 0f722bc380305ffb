"""`swarmlet service history`: the last revisions of a service."""

from datetime import UTC, datetime
from typing import Any

import click

from swarmlet.cli.framework.command import BoolFlag, Command, Flag
from swarmlet.cli.framework.completion import names
from swarmlet.cli.output.formatting import echo, write_rows
from swarmlet.cli.values import familiar_image, human_duration, parse_uint
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.client.terminal import one_line
from swarmlet.util.plurals import ellipsis
lazy from swarmlet.api import pb
lazy from swarmlet.api.pushed_images import is_pushed
lazy from swarmlet.cli.images.resolve import LocalNames
lazy from swarmlet.control.changes.difference import NOT_SHOWN, differences
lazy from swarmlet.control.changes.revision_changes import HistoryEntry, history_of, readable_spec
lazy from swarmlet.stack.redaction import Redaction

_HEADERS = {
    "Revision": "REVISION",
    "Current": "CURRENT",
    "CreatedSince": "CREATED",
    "CreatedAt": "CREATED AT",
    "Author": "AUTHOR",
    "Image": "IMAGE",
    "PushedAs": "PUSHED AS",
    "Changes": "CHANGES",
    "Obstacle": "OBSTACLE",
}
_COLUMNS = ("revision", "CreatedSince", "Author", "Changes")
_CHANGES_WIDTH = 80
_UNKNOWN = "unknown"


@click.command("history", cls=Command, usage="[OPTIONS] SERVICE", completes=names("services"))
@click.option("--format", "template", metavar="string", help="'table', 'json' or a Go template")
@BoolFlag.option("--no-trunc", help="Do not truncate output")
@click.option("--revision", type=Flag("uint", parse_uint), help="Show this revision in detail")
@click.pass_obj
def history(
    options: GlobalOptions, args: tuple[str, ...], template: str | None, no_trunc: bool, revision: int | None
) -> None:
    """Show the last revisions of a service

    Who changed what, and when. Scaling makes no revision. "swarmlet service rollback --to"
    goes back to one.
    """
    client = options.connect()
    entries = list(
        history_of(client.read(client.control.ListRevisions, pb.ListRevisionsRequest(reference=args[0])))
    )
    first, last = entries[0].revision.number, entries[-1].revision.number
    specs = [entry.revision.spec for entry in entries]
    if revision is not None:
        entries = [entry for entry in entries if entry.revision.number == revision]
        if not entries:
            revision_range = f"{first} to {last}" if first < last else f"only {last}"
            raise CliError(f"service {args[0]} has no revision {revision}: its history has {revision_range}")
        if not template:
            echo("\n".join(map(one_line, _details(entries[0], last, specs))))
            return
    local_names = LocalNames(client)
    images = ((spec.task_template.container_spec.image, spec) for spec in specs)
    pushed = {image: local_names.describe(spec) for image, spec in images if is_pushed(image)}
    rows = [_row(entry, last) for entry in entries]
    for row in rows:
        row["PushedAs"] = pushed.get(row["Image"], "")
    for row in rows if template in (None, "", "table") else ():
        row["revision"] = f"{row['Revision']}{' *' if row['Current'] else ''}"
        for image, name in pushed.items():
            row["Changes"] = row["Changes"].replace(image, name)
        row["Changes"] = row["Changes"] if no_trunc else ellipsis(row["Changes"], _CHANGES_WIDTH)
    write_rows(rows, {**_HEADERS, "revision": "REVISION"}, _COLUMNS, template=template)


def created_columns(revision: pb.ServiceRevision) -> dict[str, str]:
    at = revision.created_at.ToDatetime(UTC) if revision.HasField("created_at") else None
    return {
        "CreatedSince": f"{human_duration((datetime.now(UTC) - at).total_seconds())} ago" if at else _UNKNOWN,
        "CreatedAt": f"{at.astimezone():%Y-%m-%d %H:%M:%S %z %Z}" if at else _UNKNOWN,
    }


def _row(entry: HistoryEntry, last: int) -> dict[str, Any]:
    """Returns the table row of a revision. `last` is the number of the current one."""
    revision = entry.revision
    return {
        "Revision": revision.number,
        "Current": revision.number == last,
        **created_columns(revision),
        "Author": entry.author or _UNKNOWN,
        "Image": familiar_image(revision.spec.task_template.container_spec.image),
        "Changes": entry.summary,
        "Obstacle": revision.obstacle,
    }


def _details(entry: HistoryEntry, last: int, specs: list[pb.ServiceSpec]) -> list[str]:
    """Describes a revision; `specs` are those of all revisions."""
    revision, row = entry.revision, _row(entry, last)
    changes = entry.changes
    settings = [setting for setting in differences(None, readable_spec(revision)) if not setting.is_hidden]
    if redaction := Redaction.of_specs(specs):
        changes = redaction.settings(changes)
        settings = redaction.settings(settings)
    lines = [
        f"Revision:  {revision.number}{' (current)' if row['Current'] else ''}",
        f"Created:   {row['CreatedAt']}",
        f"Author:    {row['Author']}{f' on {revision.author.node}' if revision.author.node else ''}",
        f"Changes:   {entry.summary}",
        *(f"  {change}" for change in changes),
    ]
    if revision.obstacle:
        lines.append(f"Rollback:  not possible: {revision.obstacle}")
    return [
        *lines,
        "Settings:",
        *(
            f"  {setting.path}: {NOT_SHOWN if setting.is_hidden else setting.text_of(setting.new)}"
            for setting in settings
        ),
    ]
