"""`swarmlet service hook`: secret URLs that make the leader check a service's image at once."""

lazy import hashlib
lazy import secrets
lazy from datetime import UTC, datetime
lazy from urllib.parse import urlsplit

import click

from swarmlet.cli.framework.command import BoolFlag, Group
from swarmlet.cli.framework.completion import names
from swarmlet.cli.framework.flags import format_flag
from swarmlet.cli.output.formatting import write_rows
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import print_each
lazy from swarmlet.api import pb
lazy from swarmlet.ca.certificate_state import state_of
lazy from swarmlet.https.router.traffic import HOOK_PATH
lazy from swarmlet.https.routes.parsing import canonical_host
lazy from swarmlet.rules.routes.router import why_no_routes

_HEADERS = {"ID": "ID", "Service": "SERVICE", "CreatedAt": "CREATED"}
_LOCAL_ONLY = (
    "WARNING: the dashboard, which serves hooks, listens on that manager's loopback address. For senders "
    "elsewhere, add a route with a public name and create another hook. Or start that daemon with "
    "--dashboard-addr 0.0.0.0:8377, use its name and https in the URL, and call it with "
    '"curl --cacert", which needs the output of "swarmlet swarm ca".'
)
_PRIVATE_ROOT = """\
WARNING: {reason}, which a hosted registry does not trust. Other senders need that root:
  swarmlet swarm ca >swarm-root.pem
  curl --cacert swarm-root.pem -X POST URL
Hooks get a public certificate under the name of any route that has one."""


@click.group("hook", cls=Group)
def hook() -> None:
    """Manage URLs that make a service check its image at once"""


@hook.command("create", usage="SERVICE", completes=names("services"))
@click.option(
    "--route", help="Host name of the route to use in the URL (default: one with a public certificate)"
)
@click.pass_obj
def create(options: GlobalOptions, args: tuple[str, ...], route: str | None) -> None:
    """Create a hook and print its URL: it is not stored, and cannot be shown again"""
    client = options.connect()
    service = client.get(pb.Service, args[0])
    prefix, warning = _routed_url(client, service.id, route) or _dashboard_url(client)
    secret = secrets.token_urlsafe(32)
    request = pb.CreateWebhookRequest(service_id=service.id, digest=hashlib.sha256(secret.encode()).digest())
    client.write(client.control.CreateWebhook, request)
    click.echo(prefix + secret)
    if warning:
        click.echo(warning, err=True)


def _routed_url(client: Client, service_id: str, host: str | None) -> tuple[str, str] | None:
    """Returns the beginning of a hook's URL under a routed name, and a warning; None if no name suits."""
    nodes = [node for node in client.find(pb.Node) if not why_no_routes(node)]
    routes = client.read(client.control.ListRoutes, pb.ListRoutesRequest()).routes if nodes else ()
    named = [status for status in routes if "*" not in status.route.host]
    if host:
        suitable = [status for status in named if status.route.host == canonical_host(host)]
        if not suitable:
            raise CliError(f'no route has the name {host}: see "swarmlet route ls"')
    else:
        suitable = [status for status in named if not _certificate_warning(status)]
    chosen = min(suitable, key=lambda status: status.service_id != service_id, default=None)
    return (
        None if chosen is None else (f"https://{chosen.route.host}{HOOK_PATH}", _certificate_warning(chosen))
    )


def _certificate_warning(route: pb.RouteStatus) -> str:
    """Returns why senders may not trust the route's certificate; empty if they should."""
    if route.certificate.spec.source == pb.CERTIFICATE_SOURCE_SWARM:
        return _PRIVATE_ROOT.format(reason=f"the swarm's root signs {route.route.host}")
    if state_of(route.certificate, datetime.now(UTC)).word in ("valid", "expiring"):
        return ""
    return f'WARNING: {route.route.host} has no valid certificate: see "swarmlet certificate ls"'


def _dashboard_url(client: Client) -> tuple[str, str]:
    """Returns the beginning of a hook's URL at the dashboard, and a warning."""
    dashboard = urlsplit(client.read(client.local.OpenDashboard, pb.OpenDashboardRequest()).url)
    reason = "without --dashboard-cert, the swarm's root signs this address"
    is_local = dashboard.hostname in ("127.0.0.1", "::1")
    warning = _LOCAL_ONLY if is_local else _PRIVATE_ROOT.format(reason=reason)
    return f"{dashboard.scheme}://{dashboard.netloc}/hooks/", warning


@hook.command("ls", usage="[OPTIONS] [SERVICE]", completes=names("services"))
@format_flag
@BoolFlag.option("-q", "--quiet", help="Only display IDs")
@click.pass_obj
def ls(options: GlobalOptions, args: tuple[str, ...], template: str | None, quiet: bool) -> None:
    """List hooks"""
    client = options.connect()
    request = pb.ListWebhooksRequest(service_id=args[0] if args else "")
    webhooks = client.read(client.control.ListWebhooks, request).webhooks
    rows = [
        {
            "ID": webhook.id,
            "Service": webhook.service_name,
            "CreatedAt": f"{webhook.created_at.ToDatetime():%Y-%m-%d %H:%M}",
        }
        for webhook in sorted(
            webhooks, key=lambda webhook: (webhook.service_name, webhook.created_at.ToNanoseconds())
        )
    ]
    write_rows(rows, _HEADERS, template=template, quiet=quiet)


@hook.command("rm", usage="HOOK [HOOK...]")
@click.pass_obj
def rm(options: GlobalOptions, args: tuple[str, ...]) -> None:
    """Remove hooks, by their IDs"""
    client = options.connect()
    print_each(
        args, lambda hook_id: client.write(client.control.RemoveWebhook, pb.RemoveWebhookRequest(id=hook_id))
    )
