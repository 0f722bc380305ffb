"""`swarmlet route`: the routes of all services. They are changed with their services."""

from datetime import UTC, datetime

import click

from swarmlet.cli.framework.command import BoolFlag, Group
from swarmlet.cli.framework.flags import format_flag
from swarmlet.cli.output.formatting import write_rows
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import warn
lazy from swarmlet.api import pb
lazy from swarmlet.ca.certificate_state import state_of
lazy from swarmlet.https.routes.options import option_texts
lazy from swarmlet.rules.routes.spec import route_name

_HEADERS = {
    "Name": "ROUTE",
    "Service": "SERVICE",
    "Port": "PORT",
    "Tasks": "TASKS",
    "Certificate": "CERTIFICATE",
}


@click.group("route", cls=Group)
def route() -> None:
    """Show the HTTPS routes to services"""


@route.command("ls")
@format_flag
@BoolFlag.option("-q", "--quiet", help="Only display host names and paths")
@click.pass_obj
def ls(options: GlobalOptions, template: str | None, quiet: bool) -> None:
    """List routes, with the state of their certificates

    TASKS counts those that serve; a warning names tasks that do not listen on the route's port.
    Routes are added with "service create --route" and "service update --route-add".
    """
    client = options.connect()
    response = client.read(client.control.ListRoutes, pb.ListRoutesRequest())
    now = datetime.now(UTC)
    rows = [
        {
            "Name": route_name(entry.route),
            "Service": entry.service_name,
            "Port": str(entry.route.target_port or "-"),
            "Tasks": str(entry.running_tasks) if entry.route.target_port else "-",
            "Options": ",".join(dict.fromkeys(text.partition("=")[0] for text in option_texts(entry.route))),
            "Certificate": str(state_of(entry.certificate, now)),
            "Problem": entry.problem,
        }
        for entry in response.routes
    ]
    if quiet:
        write_rows([{"ID": row["Name"]} for row in rows], _HEADERS, quiet=True)
        return
    has_options = "Options" in (template or "") or any(row["Options"] for row in rows)
    write_rows(rows, _HEADERS | ({"Options": "OPTIONS"} if has_options else {}), template=template)
    problems = [f"{row['Name']}: {row['Problem']}" for row in rows if row["Problem"]]
    warn([*problems, *response.warnings], "Warning: ")
