"""Pins the names of images to the digests that their registries have for them now.

Otherwise, nodes that pull the same tag at different times may run different images.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Final

from swarmlet.api import pb
from swarmlet.registry.reference import ImageReference, with_tag

QUESTIONS_AT_ONCE_MAX: Final = 16


@dataclass(frozen=True)
class PinnedImage:
    name: str
    """With a digest, unless `reason` says why there is none to be had."""
    platforms: tuple[pb.Platform, ...] = ()
    reason: str = ""

    def put_into(self, task: pb.TaskSpec) -> None:
        """Platforms of the image before would keep the task from nodes that run this one."""
        task.container_spec.image = self.name
        if task.placement.platforms or self.platforms:
            del task.placement.platforms[:]
            task.placement.platforms.extend(self.platforms)


def pin(image: str, auth: bytes) -> PinnedImage:
    """Asks the registry, with the credentials `auth` as in X-Registry-Auth."""
    return pin_all({image: auth})[image]


def pin_all(images: Mapping[str, bytes]) -> dict[str, PinnedImage]:
    """Each image, with the credentials for it, asked for side by side.

    A registry that does not answer is waited for once, not for each of its images.
    """
    # Each thread takes the next one: the interpreter's lock lets only one at a time.
    questions = iter(list(images.items()))
    responses: SimpleQueue[tuple[str, PinnedImage | Exception]] = SimpleQueue()
    away: dict[str, str] = {}

    def send_request() -> None:
        for image, auth in questions:
            try:
                responses.put((image, _pin(image, auth, away)))
            except Exception as error:
                responses.put((image, error))

    for _ in range(min(len(images), QUESTIONS_AT_ONCE_MAX)):
        # Not an executor's: those keep a program that was interrupted until a registry has answered.
        threading.Thread(target=send_request, name="registry", daemon=True).start()
    pinned = {}
    for _ in images:
        image, response = responses.get()
        if isinstance(response, Exception):
            raise response
        pinned[image] = response
    return pinned


def _pin(image: str, auth: bytes, away: dict[str, str]) -> PinnedImage:
    # Its HTTP library takes longer to import than all else.
    from swarmlet.registry.distribution import Credentials, RegistryError, RegistryUnreachable, look_up

    name = with_tag(image)
    try:
        reference = ImageReference.parse(name)
    except ValueError:
        return PinnedImage(image)
    if reference.host in away:
        return PinnedImage(name, reason=away[reference.host])
    try:
        found = look_up(reference, Credentials.from_header(auth))
    except RegistryError as error:
        if isinstance(error, RegistryUnreachable):
            away[reference.host] = str(error)
        return PinnedImage(name, reason=str(error))
    return PinnedImage(name if reference.digest else f"{name}@{found.digest}", placeable(found.platforms))


def placeable(platforms: Iterable[tuple[str, str]]) -> tuple[pb.Platform, ...]:
    """An image's platforms, as a task's placement has them."""
    return tuple(
        # Nodes call it armv7l and the like, so that no node would have it.
        pb.Platform(os=os, architecture="" if architecture == "arm" else architecture)
        for os, architecture in platforms
    )


def warnings_of(images: Iterable[PinnedImage]) -> list[str]:
    """Docker's words for those that are not pinned, said once for all that have the same reason."""
    names: dict[str, list[str]] = {}
    for image in images:
        if image.reason and image.name not in names.setdefault(image.reason, []):
            names[image.reason].append(image.name)
    return [_warning(each, reason) for reason, each in names.items()]


def _warning(names: list[str], reason: str) -> str:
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
