"""`system events`: streams the swarm's events in Docker's format."""

from datetime import UTC, datetime
from typing import Any

import click

from swarmlet.api import pb
from swarmlet.cli.framework.command import Command
from swarmlet.cli.framework.flags import filter_flag
from swarmlet.cli.output.format_template import Fields, Template, to_json
from swarmlet.cli.output.formatting import echo_rendered
from swarmlet.cli.values import parse_moment
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import filters_of, warn
from swarmlet.client.terminal import one_line

_SCOPE = "swarm"


@click.command("events", cls=Command)
@filter_flag
@click.option("--format", "template", metavar="string", help="'json' or a Go template")
@click.option("--since", metavar="string", help="Show all events created since timestamp")
@click.option("--until", metavar="string", help="Stream events until this timestamp")
@click.pass_obj
def events(
    options: GlobalOptions,
    filters: tuple[str, ...],
    template: str | None,
    since: str | None,
    until: str | None,
) -> None:
    """Get real time events from the swarm

    Of services, nodes, secrets, configs and networks, and of the containers of tasks on every node.
    Changes and commands in tasks have their author, and are kept across restarts: see them with
    --since, and choose with --filter author=NAME.
    """
    request = pb.EventsRequest(filters=filters_of(filters))
    for name, text in (("since", since), ("until", until)):
        if text:
            try:
                getattr(request, name).FromDatetime(parse_moment(text, datetime.now(UTC)))
            except ValueError as error:
                raise CliError(f"invalid value for --{name}: {error}") from None
    parsed = Template(template) if template and template not in ("json", "{{json .}}") else None
    client = options.connect()
    for response in client.stream(client.control.Events, lambda: request, may_be_stale=True):
        warn(response.warnings, "WARNING: ")
        for event in response.events:
            request.after_index = event.index
            if parsed is not None:
                echo_rendered(parsed.render(_template_fields(event)), template or "")
            else:
                click.echo(to_json(_event_json(event)) if template else _line(event))


def _line(event: pb.Event) -> str:
    """Formats the event as `docker events` does, in local time."""
    attributes = ", ".join(f"{name}={value}" for name, value in sorted(event.attributes.items()))
    actor = f"{event.actor_id} ({attributes})" if attributes else event.actor_id
    at = datetime.fromtimestamp(event.time.seconds, UTC).astimezone()
    offset = f"{at:%z}"
    zone = "Z" if offset == "+0000" else f"{offset[:3]}:{offset[3:]}"
    stamp = f"{at:%Y-%m-%dT%H:%M:%S}.{event.time.nanos:09d}{zone}"
    return one_line(f"{stamp} {event.type} {event.action} {actor}")


def _event_json(event: pb.Event) -> dict[str, Any]:
    return {
        "Type": event.type,
        "Action": event.action,
        "Actor": {"ID": event.actor_id, "Attributes": dict(sorted(event.attributes.items()))},
        "scope": _SCOPE,
        "time": event.time.seconds,
        "timeNano": event.time.ToNanoseconds(),
    }


def _template_fields(event: pb.Event) -> Fields:
    return Fields(
        Type=event.type,
        Action=event.action,
        Actor=Fields(ID=event.actor_id, Attributes=dict(event.attributes)),
        Scope=_SCOPE,
        Time=event.time.seconds,
        TimeNano=event.time.ToNanoseconds(),
        # Deprecated fields of Docker's events, which templates still use.
        ID=event.actor_id,
        Status=event.action,
        From=event.attributes.get("image", ""),
    )
