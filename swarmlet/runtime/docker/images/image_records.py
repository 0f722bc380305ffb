"""What a node remembers for its image cleanup: the settings, the images it has pulled, and who used them.

Kept in one file, so that the cleanup needs no manager. If the file is lost, no image counts as pulled.
"""

import json
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import structlog
from google.protobuf.json_format import MessageToDict, ParseDict, ParseError

from swarmlet.api import pb

_log = structlog.get_logger(__name__)


@dataclass
class ImageRecords:
    settings: pb.ImageCleanup = field(default_factory=pb.ImageCleanup)
    pulled: dict[str, list[str]] = field(default_factory=dict)
    """By image id, least recently used first: the tags that came with the pulls."""
    services: dict[str, list[str]] = field(default_factory=dict)
    """By service id: the ids of the image that a rollback needs, and of its latest one on this node."""

    def used(self, image_id: str) -> None:
        """Marks a pulled image as the most recently used."""
        if image_id in self.pulled:
            self.pulled[image_id] = self.pulled.pop(image_id)

    def used_by(self, service_id: str, image_id: str, rollback_id: str | None = None) -> None:
        """Records the image that a service uses, and the one for its rollback.

        `rollback_id`: empty if this node has no other image for a rollback; None if that is not known.
        """
        self.used(image_id)
        earlier = self.services.get(service_id, [])
        if rollback_id is None:
            others = [other_id for other_id in earlier if other_id != image_id]
            self.services[service_id] = [*others[-1:], image_id]
        elif rollback_id not in ("", image_id):
            self.services[service_id] = [rollback_id, image_id]
        elif earlier[-1:] != [image_id]:
            self.services[service_id] = [image_id]

    def needed_by(self, service_ids: Collection[str]) -> set[str]:
        """The images that these services need for a restart or a rollback."""
        return {image_id for service_id in service_ids for image_id in self.services.get(service_id, ())}

    def keep_only(self, image_ids: Collection[str], service_ids: Collection[str]) -> None:
        """Forgets the images that are gone, and other services unless they have used a pulled image."""
        self.pulled = {image_id: tags for image_id, tags in self.pulled.items() if image_id in image_ids}
        self.services = {
            service_id: images
            for service_id, images in self.services.items()
            if service_id in service_ids or not self.pulled.keys().isdisjoint(images)
        }

    def dump(self) -> bytes:
        return json.dumps({**vars(self), "settings": MessageToDict(self.settings)}).encode()

    @classmethod
    def load(cls, path: Path) -> ImageRecords:
        """Reads the records; returns empty ones if the file is missing or invalid. Blocks."""
        try:
            stored: dict[str, Any] = json.loads(path.read_bytes())
            settings = ParseDict(stored["settings"], pb.ImageCleanup(), ignore_unknown_fields=True)
            return cls(settings, dict(stored["pulled"]), dict(stored["services"]))
        except FileNotFoundError:
            return cls()
        except (OSError, ValueError, KeyError, TypeError, ParseError) as error:
            _log.warning(
                "cannot read which images were pulled, so they stay", path=str(path), error=str(error)
            )
            return cls()
