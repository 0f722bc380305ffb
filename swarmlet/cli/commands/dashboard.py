"""`swarmlet dashboard`: a login link for this node's dashboard, and access tokens for other users."""

lazy import getpass
lazy import hashlib
lazy import secrets
lazy import time
lazy from datetime import UTC
lazy from socket import gethostname
lazy from urllib.parse import urlsplit

import click

from swarmlet.cli.framework.command import BoolFlag, Choice, Flag, Group
from swarmlet.cli.framework.flags import format_flag
from swarmlet.cli.output.formatting import write_rows
from swarmlet.cli.values import DURATION, parse_positive_duration
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import print_each, warn
lazy from swarmlet.api import pb
lazy from swarmlet.api.enum_names import by_word, word_of
lazy from swarmlet.client.remote.tunnel import Tunnel
lazy from swarmlet.transport.ttrpc.blocking import CallFailed

_HEADERS = {
    "Name": "NAME",
    "Role": "ROLE",
    "Shell": "SHELL",
    "CreatedAt": "CREATED",
    "ExpiresAt": "EXPIRES",
}

_ROLE_HELP = '"viewer" can only look, "operator" can also make changes'
_ROLE = Flag("string", Choice("role", "viewer", "operator"))


class _Dashboard(Group):
    """The `dashboard` command group, which runs `open` if no subcommand is named."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        is_help = args[:1] in (["-h"], ["--help"])
        if not ctx.resilient_parsing and not is_help and (not args or args[0].startswith("-")):
            args = ["open", *args]
        return super().parse_args(ctx, args)


@click.group("dashboard", cls=_Dashboard)
def dashboard() -> None:
    """Open the dashboard of this node in a browser"""


@dashboard.command("open")
@click.option("--role", type=_ROLE, default="operator", help=f"{_ROLE_HELP} (default operator)")
@BoolFlag.option("--shell", default=None, help="Allow shells in tasks (default: to operators)")
@click.pass_obj
def open_dashboard(options: GlobalOptions, role: str, shell: bool | None) -> None:
    """Print a link that lets its bearer in, once and within five minutes

    Through ssh it also opens a tunnel, and runs until you interrupt it. If the manager is lost, the tunnel
    reconnects, also to another one of the context.
    """
    _warn_of_shell(role, shell)
    request = pb.OpenDashboardRequest(
        role=_role_of(role), shell=role == "operator" if shell is None else shell, name=getpass.getuser()
    )
    client = options.connect()
    try:
        tunnel = None if client.managers is None else Tunnel(client.managers, request)
    except CallFailed as error:
        raise client.explain(error) from None
    response = tunnel.response if tunnel else client.read(client.local.OpenDashboard, request)
    link = urlsplit(tunnel.link if tunnel else response.url)
    notes = [f"The link works once, within the next {response.valid_seconds // 60} minutes."]
    if tunnel is not None:
        notes.append(f"The tunnel to {client.remote} stays open until you press Ctrl-C.")
    elif link.hostname == "127.0.0.1":
        forward = f"{link.port}:127.0.0.1:{link.port}"
        notes.append(f"From another computer, first run: ssh -L {forward} {gethostname()}")
    if response.fingerprint:
        notes.append(f"SHA-256 fingerprint of the certificate: {response.fingerprint}")
    click.echo(link.geturl())
    click.echo("\n".join(notes), err=True)
    if tunnel is not None:
        tunnel.serve(lambda text: click.echo(text, err=True))


@dashboard.group("token", cls=Group)
def token() -> None:
    """Manage access tokens: who has one may log in on every manager"""


@token.command("create", usage="[OPTIONS] NAME")
@click.option("--role", type=_ROLE, default="viewer", help=f"{_ROLE_HELP} (default viewer)")
@BoolFlag.option("--shell", help="Allow shells in tasks")
@click.option(
    "--expires",
    type=Flag("duration", parse_positive_duration, DURATION),
    help="How long it is valid (default: until it is removed)",
)
@click.pass_obj
def create(
    options: GlobalOptions, args: tuple[str, ...], role: str, shell: bool, expires: int | None
) -> None:
    """Create an access token and print it: it is not stored, and cannot be shown again"""
    if expires == 0:
        warn([f'with --expires 0s the token never expires: "swarmlet dashboard token rm {args[0]}" ends it'])
    _warn_of_shell(role, shell)
    secret = secrets.token_urlsafe(32)
    access_token = pb.AccessToken(
        name=args[0], role=_role_of(role), shell=shell, digest=hashlib.sha256(secret.encode()).digest()
    )
    if expires:
        access_token.expires_at.FromNanoseconds(time.time_ns() + expires)
    client = options.connect()
    client.write(client.control.CreateAccessToken, pb.CreateAccessTokenRequest(token=access_token))
    click.echo(secret)


@token.command("ls")
@format_flag
@BoolFlag.option("-q", "--quiet", help="Only display names")
@click.pass_obj
def ls(options: GlobalOptions, template: str | None, quiet: bool) -> None:
    """List access tokens"""
    client = options.connect()
    tokens = client.read(client.control.ListAccessTokens, pb.ListAccessTokensRequest()).tokens
    rows = [
        {
            "ID": entry.name,
            "Name": entry.name,
            "Role": word_of(pb.AccessRole, entry.role),
            "Shell": "yes" if entry.shell else "no",
            "CreatedAt": f"{entry.created_at.ToDatetime(tzinfo=UTC):%Y-%m-%d %H:%M}",
            "ExpiresAt": f"{entry.expires_at.ToDatetime(tzinfo=UTC):%Y-%m-%d %H:%M}"
            if entry.HasField("expires_at")
            else "never",
        }
        for entry in sorted(tokens, key=lambda entry: entry.name)
    ]
    write_rows(rows, _HEADERS, template=template, quiet=quiet)


@token.command("rm", usage="NAME [NAME...]")
@click.pass_obj
def rm(options: GlobalOptions, args: tuple[str, ...]) -> None:
    """Remove access tokens: whoever uses one is logged out"""
    client = options.connect()
    method = client.control.RemoveAccessToken
    print_each(args, lambda name: client.write(method, pb.RemoveAccessTokenRequest(name=name)))


def _warn_of_shell(role: str, shell: bool | None) -> None:
    if shell and role == "viewer":
        warn(
            ["with --shell, this viewer can read the secrets and change the data of every task"], "WARNING: "
        )


def _role_of(word: str) -> pb.AccessRole.ValueType:
    return by_word(pb.AccessRole)[word]
