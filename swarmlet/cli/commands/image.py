"""`swarmlet image`: pushes local images to the nodes' engines, and lists where they are."""

import time

import click

from swarmlet.cli.framework.command import BoolFlag, Group
from swarmlet.cli.framework.flags import format_flag
from swarmlet.cli.output.formatting import write_rows
from swarmlet.cli.values import format_size, human_duration
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import warn
lazy from swarmlet.cli.images.push import push_local
lazy from swarmlet.cli.images.resolve import list_images, lost_images
lazy from swarmlet.cli.output.screen import display_for

_HEADERS = {
    "Name": "IMAGE",
    "Platforms": "PLATFORMS",
    "Size": "SIZE",
    "PushedSince": "PUSHED",
    "Nodes": "NODES",
    "Services": "SERVICES",
    "PushedAs": "PUSHED AS",
}


@click.group("image", cls=Group)
def image() -> None:
    """Manage images that need no registry"""


@image.command("push", usage="[OPTIONS] NAME[:TAG]")
@BoolFlag.option("-q", "--quiet", help="Only display the image's name in the swarm")
@click.pass_obj
def push(options: GlobalOptions, args: tuple[str, ...], quiet: bool) -> None:
    """Send an image of your own Docker to the swarm's nodes

    Sends only the layers that they lack, and ends once three nodes have the image, or all if there are
    fewer. The last line is the name that services use for it; it changes with the image's content.
    """
    click.echo(push_local(options.connect(), args[0], display_for(quiet=quiet)).name)


@image.command("ls")
@format_flag
@BoolFlag.option("-q", "--quiet", help="Only display names")
@click.pass_obj
def ls(options: GlobalOptions, template: str | None, quiet: bool) -> None:
    """List pushed images, and the nodes that have them

    An image without services is kept for a rollback, or was pushed recently.
    """
    images = list_images(options.connect())
    if quiet:
        write_rows([{"ID": entry.image.spec.name} for entry in images], _HEADERS, quiet=True)
        return
    rows = []
    for entry in sorted(images, key=lambda entry: -entry.image.pushed_at.ToNanoseconds()):
        variants, age = entry.image.spec.variants, time.time() - entry.image.pushed_at.seconds
        rows.append(
            {
                "Name": entry.image.spec.name,
                "Platforms": ", ".join(variant.platform for variant in variants),
                "Digests": ", ".join(variant.digest for variant in variants),
                "Size": format_size(max(variant.size_bytes for variant in variants), 3) if variants else "",
                "PushedSince": f"{human_duration(age)} ago" if variants else "",
                "Nodes": ", ".join(entry.hostnames),
                "Services": ", ".join(entry.services),
                "PushedAs": ", ".join(entry.image.spec.local_names),
            }
        )
    write_rows(rows, _HEADERS, template=template)
    warn(lost_images(images), "Warning: ")
    for image in (entry.image for entry in images):
        hint = f'Find out who has changed it, and run "docker rmi {image.spec.name}" there'
        warn((f"{reason}. {hint}" for reason in sorted(image.refused_copies.values())), "Warning: ")
