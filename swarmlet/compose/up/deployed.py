"""What the swarm knows of a project's mounts from earlier deployments. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from functools import partial

from swarmlet.api import pb
from swarmlet.api.features import PATH_CLAIMS_LEVEL, PROJECT_FOLDERS_LEVEL
from swarmlet.compose.up.folders import has_packed_files
from swarmlet.rules.project_files import folder_names

SOURCE_LABEL = "io.swarmlet.compose.source"
"""On the configs of a mount: its source, relative to the project's folder."""


@dataclass(frozen=True)
class Deployed:
    volumes: Set[str] = frozenset()
    sources: Mapping[str, Callable[[], bool]] = field(default_factory=dict)
    """The values of SOURCE_LABEL on the configs that services use, each with a check for any file in them."""
    folders: Mapping[str, pb.ProjectFolder] = field(default_factory=dict)
    """The volumes that have got files of the project; true is what holds for any copy."""
    unnamed: Mapping[tuple[str, str], str] = field(default_factory=dict)
    """The claimed volumes without a name, by service and target."""
    obstacle: str = ""
    """Why writable folders cannot be volumes with the project's files yet; empty if they can."""
    pins_paths: bool = False


def find_deployed(
    services: Sequence[pb.Service],
    configs: Sequence[pb.Config],
    volumes: Sequence[pb.Volume],
    nodes: Sequence[pb.Node],
    feature_level: int,
    read_config: Callable[[str], bytes],
) -> Deployed:
    """`services` and `configs` are the project's. Listed configs lack their data: `read_config` gets it."""
    containers = [service.spec.task_template.container_spec for service in services]
    # By name: after a rollback, a service uses an earlier version than the listed one.
    source_of = {config.spec.name: config.spec.labels.get(SOURCE_LABEL) for config in configs}
    references: dict[str, list[pb.ConfigReference]] = {}
    for reference in (reference for container in containers for reference in container.configs):
        if source := source_of.get(reference.config_name):
            references.setdefault(source, []).append(reference)
    folders = {name: pb.ProjectFolder() for container in containers for name in folder_names(container)}
    for copy in (copy for node in nodes for copy in node.description.volumes.folders):
        folders.setdefault(copy.name, pb.ProjectFolder()).MergeFrom(copy)
    return Deployed(
        volumes={
            *(volume.name for volume in volumes if not _is_only_claimed(volume, nodes)),
            *(m.source for each in containers for m in each.mounts),
        },
        sources={source: partial(_has_files, each, read_config) for source, each in references.items()},
        folders=folders,
        unnamed={(v.unnamed.service, v.unnamed.target): v.name for v in volumes if v.claim.HasField("owner")},
        obstacle=_obstacle(nodes, feature_level),
        pins_paths=feature_level >= PATH_CLAIMS_LEVEL,
    )


def conflict_warnings(specs: Sequence[pb.ServiceSpec], nodes: Sequence[pb.Node]) -> Iterator[str]:
    """Yields a warning for each folder in which the deployment has not updated all of the project's files."""
    users = {name: spec.name for spec in specs for name in folder_names(spec.task_template.container_spec)}
    for node in nodes:
        superseded = {mark.name for mark in node.description.volumes.superseded}
        for copy in node.description.volumes.folders:
            if copy.conflicts and copy.name in users.keys() - superseded:
                yield (
                    f"NOT updated in volume {copy.name} on {node.description.hostname}, because a task has "
                    f"written there too: {', '.join(copy.conflicts)}. For the project's version, remove the "
                    f'file in a task, and run "swarmlet service restart {users[copy.name]}"'
                )


def _is_only_claimed(volume: pb.Volume, nodes: Sequence[pb.Node]) -> bool:
    """Whether a user has only chosen a node for a new volume, which says nothing of its kind."""
    is_new = volume.HasField("claim") and not (volume.exists or volume.claim.uses)
    return is_new and any(node.id == volume.node_id for node in nodes)


def _has_files(references: Sequence[pb.ConfigReference], read_config: Callable[[str], bytes]) -> bool:
    # Only an archive in one part can be an empty folder.
    if any(each.file.archive_part != 1 for each in references):
        return True
    return any(has_packed_files(read_config(each.config_id)) for each in references)


def _obstacle(nodes: Sequence[pb.Node], feature_level: int) -> str:
    ready = [node.description for node in nodes if node.status.state == pb.NODE_STATE_READY]
    engines = [each for each in ready if each.engine.runtime == "docker"]
    if feature_level < PROJECT_FOLDERS_LEVEL:
        return "upgrade all managers"
    if unable := sorted(each.hostname for each in engines if not each.volumes.keeps_folders):
        return f"{unable[0]} needs this version of Swarmlet, running as root"
    return "" if engines else "nodes need a Docker Engine"
