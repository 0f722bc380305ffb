"""Completes the names of images that users give, and pins them to the digests that registries have now.

`resolve` is for single services, `put_images` for those of a stack.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import click

from swarmlet.api import pb
from swarmlet.cli.client import Client
from swarmlet.cli.registry_auth import registry_auth
from swarmlet.cli.requests import warn
from swarmlet.compose import IMAGE_LABEL
from swarmlet.registry.pinning import PinnedImage, pin_all, warnings_of
from swarmlet.registry.reference import with_tag


def resolve(
    client: Client, images: Mapping[str, bytes], *, send_request: bool = True
) -> dict[str, PinnedImage]:
    """The pinned form of each image, given with its credentials as in X-Registry-Auth.

    Without `send_request`, and if no node runs containers, no registry is asked and nothing is pinned.
    """
    if not send_request or not _is_for_containers(client):
        return {image: PinnedImage(with_tag(image)) for image in images}
    return pin_all(images)


def _is_for_containers(client: Client) -> bool:
    """Whether any node has an engine. This one may be a manager without tasks."""
    is_here = client.read(client.local.Info, pb.SwarmInfoRequest()).runtime == "docker"
    return is_here or any(node.description.engine.runtime == "docker" for node in client.find(pb.Node))


def put_images(
    client: Client,
    specs: Collection[pb.ServiceSpec],
    existing: Mapping[str, pb.Service],
    given: Mapping[str, Any],
) -> None:
    """Puts the services' images, and the credentials for them, into their specs.

    Looks up each image once, as --resolve-image says, and warns of images that could not be pinned.
    """
    images = {spec.name: spec.labels[IMAGE_LABEL] for spec in specs}
    with_auth = given["with_registry_auth"]
    auths = {image: registry_auth(image) if with_auth else b"" for image in set(images.values())}
    before = {name: _pinned_before(existing.get(name), image) for name, image in images.items()}
    kept = {name: image for name, image in before.items() if image is not None}
    when = given["resolve_image"]
    requested = {image for name, image in images.items() if when == "always" or name not in kept}
    pinned = resolve(
        client, {image: auths[image] for image in sorted(requested)}, send_request=when != "never"
    )
    if when == "always":
        # A registry that cannot be reached for a moment is no reason to replace tasks.
        kept = {name: image for name, image in kept.items() if _is_missed(pinned[images[name]], image)}
        _report_kept(kept, {name: pinned[images[name]].reason for name in kept})
    new = dict.fromkeys(image for name, image in images.items() if name not in kept)
    warn(warnings_of(pinned[image] for image in new))
    for spec in specs:
        (kept.get(spec.name) or pinned[images[spec.name]]).put_into(spec.task_template)
        spec.task_template.container_spec.pull_auth = auths[images[spec.name]]


def _report_kept(kept: Mapping[str, PinnedImage], reasons: Mapping[str, str]) -> None:
    """Says once for each reason which services keep their images."""
    for reason in dict.fromkeys(reasons.values()):
        names = [name for name, other in reasons.items() if other == reason]
        if len(names) == 1:
            click.echo(f"service {names[0]} keeps its image {kept[names[0]].name}: {reason}", err=True)
        else:
            click.echo(f"services {', '.join(names)} keep their images: {reason}", err=True)


def _is_missed(found: PinnedImage, before: PinnedImage) -> bool:
    """Whether `before` is the same image with a digest, which the registry did not return now."""
    return bool(found.reason) and f"{before.name}@".startswith(f"{found.name}@")


def _pinned_before(current: pb.Service | None, image: str) -> PinnedImage | None:
    """The image that the service runs, if the file still names the same one."""
    if current is None or current.spec.labels.get(IMAGE_LABEL) != image:
        return None
    task = current.spec.task_template
    return PinnedImage(task.container_spec.image, tuple(task.placement.platforms))
