"""`swarmlet service hook`: secret URLs that make the leader check a service's image at once."""

from __future__ import annotations

import click

from swarmlet.cli import pb
from swarmlet.cli.framework.command import BoolFlag, Group
from swarmlet.cli.framework.completion import names
from swarmlet.cli.framework.flags import format_flag
from swarmlet.cli.options import GlobalOptions
from swarmlet.cli.output.formatting import write_rows
from swarmlet.cli.requests import print_each

_HEADERS = {"ID": "ID", "Service": "SERVICE", "CreatedAt": "CREATED"}
_LOCAL_ONLY = (
    "WARNING: the dashboard, which serves hooks, listens on that manager's loopback address. For senders "
    "elsewhere, start its daemon with --dashboard-addr 0.0.0.0:8377, and use its name and https in the URL."
)


@click.group("hook", cls=Group)
def hook() -> None:
    """Manage URLs that make a service check its image at once"""


@hook.command("create", usage="SERVICE", completes=names("services"))
@click.pass_obj
def create(options: GlobalOptions, args: tuple[str, ...]) -> None:
    """Create a hook and print its URL: it is not stored, and cannot be shown again"""
    import hashlib
    import secrets
    from urllib.parse import urlsplit

    client = options.connect()
    service = client.get(pb.Service, args[0])
    dashboard = urlsplit(client.read(client.local.OpenDashboard, pb.OpenDashboardRequest()).url)
    secret = secrets.token_urlsafe(32)
    request = pb.CreateWebhookRequest(service_id=service.id, digest=hashlib.sha256(secret.encode()).digest())
    client.write(client.control.CreateWebhook, request)
    click.echo(f"{dashboard.scheme}://{dashboard.netloc}/hooks/{secret}")
    if dashboard.hostname in ("127.0.0.1", "::1"):
        click.echo(_LOCAL_ONLY, err=True)


@hook.command("ls", usage="[OPTIONS] [SERVICE]", completes=names("services"))
@format_flag
@BoolFlag.option("-q", "--quiet", help="Only display IDs")
@click.pass_obj
def ls(options: GlobalOptions, args: tuple[str, ...], template: str | None, quiet: bool) -> None:
    """List hooks"""
    client = options.connect()
    request = pb.ListWebhooksRequest(service_id=args[0] if args else "")
    found = client.read(client.control.ListWebhooks, request).webhooks
    rows = [
        {
            "ID": each.id,
            "Service": each.service_name,
            "CreatedAt": f"{each.created_at.ToDatetime():%Y-%m-%d %H:%M}",
        }
        for each in sorted(found, key=lambda each: (each.service_name, each.created_at.ToNanoseconds()))
    ]
    write_rows(rows, _HEADERS, template=template, quiet=quiet)


@hook.command("rm", usage="HOOK [HOOK...]")
@click.pass_obj
def rm(options: GlobalOptions, args: tuple[str, ...]) -> None:
    """Remove hooks, by their IDs"""
    client = options.connect()
    print_each(
        args, lambda each: client.write(client.control.RemoveWebhook, pb.RemoveWebhookRequest(id=each))
    )
