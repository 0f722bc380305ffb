"""`swarmlet version` and `swarmlet inspect`: commands outside of any group, as in Docker."""

import os
from collections.abc import Sequence
from typing import Any

import click

from swarmlet.cli.commands.inspection import inspect
from swarmlet.cli.framework.command import Choice, Command, Flag
from swarmlet.cli.framework.flags import template_flag
from swarmlet.client.errors import CliError, NotFound
from swarmlet.client.options import GlobalOptions
lazy from swarmlet import __version__
lazy from swarmlet.api import pb
lazy from swarmlet.api.defaults import with_defaults
lazy from swarmlet.cli.commands.network.group import resource_of
lazy from swarmlet.cli.output.format_template import Fields, Template
lazy from swarmlet.client.client import Client
lazy from swarmlet.client.remote import session

_KINDS = ("service", "task", "node", "network", "secret", "config")


@click.command("version", cls=Command)
@template_flag
@click.pass_obj
def version(options: GlobalOptions, template: str | None) -> None:
    """Show the version of this program and its daemon"""
    system = os.uname()
    machine = _platform_fields(system.sysname, system.release, system.machine)
    fields = Fields(Client=Fields(Version=__version__, **machine), Server=None)
    failure: CliError | None = None
    try:
        client = options.connect()
        response = client.read(client.local.Info, pb.SwarmInfoRequest())
        if client.remote is not None:
            # Only the last words: the login shell may print something too.
            machine = _platform_fields(
                *["", "", "", *session.run(client.remote, "uname -srm").output.split()][-3:]
            )
        fields["Server"] = Fields(
            Version=response.version, **machine, Runtime=response.runtime, FeatureLevel=response.feature_level
        )
    except CliError as error:
        failure = error
    if template:
        click.echo(Template(template).render(fields))
    else:
        parts = [(name, part) for name, part in fields.items() if part is not None]
        click.echo("\n\n".join(_part(name, part) for name, part in parts))
    if failure is not None:
        raise failure


def _platform_fields(system: str, release: str, architecture: str) -> dict[str, str]:
    return {"Os": system.lower(), "Arch": architecture, "KernelVersion": release}


def _part(name: str, fields: dict[str, Any]) -> str:
    """Formats the "Client" or "Server" section of `version`."""
    titles = {"FeatureLevel": "Feature level", "KernelVersion": "Kernel version"}
    platform = f"{fields['Os']}/{fields['Arch']}"
    rows = {titles.get(key, key): value for key, value in fields.items() if key not in ("Os", "Arch")}
    lines = (f" {key + ':':<18} {value}" for key, value in {**rows, "OS/Arch": platform}.items())
    return "\n".join([f"{name}:", *lines])


@click.command("inspect", cls=Command, usage="[OPTIONS] NAME|ID [NAME|ID...]")
@template_flag
@click.option(
    "--type",
    "kind",
    type=Flag("string", Choice("type", *_KINDS)),
    help="Only objects of this type (service, task, node, network, secret, config)",
)
@click.pass_obj
def inspect_any(
    options: GlobalOptions, args: tuple[str, ...], template: str | None, kind: str | None
) -> None:
    """Return low-level information on objects

    Finds services, nodes, networks, secrets and configs by name or ID, and tasks by ID.
    """
    kinds = [kind] if kind else _KINDS
    inspect(options, args, lambda client, reference: _fetch(client, reference, kinds), template=template)


def _fetch(client: Client, reference: str, kinds: Sequence[str]) -> Any:
    """Returns the object of the first of `kinds` that has this name or id, as its own `inspect` shows it."""
    for kind in kinds:
        try:
            stored_object = client.get(getattr(pb, kind.capitalize()), reference)
        except NotFound:
            continue
        if kind == "network":
            return resource_of(client, stored_object)
        return with_defaults(stored_object) if kind == "service" else stored_object
    raise CliError(f"no such object: {reference}")
