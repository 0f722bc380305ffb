"""Pushes a stack's built images, and exports only those that the swarm does not have.

An export reads all layers, which takes far longer than a build from the cache. An engine's id of an image
stands for its content, but containerd's store does not tell which pushed image that is. So each pushed image
records the ids that it came from.
"""

import hashlib
import json
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any, NamedTuple

from swarmlet.api import pb
from swarmlet.cli.images.archive import SavedImage, Variant
from swarmlet.cli.images.push import (
    push,
    renew_push,
    saved_image,
    spec_of,
    warn_of_lacking,
    wrong_platform_error,
)
from swarmlet.cli.images.resolve import list_images, pushed_repository
from swarmlet.cli.output.screen import display_for
from swarmlet.client.client import Client


class LocalImage(NamedTuple):
    name: str
    id: str
    """Empty if the engine does not have it."""


type Sources = dict[str, list[LocalImage]]
"""For each platform of the nodes, the local images that may have its variant, the preferred one first."""


def push_builds(
    client: Client, builds: Mapping[str, Sources], flags: Mapping[str, Any]
) -> dict[str, pb.PushedImageSpec]:
    """Pushes the images, unless it is a dry run, and returns their specs by local name. Raises CliError."""
    pushed = {entry.image.spec.source_digest: entry.image.spec for entry in list_images(client)}
    exports: dict[str, SavedImage] = {}
    specs = {}
    with ExitStack() as files:

        def export(local: LocalImage) -> SavedImage:
            if not local.id or local.id not in exports:
                exports[local.id] = files.enter_context(saved_image(local.name, local.id))
            return exports[local.id]

        for image, sources in builds.items():
            digest = _source_digest(image, sources)
            if digest and (spec := pushed.get(digest)) is not None:
                spec.local_names[:] = [image]
                if flags["dry_run"] or renew_push(client, image, spec, display_for(quiet=flags["quiet"])):
                    warn_of_lacking(image, sorted(sources.keys() - {v.platform for v in spec.variants}))
                    specs[image] = spec
                    continue
            variants = _variants(image, sources, export, is_built=not flags.get("no_build"))
            specs[image] = spec_of(image, variants)
            specs[image].source_digest = digest
            if not flags["dry_run"]:
                push(client, image, specs[image], variants, display_for(quiet=flags["quiet"]))
    return specs


def _source_digest(image: str, sources: Sources) -> str:
    """Returns a digest of all that decides the pushed image's name; empty if an id is unknown."""
    if not all(local.id for candidates in sources.values() for local in candidates):
        return ""
    ids = {platform: [local.id for local in candidates] for platform, candidates in sources.items()}
    return hashlib.sha256(json.dumps([pushed_repository(image), ids], sort_keys=True).encode()).hexdigest()


def _variants(
    image: str, sources: Sources, export: Callable[[LocalImage], SavedImage], *, is_built: bool
) -> list[Variant]:
    """Returns the image's variants. Raises CliError if it has none, or if it was built and lacks one."""
    saved_by_platform = {
        platform: next((saved for saved in map(export, candidates) if platform in saved.platforms), None)
        for platform, candidates in sources.items()
    }
    lacking = [platform for platform, saved in saved_by_platform.items() if saved is None]
    if lacking and (is_built or len(lacking) == len(sources)):
        candidate = next(local for platform in lacking for local in sources[platform])
        raise wrong_platform_error(image, export(candidate), lacking)
    warn_of_lacking(image, lacking)
    return [saved.variant(platform) for platform, saved in saved_by_platform.items() if saved is not None]
