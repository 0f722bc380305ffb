"""Pins the names of images to the digests that their registries have for them now.

Otherwise, nodes that pull the same tag at different times may run different images.
"""

import re
import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Final, Self

from swarmlet.api import pb
from swarmlet.api.pushed_images import is_pushed
from swarmlet.registry.reference import ImageReference, with_tag

CONCURRENT_LOOKUPS_MAX: Final = 16
LOGIN_ADVICE: Final = 'run "docker login", and deploy with --with-registry-auth'
RATE_LIMIT: Final = re.compile(r"too ?many ?requests|rate limit|limits the rate", re.IGNORECASE)
"""Matches the errors of registries, of both image stores, and of our own lookup."""


@dataclass(frozen=True)
class PinnedImage:
    name: str
    """The image's name with its digest, unless `reason` says why the lookup failed."""
    platforms: tuple[pb.Platform, ...] = ()
    reason: str = ""
    is_denied: bool = False
    is_unreachable: bool = False

    @classmethod
    def from_message(cls, message: pb.ResolvedImage) -> Self:
        platforms = tuple(message.platforms)
        return cls(message.name, platforms, message.reason, message.is_denied, message.is_unreachable)

    def to_message(self) -> pb.ResolvedImage:
        return pb.ResolvedImage(**vars(self))

    @property
    def may_need_login(self) -> bool:
        """Whether a login may help. Some registries say "not found" in place of "denied"."""
        return bool(self.reason) and not self.is_unreachable

    @property
    def is_rate_limited(self) -> bool:
        return bool(RATE_LIMIT.search(self.reason))

    @property
    def explanation(self) -> str:
        """The reason, with what to do about a denial or a rate limit."""
        if self.is_rate_limited:
            return f"{self.reason}; try again later, or for a higher limit {LOGIN_ADVICE}"
        return f"{self.reason}; if the image is private, {LOGIN_ADVICE}" if self.is_denied else self.reason

    def after_retry(self, retried: PinnedImage) -> PinnedImage:
        """Returns `retried` (with another login), or this result if the retry was denied or unreachable."""
        return self if retried.is_denied or retried.is_unreachable else retried

    def apply_to(self, task: pb.TaskSpec) -> None:
        """Sets the task's image and platforms.

        Another image's platforms would exclude nodes that run this one.
        """
        if not self.platforms and "@" in self.name and task.container_spec.image == self.name:
            return
        task.container_spec.image = self.name
        if task.placement.platforms or self.platforms:
            del task.placement.platforms[:]
            task.placement.platforms.extend(self.platforms)


def pin(image: str, auth: bytes) -> PinnedImage:
    """Resolves the image's tag to a digest at its registry. `auth` is as in X-Registry-Auth."""
    return pin_all({image: auth})[image]


def pin_all(images: Mapping[str, bytes]) -> dict[str, PinnedImage]:
    """Pins the images like `pin_each`, with one login for each image."""
    return {image: pinned for (image, _), pinned in pin_each(images.items()).items()}


def pin_each(lookups: Iterable[tuple[str, bytes]]) -> dict[tuple[str, bytes], PinnedImage]:
    """Pins each image with its credentials, concurrently.

    A registry that does not answer is waited for once, not for each of its images.
    """
    images = list(dict.fromkeys(lookups))
    # Each thread takes the next one: the interpreter's lock lets only one at a time.
    pending = iter(images)
    responses: SimpleQueue[tuple[tuple[str, bytes], PinnedImage | Exception]] = SimpleQueue()
    unreachable: dict[str, str] = {}

    def run_lookups() -> None:
        for lookup in pending:
            try:
                responses.put((lookup, _pin(*lookup, unreachable)))
            except Exception as error:
                responses.put((lookup, error))

    for _ in range(min(len(images), CONCURRENT_LOOKUPS_MAX)):
        # Not an executor's: those keep a program that was interrupted until a registry has answered.
        threading.Thread(target=run_lookups, name="registry", daemon=True).start()
    pinned = {}
    for _ in images:
        lookup, response = responses.get()
        if isinstance(response, Exception):
            raise response
        pinned[lookup] = response
    return pinned


def _pin(image: str, auth: bytes, unreachable: dict[str, str]) -> PinnedImage:
    """Pins one image. Skips the registries in `unreachable` (host to error), and adds new ones to it."""
    # Its HTTP library takes longer to import than all else.
    from swarmlet.registry.distribution import (
        Credentials,
        RegistryDenied,
        RegistryError,
        RegistryUnreachable,
        look_up,
    )

    if is_pushed(image):
        return PinnedImage(image)
    name = with_tag(image)
    try:
        reference = ImageReference.parse(name)
    except ValueError:
        return PinnedImage(image)
    if reference.host in unreachable:
        return PinnedImage(name, reason=unreachable[reference.host], is_unreachable=True)
    try:
        manifest = look_up(reference, Credentials.from_header(auth))
    except RegistryUnreachable as error:
        unreachable[reference.host] = str(error)
        return PinnedImage(name, reason=str(error), is_unreachable=True)
    except RegistryError as error:
        return PinnedImage(name, reason=str(error), is_denied=isinstance(error, RegistryDenied))
    return PinnedImage(
        name if reference.digest else f"{name}@{manifest.digest}", placeable(manifest.platforms)
    )


def placeable(platforms: Iterable[tuple[str, str]]) -> tuple[pb.Platform, ...]:
    """An image's platforms, as a task's placement has them."""
    return tuple(
        # Nodes report "armv7l" and the like, so "arm" would match none.
        pb.Platform(os=os, architecture="" if architecture == "arm" else architecture)
        for os, architecture in platforms
    )


def outdated_error(pinned_image: PinnedImage, current: pb.Service | None) -> str:
    """The error for a service that has a digest of the tag whose lookup was denied; otherwise empty.

    Unlike an outage, a denial lasts: the service would never get what was pushed since.
    """
    if current is None or not pinned_image.is_denied:
        return ""
    if not current.spec.task_template.container_spec.image.startswith(f"{pinned_image.name}@"):
        return ""
    return f"service {current.spec.name} would stay on its old image: {pinned_image.reason}; {LOGIN_ADVICE}"


def warnings_of(images: Iterable[PinnedImage]) -> list[str]:
    """Returns Docker's warning for images that are not pinned, once for all that have the same reason."""
    names: dict[str, list[str]] = {}
    for image in images:
        if image.reason and image.name not in names.setdefault(image.explanation, []):
            names[image.explanation].append(image.name)
    return [_unpinned_warning(image_names, reason) for reason, image_names in names.items()]


def _unpinned_warning(names: list[str], reason: str) -> str:
    if len(names) == 1:
        return (
            f"image {names[0]} could not be accessed on a registry to record\n"
            f"its digest. Each node will access {names[0]} independently,\n"
            "possibly leading to different nodes running different\n"
            f"versions of the image.\n({reason})\n"
        )
    return (
        f"images {', '.join(names)} could not be accessed on a registry to record\n"
        "their digests. Each node will access them independently, possibly leading to\n"
        f"different nodes running different versions of an image.\n({reason})\n"
    )
