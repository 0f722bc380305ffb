"""The names and platforms of pushed images, which only the nodes' engines have.

A name is `swarmlet.invalid/REPOSITORY:HASH`. The domain cannot exist, so no registry answers for it. The hash
is of the image's content, so a name never changes its meaning.
"""

import hashlib
import re
from collections.abc import Iterable
from typing import Final

from swarmlet.api import pb
from swarmlet.api.architectures import go_architecture

PREFIX: Final = "swarmlet.invalid/"
COPIES: Final = 3
"""On how many nodes of each platform an image is kept."""
IMAGES_MAX: Final = 2_000
HASH_LENGTH: Final = 24
_NAME: Final = re.compile(rf"{re.escape(PREFIX)}[a-z0-9._/-]{{1,128}}:[0-9a-f]{{{HASH_LENGTH}}}")
PUSH_AGAIN: Final = 'push it again with "swarmlet compose up", "stack deploy --build" or "image push"'


def is_pushed(image: str) -> bool:
    """Whether the name is that of an image pushed to the swarm's nodes, not of one in a registry."""
    return _NAME.fullmatch(image) is not None


def pushed_name(repository: str, variants: Iterable[pb.ImageVariant]) -> str:
    """Returns a pushed image's name, whose tag is a hash of its variants' digests."""
    digests = " ".join(sorted(variant.digest for variant in variants))
    return f"{PREFIX}{repository}:{hashlib.sha256(digests.encode()).hexdigest()[:HASH_LENGTH]}"


def repository_of(name: str) -> str:
    return name.removeprefix(PREFIX).rpartition(":")[0]


def pushed_images_of(spec: pb.ServiceSpec) -> list[str]:
    """The pushed images of a service's tasks and of its `pre_start` steps."""
    images = (spec.task_template.container_spec.image, *(step.image for step in spec.pre_start.steps))
    return [image for image in dict.fromkeys(images) if is_pushed(image)]


def platform_of(node: pb.Node) -> str:
    """Returns the node's platform, such as "linux/amd64"."""
    platform = node.description.platform
    return f"{platform.os}/{go_architecture(platform.architecture)}"


def stores_images(node: pb.Node) -> bool:
    """Whether the node has an engine, and is not down."""
    return node.description.engine.runtime == "docker" and node.status.state != pb.NODE_STATE_DOWN
