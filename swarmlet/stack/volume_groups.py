"""Keeps the pinned volumes and paths of a stack together if services connect them. Pure.

The scheduler places one task at a time. If a database and an application each claimed a volume, on
different nodes, a backup service that mounts both could never run.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence, Set

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.modes import is_global
from swarmlet.rules.constraints import node_matches
from swarmlet.rules.project_files import is_folder
from swarmlet.rules.storage import Storage, is_shared, written_paths
from swarmlet.rules.volumes import describe_volumes, local_mounts


def plan_claims(
    specs: Collection[pb.ServiceSpec],
    volumes: Collection[pb.Volume],
    nodes: Collection[pb.Node],
    *,
    pins_paths: bool = False,
) -> dict[str, pb.Node]:
    """Returns the node for each new volume or path that must be claimed before the services are created.

    Raises FailedPrecondition if volumes that must be together are on different nodes.
    """
    copies = Counter(volume.name for volume in volumes)
    paths = {
        path
        for spec in (specs if pins_paths else ())
        for path in written_paths(pb.Task(spec=spec.task_template))
        if path in _pinned_names(spec, {path})
        and copies[path] <= 1
        and not any(is_shared(n, path) for n in nodes)
    }
    try:
        return _plan(specs, volumes, nodes, paths)
    except FailedPrecondition:
        # Each node may have its own path of one name, so that is no reason to refuse.
        return _plan(specs, volumes, nodes, set())


def _plan(
    specs: Iterable[pb.ServiceSpec],
    volumes: Collection[pb.Volume],
    nodes: Collection[pb.Node],
    paths: Set[str],
) -> dict[str, pb.Node]:
    known = {volume.name for volume in volumes}
    current = {volume.name: volume for volume in volumes if volume.is_current}
    load = Counter(volume.node_id for volume in current.values())
    claims: dict[str, pb.Node] = {}
    for group in _groups(specs, paths):
        used = [_pinned_names(spec, paths) for spec in group]
        names = set.union(*used)
        holders = {current[name].node_id for name in names & current.keys()}
        if len(holders) > 1:
            places = ", ".join(
                f"{name} on {current[name].hostname}" for name in sorted(names & current.keys())
            )
            raise FailedPrecondition(
                f"services share {describe_volumes(names)}, which are on different nodes ({places}): "
                'bring them together with "swarmlet volume move"'
            )
        if all(each == names for each in used) or (not holders and set.intersection(*used)):
            continue  # the first task's choice holds for all
        candidates = [node for node in nodes if (node.id in holders if holders else is_eligible(node, group))]
        if candidates:
            node = min(candidates, key=lambda node: (load[node.id], node.id))
            claims |= dict.fromkeys(sorted(names - known), node)
            load[node.id] += len(names - known)
    return claims


def _pinned_names(spec: pb.ServiceSpec, paths: Set[str]) -> set[str]:
    """The volumes, and those of `paths`, that all tasks of the service use on one node."""
    placement = spec.task_template.placement
    if not placement.pin_volumes or placement.max_replicas == 1 or is_global(spec.mode):
        return set()
    mounts = spec.task_template.container_spec.mounts
    # Constraints may be meant to give services with the same path a node each.
    own_paths = set() if placement.constraints else {Storage.of(mount).source for mount in mounts} & paths
    volumes = {
        m.source for m in local_mounts(spec.task_template) if "{{" not in m.source and not is_folder(m)
    }
    return volumes | own_paths


def _groups(specs: Iterable[pb.ServiceSpec], paths: Set[str]) -> list[list[pb.ServiceSpec]]:
    """The services that share volumes, directly or through others."""
    groups: list[tuple[set[str], list[pb.ServiceSpec]]] = []
    for spec in specs:
        if names := _pinned_names(spec, paths):
            joined = [group for group in groups if group[0] & names]
            groups = [group for group in groups if not group[0] & names]
            members = [member for _, others in joined for member in others]
            groups.append((names.union(*(others for others, _ in joined)), [*members, spec]))
    return [members for _, members in groups]


def is_eligible(node: pb.Node, group: Sequence[pb.ServiceSpec]) -> bool:
    """Whether the node can run all these services now."""
    return (
        node.status.state == pb.NODE_STATE_READY
        and node.spec.availability == pb.NODE_AVAILABILITY_ACTIVE
        and node.description.engine.runtime == "docker"
        and all(node_matches(spec.task_template.placement.constraints, node) for spec in group)
    )
