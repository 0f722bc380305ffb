"""The names of images, after the grammar of the distribution project's references.

    [host[:port]/]path[/path...][:tag][@digest]

Only the form is looked at: no registry is asked.
"""

import re
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, Self

if TYPE_CHECKING:
    from swarmlet.api import pb

NAME_LENGTH_MAX = 255
HUB: Final = "docker.io"
"""The registry of names that begin with no host."""

_OFFICIAL = "library/"
_HUB_ALIASES = (f"index.{HUB}", f"registry-1.{HUB}", "registry.hub.docker.com")
_DEFAULT_TAG = "latest"
_HOST_PART = r"[a-zA-Z0-9](?:[a-zA-Z0-9-]*[a-zA-Z0-9])?"
_HOST = rf"(?:{_HOST_PART}(?:\.{_HOST_PART})*|\[[a-fA-F0-9:]+\])(?::[0-9]+)?"
_PATH_PART = r"[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*"
_TAG = r"[\w][\w.-]{0,127}"
_DIGEST = r"[A-Za-z][A-Za-z0-9]*(?:[-_+.][A-Za-z][A-Za-z0-9]*)*:[0-9a-fA-F]{32,}"
_REFERENCE = re.compile(
    rf"(?P<name>(?:{_HOST}/)?{_PATH_PART}(?:/{_PATH_PART})*)(?::(?P<tag>{_TAG}))?(?:@(?P<digest>{_DIGEST}))?",
    re.ASCII,
)
# Docker takes 64 hexadecimal digits for an image id, which only one engine knows.
_IMAGE_ID = re.compile(r"[a-f0-9]{64}")


@dataclass(frozen=True)
class ImageReference:
    """A fully qualified image name: `nginx` is the path `library/nginx` at `docker.io`."""

    host: str
    path: str
    tag: str = ""
    digest: str = ""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parses an image reference. Raises ValueError, without a text, for what names no image."""
        match = _REFERENCE.fullmatch(text)
        if match is None or len(match["name"]) > NAME_LENGTH_MAX or _IMAGE_ID.fullmatch(text):
            raise ValueError
        first, slash, rest = match["name"].partition("/")
        is_host = slash and (set(first) & set(".:") or first == "localhost" or first != first.lower())
        host, path = (first, rest) if is_host else (HUB, match["name"])
        if host in (HUB, f"index.{HUB}"):
            host, path = HUB, path if "/" in path else _OFFICIAL + path
        return cls(host, path, match["tag"] or "", match["digest"] or "")

    def is_image_id(self) -> bool:
        """Whether it was written as `sha256:` and an id, which is also a valid name and tag."""
        return self.path == f"{_OFFICIAL}sha256" and _IMAGE_ID.fullmatch(self.tag) is not None

    def with_tag(self) -> Self:
        """Returns the reference with the default tag if it has neither tag nor digest."""
        return self if self.tag or self.digest else replace(self, tag=_DEFAULT_TAG)

    def __str__(self) -> str:
        """Returns the reference as people write it, without the default registry."""
        name = self.path.removeprefix(_OFFICIAL) if self.host == HUB else f"{self.host}/{self.path}"
        tag = f":{self.tag}" if self.tag else ""
        return f"{name}{tag}@{self.digest}" if self.digest else f"{name}{tag}"


def is_image_reference(text: str) -> bool:
    try:
        ImageReference.parse(text)
    except ValueError:
        return False
    return True


def with_tag(image: str) -> str:
    """Normalizes an image name as Docker's client does, adding `:latest` if it has no tag or digest.

    An invalid name is returned unchanged, for the cluster to refuse.
    """
    try:
        return str(ImageReference.parse(image).with_tag())
    except ValueError:
        return image


def followed_tag(spec: pb.ServiceSpec) -> str:
    """The name and tag of the image that a service follows, without the digest; empty if it follows none."""
    if not spec.follow_image_ns:
        return ""
    return with_tag(spec.task_template.container_spec.image.partition("@")[0])


def have_same_registry(image: str, other: str) -> bool:
    """Whether both images are in the same registry, however its host is spelled; false for invalid names."""
    try:
        return _registry_of(image) == _registry_of(other)
    except ValueError:
        return False


def _registry_of(image: str) -> str:
    """Returns the host of the image's registry in one spelling. Raises ValueError for an invalid name."""
    host = ImageReference.parse(image).host.lower().removesuffix(":443")
    return HUB if host in _HUB_ALIASES else host
