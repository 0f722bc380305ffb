"""What the swarm knows of a project's mounts from earlier deployments. Pure."""

import re
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path

from swarmlet.api import pb
from swarmlet.compose.up.checkout.archive import merged, read_archive
from swarmlet.compose.up.swarm.layout import Layout
from swarmlet.rules.data.project_files import REMOTE_VOLUMES_MAX, UNTRACKED, folder_names

SOURCE_LABEL = "io.swarmlet.compose.source"
"""On the configs of a mount: its source, relative to the project's folder."""
MODIFIED_LABEL = "io.swarmlet.compose.modified"
"""On the configs of a single file: its modification time, like MODIFIED_HEADER in an archive."""

type _Parts = Sequence[pb.ConfigReference]
"""The configs of one mount."""


@dataclass(frozen=True)
class Deployed:
    volumes: Set[str] = frozenset()
    sources: Mapping[str, Callable[[], bool]] = field(default_factory=dict)
    """The values of SOURCE_LABEL on the configs that services use, each with a check for any file in them."""
    folders: Mapping[str, pb.ProjectFolder] = field(default_factory=dict)
    """The volumes that have received project files. A flag is true if it is true on any node."""
    unnamed: Mapping[tuple[str, str], str] = field(default_factory=dict)
    """The claimed volumes without a name, by service and target."""
    obstacle: str = ""
    """Why writable folders and files cannot be volumes with the project's files; empty if they can."""
    archives: Mapping[str, Callable[[], list[bytes]]] = field(default_factory=dict)
    """By source: a function that reads the archives that services use."""
    configs: Mapping[str, Callable[[], bytes]] = field(default_factory=dict)
    """By name: a function that reads a mount's config, even one that is unused, as after `down`."""
    config_names: Mapping[str, list[list[str]]] = field(default_factory=dict)
    """By source, the keys in `configs` of each of its archives."""
    remote_volumes: Set[str] | None = frozenset()
    """The NFS and plugin volumes; None if a node may have a volume that it does not report."""
    layout: Layout = field(default_factory=Layout)
    single_files: Mapping[str, Callable[[], bytes | None]] = field(default_factory=dict)
    """By source, also after `down`: a function that reads the file, or returns None for a folder."""
    modified_ns: Mapping[str, int] = field(default_factory=dict)
    """By source, the value of MODIFIED_LABEL."""
    stored_ns: Mapping[str, int] = field(default_factory=dict)
    """By source, when its configs were last changed, by the leader's clock."""
    targets: Mapping[str, pb.FileTarget] = field(default_factory=dict)
    """By source, the owner and mode with which a service mounts it."""


def find_deployed(
    services: Sequence[pb.Service],
    configs: Sequence[pb.Config],
    volumes: Sequence[pb.Volume],
    nodes: Sequence[pb.Node],
    read_config: Callable[[str], bytes],
) -> Deployed:
    """Collects the deployed state of a project's mounts: their volumes, archives and times.

    `services` and `configs` are the project's. Listed configs lack their data, which `read_config` fetches.
    """
    containers = [service.spec.task_template.container_spec for service in services]
    # By name: after a rollback, a service uses an earlier version than the listed one.
    source_of = {config.spec.name: config.spec.labels.get(SOURCE_LABEL) for config in configs}
    mounted: dict[str, dict[tuple[int, str], list[pb.ConfigReference]]] = {}
    for number, container in enumerate(containers):
        for reference in container.configs:
            if source := source_of.get(reference.config_name):
                mounted.setdefault(source, {}).setdefault((number, reference.file.name), []).append(reference)
    references = {source: list(by_mount.values()) for source, by_mount in mounted.items()}
    read_config = cache(read_config)
    stored = _by_source(configs)
    used = {
        source: [part.config_id for part in _sorted_by_part(mounts[0])]
        for source, mounts in references.items()
    }
    ids = {source: [part.id for part in parts] for source, parts in stored.items()} | used
    folders = {name: pb.ProjectFolder() for container in containers for name in folder_names(container)}
    for copy in (copy for node in nodes for copy in node.description.volumes.folders):
        folders.setdefault(copy.name, pb.ProjectFolder()).MergeFrom(copy)
    return Deployed(
        volumes={
            *(volume.name for volume in volumes if not _is_only_claimed(volume, nodes)),
            *(m.source for container in containers for m in container.mounts),
        },
        sources={source: partial(_has_files, mounts, read_config) for source, mounts in references.items()},
        folders=folders,
        unnamed={
            (v.unnamed.service, v.unnamed.target): v.name
            for v in volumes
            if v.claim.HasField("owner") and not v.claim.owner.image
        },
        obstacle=_obstacle(nodes),
        archives={source: partial(_archives, mounts, read_config) for source, mounts in references.items()},
        remote_volumes=_remote_volumes(nodes),
        configs={c.spec.name: partial(read_config, c.id) for c in configs if SOURCE_LABEL in c.spec.labels},
        config_names={source: _names_by_archive(parts) for source, parts in stored.items()},
        layout=Layout({service.spec.name: service.spec for service in services}, volumes, nodes),
        single_files={
            source: partial(_single_file, part_ids, read_config) for source, part_ids in ids.items()
        },
        modified_ns={source: max(map(_modified_ns, parts)) for source, parts in stored.items()},
        stored_ns={s: max(p.updated_at.ToNanoseconds() for p in parts) for s, parts in stored.items()},
        targets={source: mounts[0][0].file for source, mounts in references.items()},
    )


def untracked_sources(
    services: Sequence[pb.Service], configs: Sequence[pb.Config], read_config: Callable[[str], bytes]
) -> dict[str, list[pb.Config]]:
    """Returns the configs of each mount that `down` keeps, since it has files that git does not track.

    The swarm may have the only copy of those, as the server has under Docker Compose. And the configs tell
    the next `up` how old the files are, which may come from a checkout with older ones.
    """
    archives = find_deployed(services, configs, (), (), read_config).archives
    containers = (service.spec.task_template.container_spec for service in services)
    used = {reference.config_name for container in containers for reference in container.configs}
    parts_by_source = {}
    for source, stored in _by_source(configs).items():
        # An earlier archive of another size has other names, and would bring back what was removed since.
        parts = [part for part in stored if part.spec.name in used] or stored
        packed = archives[source]() if source in archives else [b"".join(read_config(p.id) for p in parts)]
        members = merged(filter(None, (read_archive(data, Path()) for data in packed))).values()
        is_dated = any(map(_modified_ns, parts)) or any(member.modified_ns for member in members)
        if is_dated or any(member.git == UNTRACKED for member in members):
            parts_by_source[source] = parts
    return parts_by_source


def _is_only_claimed(volume: pb.Volume, nodes: Sequence[pb.Node]) -> bool:
    """Whether the volume is new and only claimed for a node, which does not reveal what it holds."""
    is_new = volume.HasField("claim") and not (volume.exists or volume.claim.uses)
    return is_new and any(node.id == volume.node_id for node in nodes)


def _has_files(mounts: Sequence[_Parts], read_config: Callable[[str], bytes]) -> bool:
    """Whether the configs of any of the mounts hold more than an empty folder."""
    # Only an archive in one part can be an empty folder.
    if any(part.file.archive_part != 1 for parts in mounts for part in parts):
        return True
    archives = (read_archive(data, Path()) for data in _archives(mounts, read_config))
    return any(archive is None or archive.has_files for archive in archives)


def _archives(mounts: Sequence[_Parts], read_config: Callable[[str], bytes]) -> list[bytes]:
    """Returns the distinct archives of the mounts, each joined from its parts."""
    ordered = map(_sorted_by_part, mounts)
    ids = dict.fromkeys(tuple(p.config_id for p in parts) for parts in ordered if parts[0].file.archive_part)
    return [b"".join(map(read_config, part_ids)) for part_ids in ids]


def _sorted_by_part(parts: _Parts) -> _Parts:
    return sorted(parts, key=lambda part: part.file.archive_part)


def _by_source(configs: Sequence[pb.Config]) -> dict[str, list[pb.Config]]:
    """Groups the configs of mounts by SOURCE_LABEL, in the order of their parts."""
    configs_by_source: dict[str, list[pb.Config]] = {}
    # The number of a part is in its name.
    for config in sorted(configs, key=lambda config: (len(config.spec.name), config.spec.name)):
        if SOURCE_LABEL in config.spec.labels:
            configs_by_source.setdefault(config.spec.labels[SOURCE_LABEL], []).append(config)
    return configs_by_source


def _names_by_archive(parts: Sequence[pb.Config]) -> list[list[str]]:
    """Groups the names of a source's configs. It has an archive for each set of mounts inside it."""
    names_by_archive: dict[tuple[str, ...], list[str]] = {}
    for name in (part.spec.name for part in parts):
        # A name that was shortened may not tell its archive.
        match = re.match(r"(.*)\.tgz\.\d+of(\d+)", name)
        names_by_archive.setdefault(match.groups() if match else (), []).append(name)
    return list(names_by_archive.values())


def _single_file(ids: Sequence[str], read_config: Callable[[str], bytes]) -> bytes | None:
    """Reads the content of a single mounted file from its configs; None if they hold no such file."""
    data = b"".join(map(read_config, ids))
    archive = read_archive(data, Path())
    if archive is None:
        return data if len(ids) == 1 else None
    root = next(iter(archive.members.values()))
    return None if root.is_folder else root.data


def _modified_ns(config: pb.Config) -> int:
    text = config.spec.labels.get(MODIFIED_LABEL, "")
    return int(text) if text.isdecimal() else 0


def _remote_volumes(nodes: Sequence[pb.Node]) -> set[str] | None:
    """Returns the NFS and plugin volumes of all Docker nodes; None if a report may be incomplete."""
    engines = [node.description for node in nodes if node.description.engine.runtime == "docker"]
    is_known = all(
        description.volumes.is_complete and len(description.volumes.remote) < REMOTE_VOLUMES_MAX
        for description in engines
    )
    return {name for description in engines for name in description.volumes.remote} if is_known else None


def _obstacle(nodes: Sequence[pb.Node]) -> str:
    """Returns what the swarm lacks for project volumes, as advice; else ""."""
    ready = [node.description for node in nodes if node.status.state == pb.NODE_STATE_READY]
    engines = [node for node in ready if node.engine.runtime == "docker"]
    if unable := sorted(node.hostname for node in engines if not node.volumes.keeps_folders):
        return f"{unable[0]} needs Swarmlet running as root"
    return "" if engines else "nodes need a Docker Engine"
