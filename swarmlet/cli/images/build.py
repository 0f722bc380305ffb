"""Builds a stack's images with the user's own `docker build`, pushes them, and puts them into its specs.

All images are built before the first is pushed, and all are pushed before any service changes. An image
for another platform than the user's engine has gets a tag of its own, as the user runs the one with its name.
"""

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Any

import click

from swarmlet.api import pb
from swarmlet.cli.images.exports import LocalImage, Sources, push_builds
from swarmlet.cli.images.push import node_platforms, run_docker
from swarmlet.cli.images.resolve import pinned_push
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError
from swarmlet.compose import IMAGE_LABEL
from swarmlet.compose.build import build_arguments, build_environment, service_contexts
from swarmlet.compose.convert import Stack
from swarmlet.registry.reference import with_tag

_IMAGE_CONTEXT = "docker-image://"


def build_images(client: Client, stack: Stack, flags: Mapping[str, Any]) -> set[str]:
    """Builds the stack's images, and pushes them.

    Returns the names of the services that got an image. Raises CliError. A dry run builds, since only that
    tells whether a service would change, but pushes nothing.
    """
    platforms = node_platforms(client)
    images = {key: with_tag(stack.images[key]) for key in stack.builds}
    own_platform = _docker_output("version", "--format={{.Server.Os}}/{{.Server.Arch}}").strip()
    sources: dict[str, Sources] = {}
    for key in _build_order(stack.builds):
        image = images[key]
        if image in sources:
            continue
        if flags.get("no_build"):
            sources[image] = _existing_sources(image, platforms)
            continue
        sources[image] = {}
        build = _with_images(key, stack)
        for platform in _platforms_of(key, build, platforms):
            is_foreign = _without_variant(platform) != (own_platform or _without_variant(platform))
            tag = _foreign_tag(image, platform) if is_foreign else image
            section = _for_foreign_platform(key, build, stack, platform) if is_foreign else build
            _build(key, section, tag, platform, stack.variables, quiet=flags["quiet"])
            sources[image][_without_variant(platform)] = [LocalImage(tag, _image_id(tag))]
    specs = push_builds(client, sources, flags)
    return {spec.name for spec in stack.services.values() if _use_built(spec, specs)}


def _docker_output(*arguments: str) -> str:
    """Runs `docker` and returns its output; empty on failure, which a later build or save explains."""
    done = run_docker(arguments, stdin=subprocess.DEVNULL, capture_output=True)
    return "" if done.returncode else done.stdout.decode(errors="replace")


def _foreign_tag(image: str, platform: str) -> str:
    """Returns the local tag for a build for another platform, such as "web:latest-linux-arm64"."""
    return f"{with_tag(image)}-{_without_variant(platform).replace('/', '-')}"


def _image_id(image: str) -> str:
    """Returns the id of the local image; empty if there is none."""
    return _docker_output("image", "inspect", "--format={{.Id}}", "--", image).strip()


def _for_foreign_platform(
    key: str, build: Mapping[str, Any], stack: Stack, platform: str
) -> Mapping[str, Any]:
    """Adapts a build section to another platform than the local engine's.

    Drops its extra tags, and replaces the project's base images by those built for that platform.
    """
    others = {with_tag(image) for image in stack.images.values() if image and image != stack.images[key]}
    sources = build["additional_contexts"].values()
    named = {
        with_tag(source.removeprefix(_IMAGE_CONTEXT))
        for source in sources
        if source.startswith(_IMAGE_CONTEXT)
    }
    # Old builders refuse any additional context, so only the images that the build mentions get one.
    text = " ".join([_dockerfile(build), *map(str, build.get("args", {}).values())])
    mentioned = {image for image in others if image.rpartition(":")[0] in text}
    tags = {image: _foreign_tag(image, platform) for image in sorted(named | mentioned)}
    bases = {image: _IMAGE_CONTEXT + tag for image, tag in tags.items() if _image_id(tag)}
    # A context with an image's name takes its place in FROM.
    contexts = {image.removesuffix(":latest"): bases[image] for image in bases if image in mentioned}
    for name, source in build["additional_contexts"].items():
        is_image = source.startswith(_IMAGE_CONTEXT)
        contexts[name] = (
            bases.get(with_tag(source.removeprefix(_IMAGE_CONTEXT)), source) if is_image else source
        )
    return {**build, "tags": (), "additional_contexts": contexts}


def _dockerfile(build: Mapping[str, Any]) -> str:
    """Returns the text of the build's Dockerfile; empty if it is not on this computer."""
    with suppress(OSError):
        path = Path(build["context"], build.get("dockerfile") or "Dockerfile")
        return str(build.get("dockerfile_inline") or path.read_text(errors="replace"))
    return ""


def _existing_sources(image: str, platforms: Sequence[str]) -> Sources:
    """Returns, by platform, the existing local image and its earlier build for that platform."""
    own = LocalImage(image, _image_id(image))
    sources = {}
    for platform in platforms:
        tag = _foreign_tag(image, platform)
        sources[platform] = [local for local in (own, LocalImage(tag, _image_id(tag))) if local.id]
    # The export of an image that does not exist explains that.
    return sources if any(sources.values()) else {platform: [own] for platform in platforms}


def _build_order(builds: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Sorts the services so that each comes after those whose images are among its build contexts."""
    needs = {
        key: [other for other in service_contexts(build).values() if other in builds]
        for key, build in builds.items()
    }
    try:
        return list(TopologicalSorter(needs).static_order())
    except CycleError as error:
        raise CliError(
            f"these builds need each other: {' -> '.join(error.args[1])}; "
            "remove one of these services from additional_contexts"
        ) from None


def _with_images(key: str, stack: Stack) -> Mapping[str, Any]:
    """The service's build, with images in place of the contexts that name services."""
    build = stack.builds[key]
    contexts = dict(build.get("additional_contexts", {}))
    for name, other in service_contexts(build).items():
        if other not in stack.images:
            raise CliError(
                f'the build of service {key} needs the undefined service "{other}": '
                "correct its additional_contexts"
            )
        contexts[name] = _IMAGE_CONTEXT + stack.images[other]
    return {**build, "additional_contexts": contexts}


def _platforms_of(key: str, build: Mapping[str, Any], of_nodes: Sequence[str]) -> list[str]:
    """Returns the nodes' platforms, limited to any that the build names. Raises CliError for none."""
    named = build.get("platforms") or of_nodes
    usable = {
        _without_variant(platform): platform for platform in named if _without_variant(platform) in of_nodes
    }
    if not usable:
        raise CliError(
            f"service {key} is built for {', '.join(named)}, but the nodes are {', '.join(of_nodes)}: "
            "add their platform to build.platforms, or remove that key"
        )
    return list(usable.values())


def _without_variant(platform: str) -> str:
    """Strips a platform's variant: "linux/arm/v7" becomes "linux/arm"."""
    return "/".join(platform.split("/")[:2])


def _build(
    key: str,
    build: Mapping[str, Any],
    image: str,
    platform: str,
    variables: Mapping[str, str],
    *,
    quiet: bool,
) -> None:
    """Builds one image. The output goes to standard error; with `quiet` only if it fails."""
    if not quiet:
        click.echo(f"Building {key} for {platform}", err=True)
    # Another builder than the engine's own keeps its result to itself.
    load = ["--load"] if os.environ.get("BUILDX_BUILDER") else []
    environment = build_environment(build, variables, {**os.environ, "BUILDX_NO_DEFAULT_ATTESTATIONS": "1"})
    done = run_docker(
        ["build", *load, *build_arguments(build, image, platform)],
        input=build.get("dockerfile_inline", "").encode(),
        stdout=subprocess.PIPE if quiet else sys.stderr.fileno(),
        stderr=subprocess.STDOUT if quiet else None,
        env=environment,
    )
    if done.returncode != 0:
        click.echo((done.stdout or b"").decode(errors="replace"), err=True, nl=False)
        raise CliError(f"the build of service {key} for {platform} failed; no service was changed")


def _use_built(service: pb.ServiceSpec, specs: Mapping[str, pb.PushedImageSpec]) -> bool:
    """Points the service and its pre_start steps at built images. Returns whether its own image was built."""
    for step in service.pre_start.steps:
        if step.image and with_tag(step.image) in specs:
            step.image = specs[with_tag(step.image)].name
    if (spec := specs.get(with_tag(service.labels[IMAGE_LABEL]))) is None:
        return False
    # The label stays, so that a deployment without a build keeps this image.
    pinned_push(spec).apply_to(service.task_template)
    return True
