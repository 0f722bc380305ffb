"""Completes the names of images that users give, and pins them to the digests that registries have now.

`resolve` is for single services, `put_images` for those of a stack. A lookup that a registry turns down is
repeated with the service's stored login, by a manager, and then with the user's own, which is only sent to
the swarm with --with-registry-auth.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import click

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.pushed_images import PUSH_AGAIN, is_pushed, repository_of
from swarmlet.cli.values import familiar_image
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, fail_with
from swarmlet.client.registry_auth import registry_auth
from swarmlet.client.requests import warn
from swarmlet.compose import IMAGE_LABEL
from swarmlet.registry.logins import login_for
from swarmlet.registry.pinning import PinnedImage, outdated_error, pin_all, placeable, warnings_of
from swarmlet.registry.reference import ImageReference, have_same_registry, with_tag
from swarmlet.rules.services.unpinned_images import is_unpinned, misses_rebuild, rebuild_warning

_HASH_LENGTH = 7


@dataclass
class Lookup:
    """The lookup of one service's image."""

    image: str
    login: bytes = b""
    """The credentials to store in the swarm. Cleared if they fail while the stored ones work."""
    current: pb.Service | None = None
    found: PinnedImage = PinnedImage("")  # noqa: RUF009 - frozen
    warning: str = ""
    """A warning about credentials, for an image that was found nevertheless."""

    @property
    def warnings(self) -> list[str]:
        return [self.warning] if self.warning else warnings_of([self.found])


class LocalNames:
    """Names images as users do: a pushed one by the name that it had in their own engine."""

    def __init__(self, client: Client) -> None:
        self._client = client

    @cached_property
    def _by_image(self) -> dict[str, Sequence[str]]:
        return {entry.image.spec.name: entry.image.spec.local_names for entry in list_images(self._client)}

    def describe(self, spec: pb.ServiceSpec) -> str:
        """Returns the service's image; a pushed one with a part of its hash, as builds share a name."""
        image, in_file = spec.task_template.container_spec.image, spec.labels.get(IMAGE_LABEL, "")
        if not is_pushed(image):
            return familiar_image(image)
        names = self._by_image.get(image) or [repository_of(image)]
        name = with_tag(in_file) if in_file and with_tag(in_file) in names else names[0]
        return f"{name}@{image.rpartition(':')[2][:_HASH_LENGTH]}"


def resolve(client: Client, lookup: Lookup, *, send_request: bool) -> None:
    """Pins one image to its digest and platforms, into `lookup.found`.

    Raises CliError if the service cannot get the newest image of its tag.
    """
    _resolve_all(client, [lookup], send_request=send_request)
    if error := outdated_error(lookup.found, lookup.current):
        raise CliError(f"{error}, or skip the lookup with --no-resolve-image")


def put_images(
    client: Client,
    specs: Collection[pb.ServiceSpec],
    existing: Mapping[str, pb.Service],
    flags: Mapping[str, Any],
    *,
    follows_file: bool = True,
) -> dict[str, PinnedImage]:
    """Puts the services' images, and the credentials for them, into their specs.

    Looks up each image as --resolve-image says, and warns of images that could not be pinned. Returns
    what was found, by service. Raises CliError if a service would stay on its old digest for want of a login.

    Without `follows_file`, a service whose image is not looked up again keeps one that `service update` has
    set, as with Docker's `stack deploy`.
    """
    images = {spec.name: spec.labels[IMAGE_LABEL] for spec in specs}
    with_auth = flags["with_registry_auth"]
    auths = {image: registry_auth(image) if with_auth else b"" for image in set(images.values())}
    lookups = {name: Lookup(image, auths[image], existing.get(name)) for name, image in images.items()}
    when = flags["resolve_image"]
    before = {name: _deployed_image(existing.get(name), image) for name, image in images.items()}
    if follows_file or when == "always":
        before = {name: _if_version_of(before[name], image) for name, image in images.items()}
    kept_images = {name: image for name, image in before.items() if image is not None}
    requested = [lookup for name, lookup in lookups.items() if when == "always" or name not in kept_images]
    _resolve_all(client, requested, send_request=when != "never")
    errors = filter(None, (outdated_error(lookup.found, lookup.current) for lookup in requested))
    fail_with([f"{error}, or keep the image with --resolve-image changed" for error in errors])
    if when == "always":
        # A registry that cannot be reached for a moment is no reason to replace tasks.
        kept_images = {
            name: image for name, image in kept_images.items() if _is_missed(lookups[name].found, image)
        }
        _report_kept(kept_images, {name: lookups[name].found.explanation for name in kept_images})
    warn(warnings_of(lookup.found for name, lookup in lookups.items() if name not in kept_images))
    warn(dict.fromkeys(lookup.warning for lookup in requested if lookup.warning))
    for spec in specs:
        # A lookup may lack the platforms, which the same image then keeps.
        for image in filter(
            None, (before[spec.name], kept_images.get(spec.name) or lookups[spec.name].found)
        ):
            image.apply_to(spec.task_template)
        container, lookup = spec.task_template.container_spec, lookups[spec.name]
        container.pull_auth = lookup.login
        is_set_by_hand = spec.name in kept_images and not _if_version_of(kept_images[spec.name], lookup.image)
        if with_auth and is_set_by_hand and not have_same_registry(container.image, lookup.image):
            # No registry may get the login of another.
            container.pull_auth = registry_auth(container.image)
    _share_builds_with_steps(specs)
    return {name: lookup.found for name, lookup in lookups.items()}


def rebuild_warnings(client: Client, updates: Iterable[tuple[pb.Service, pb.ServiceSpec]]) -> list[str]:
    """Returns a warning if any update, given as a service and its new spec, would miss a rebuilt image."""
    names = sorted(after.name for before, after in updates if misses_rebuild(before, after))
    return [rebuild_warning(names)] if names and _is_for_containers(client) else []


def list_images(client: Client) -> Sequence[pb.ListedImage]:
    return client.read(client.control.ListImages, pb.ListImagesRequest()).images


def pushed_repository(image: str) -> str:
    """Returns the repository that a local image gets when it is pushed. Raises ValueError."""
    return ImageReference.parse(image).path.removeprefix("library/")


def pinned_push(spec: pb.PushedImageSpec) -> PinnedImage:
    """Returns a pushed image's name and platforms as a PinnedImage."""
    return PinnedImage(
        spec.name, placeable(variant.platform.partition("/")[::2] for variant in spec.variants)
    )


def lost_images(listed_images: Iterable[pb.ListedImage]) -> list[str]:
    """A sentence for each pushed image that services need and no node has."""
    return [
        f"image {entry.image.spec.name} of {', '.join(entry.services)} is on no node that is up: {PUSH_AGAIN}"
        for entry in listed_images
        if entry.services and not entry.hostnames
    ]


def _resolve_all(client: Client, lookups: Collection[Lookup], *, send_request: bool) -> None:
    """Resolves the images to digests and platforms.

    Without `send_request`, and if no node runs containers, no registry is asked and nothing is pinned.
    """
    _resolve_pushed(client, [lookup for lookup in lookups if is_pushed(lookup.image)])
    lookups = [lookup for lookup in lookups if not is_pushed(lookup.image)]
    if not send_request or not _is_for_containers(client):
        for lookup in lookups:
            lookup.found = PinnedImage(with_tag(lookup.image))
        return
    pinned = pin_all({lookup.image: lookup.login for lookup in lookups})
    for lookup in lookups:
        lookup.found = pinned[lookup.image]
    _retry_with_stored_logins(client, [lookup for lookup in lookups if lookup.found.may_need_login])
    _retry_with_own_logins([lookup for lookup in lookups if lookup.found.may_need_login and not lookup.login])


def _resolve_pushed(client: Client, lookups: Collection[Lookup]) -> None:
    """Resolves pushed images, with their platforms, in the swarm.

    Raises CliError for an image that it does not know.
    """
    if not lookups:
        return
    specs = {entry.image.spec.name: entry.image.spec for entry in list_images(client)}
    for lookup in lookups:
        if lookup.image not in specs:
            raise CliError(f'image {lookup.image} is not in the swarm, see "swarmlet image ls": {PUSH_AGAIN}')
        lookup.found = pinned_push(specs[lookup.image])


def _retry_with_stored_logins(client: Client, lookups: Collection[Lookup]) -> None:
    """Has a manager repeat the lookups with the registry credentials stored for their services."""
    by_id = {lookup.current.id: lookup for lookup in lookups if lookup.current is not None}
    if not by_id:
        return
    request = pb.ResolveImagesRequest(images={key: lookup.image for key, lookup in by_id.items()})
    response = client.read(client.control.ResolveImages, request)
    for service_id, resolved in response.images.items():
        lookup, pinned_image = by_id[service_id], PinnedImage.from_message(resolved)
        if lookup.login and not pinned_image.reason:
            lookup.login = b""
            lookup.warning = (
                f"the login of --with-registry-auth does not work ({lookup.found.reason}), so the stored one "
                'stays: run "docker login"'
            )
        lookup.found = lookup.found.after_retry(pinned_image)


def _retry_with_own_logins(lookups: Collection[Lookup]) -> None:
    """Repeats the lookups with the user's local registry credentials, and warns if the nodes need them."""
    logins = {}
    for image in {lookup.image for lookup in lookups}:
        # The user has not asked for the login, so one that cannot be read is no error.
        with suppress(FailedPrecondition):
            logins[image] = login_for(image)
    pinned = pin_all({image: login for image, login in logins.items() if login})
    for lookup in lookups:
        if (pinned_image := pinned.get(lookup.image)) is None:
            continue
        if (lookup.found.is_denied or lookup.found.is_rate_limited) and not pinned_image.reason:
            lookup.warning = (
                f"image {with_tag(lookup.image)} needs your login, which the nodes do not have: "
                "add --with-registry-auth so that they can pull it"
            )
        lookup.found = lookup.found.after_retry(pinned_image)


def _share_builds_with_steps(specs: Collection[pb.ServiceSpec]) -> None:
    """Gives each pre_start step the pushed image that a service keeps under the name in the step."""
    running = ((spec.labels[IMAGE_LABEL], spec.task_template.container_spec.image) for spec in specs)
    builds = {with_tag(named): image for named, image in running if is_pushed(image)}
    for step in (step for spec in specs for step in spec.pre_start.steps):
        step.image = builds.get(step.image, step.image)


def _is_for_containers(client: Client) -> bool:
    """Whether any node has an engine. This one may be a manager without tasks."""
    is_here = client.read(client.local.Info, pb.SwarmInfoRequest()).runtime == "docker"
    return is_here or any(node.description.engine.runtime == "docker" for node in client.find(pb.Node))


def _report_kept(kept_images: Mapping[str, PinnedImage], reasons: Mapping[str, str]) -> None:
    """Says once for each reason which services keep their images."""
    for reason in dict.fromkeys(reasons.values()):
        names = [name for name, other in reasons.items() if other == reason]
        if len(names) == 1:
            click.echo(f"service {names[0]} keeps its image {kept_images[names[0]].name}: {reason}", err=True)
        else:
            click.echo(f"services {', '.join(names)} keep their images: {reason}", err=True)


def _is_missed(pinned_image: PinnedImage, before: PinnedImage) -> bool:
    """Whether the lookup failed for an image that `before` already pins, so that the old pin is kept."""
    return bool(pinned_image.reason) and not is_unpinned(before.name)


def _deployed_image(current: pb.Service | None, image: str) -> PinnedImage | None:
    """Returns the image that the service runs, if the file names the same `image` as at its last deployment.

    It may be quite another one, because `service update --image` leaves the label as it is.
    """
    if current is None or current.spec.labels.get(IMAGE_LABEL) != image:
        return None
    task = current.spec.task_template
    return PinnedImage(task.container_spec.image, tuple(task.placement.platforms))


def _if_version_of(running: PinnedImage | None, image: str) -> PinnedImage | None:
    """Returns `running` if it is the file's `image`, with or without a digest, or a pushed build of it."""
    if running is None:
        return None
    is_same_tag = f"{with_tag(running.name)}@".startswith(f"{with_tag(image)}@")
    return running if is_same_tag or _is_build_of(running.name, image) else None


def _is_build_of(running: str, image: str) -> bool:
    """Whether `running` is a pushed image that is named after the local `image`."""
    try:
        return (
            is_pushed(running) and not is_pushed(image) and repository_of(running) == pushed_repository(image)
        )
    except ValueError:
        return False
