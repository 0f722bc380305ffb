"""Options of a service's containers that Docker Engines would silently ignore."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from swarmlet.api import pb
from swarmlet.util.plurals import first_few


@dataclass(frozen=True)
class NewerOption:
    asked: str
    """Describes the requested option in the user's terms, for messages."""
    api_version: tuple[int, int]
    """The first Engine API version that supports the option."""
    release: int
    """The first major release of Docker Engine that supports the option."""
    is_vital: bool
    """Whether the task depends on the option, so that a node with an older engine rejects the task."""


def newer_options(spec: pb.ContainerSpec) -> Iterator[NewerOption]:
    """The options in `spec` that are newer than Docker Engine 20.10."""
    for mount in spec.mounts:
        at = f"the mount at {mount.target} asks for"
        if mount.volume_options.subpath:
            yield NewerOption(f"{at} volume-subpath", (1, 45), 26, True)
        if mount.bind_options.read_only_force_recursive:
            yield NewerOption(f"{at} bind-recursive=readonly", (1, 44), 25, True)
    if spec.healthcheck.start_interval_ns:
        yield NewerOption("the health check asks for a start interval", (1, 44), 25, False)


def engine_warnings(spec: pb.ContainerSpec, nodes: Iterable[pb.Node]) -> list[str]:
    """Returns warnings for the user about nodes whose engines are too old for options in `spec`."""
    options = list(newer_options(spec))
    if not options:
        # This is the usual case, and avoids a scan of thousands of nodes.
        return []
    engines = [
        (node.description.hostname or node.id, _release(node.description.engine.engine_version))
        for node in nodes
        if node.description.engine.runtime == "docker"
    ]
    warnings = []
    for option in options:
        older = sorted(hostname for hostname, release in engines if 0 < release < option.release)
        if older:
            effect = "which reject its tasks" if option.is_vital else "which ignore it"
            warnings.append(
                f"{option.asked}: this requires Docker Engine {option.release}, and there are older ones, "
                f"{effect}, on {first_few(older, 1)}"
            )
    return warnings


def volume_warnings(before: pb.ContainerSpec, after: pb.ContainerSpec) -> list[str]:
    """Returns warnings for an update that changes the options of a named volume, which nodes may have."""

    def options(spec: pb.ContainerSpec) -> dict[str, dict[str, str]]:
        named = (mount for mount in spec.mounts if mount.type == pb.MOUNT_TYPE_VOLUME and mount.source)
        return {mount.source: dict(mount.volume_options.driver_config.options) for mount in named}

    previous = options(before)
    return [
        f"the options of volume {name} changed, but a volume in use keeps its own: nodes that have it "
        f"{'reject the new tasks' if desired else 'go on using it as it is'}. Give the volume another name"
        for name, desired in options(after).items()
        if previous.get(name, desired) != desired
    ]


def _release(version: str) -> int:
    """Returns the major number of an engine's version string; 0 if it is unknown."""
    major = version.partition(".")[0]
    return int(major) if major.isdecimal() else 0
