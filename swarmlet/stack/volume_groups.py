"""Keeps the pinned volumes and paths of a stack together if services connect them.

The scheduler places one task at a time. If a database and an application each claimed a volume, on
different nodes, a backup service that mounts both could never run. Nor could the database, if the application
claimed a volume of both on a node that is too small for it.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence, Set
from contextlib import suppress
from copy import deepcopy

from swarmlet.api import pb
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.modes import is_global
from swarmlet.rules.data.project_files import folder_names, is_folder
from swarmlet.rules.data.storage import Storage, is_shared, written_paths
from swarmlet.rules.data.volumes import describe_volumes, is_path, local_mounts
from swarmlet.stack.volume_nodes import VolumeNodes

_REASONS_MAX = 3


def plan_claims(
    specs: Collection[pb.ServiceSpec],
    volumes: Collection[pb.Volume],
    nodes: VolumeNodes,
    *,
    deployed: Collection[pb.ServiceSpec] = (),
) -> dict[str, pb.Node]:
    """Returns the node for each new volume or path that must be claimed before the services are created.

    `deployed` are the stack's present services. Raises FailedPrecondition if volumes that must be together
    are on different nodes, or if their services fit on no node together.
    """
    copies = Counter(volume.name for volume in volumes)
    paths = {
        path
        for spec in specs
        for path in written_paths(pb.Task(spec=spec.task_template))
        if path in _pinned_names(spec, {path})
        and copies[path] <= 1
        and not any(is_shared(n, path) for n in nodes.nodes)
    }
    folders = {name for spec in specs for name in _project_folder_volumes(spec)}
    folders -= {name for spec in specs if _may_spread(spec) for name in _project_folder_volumes(spec)}
    whole = [_with_unnamed(spec, volumes) for spec in specs]
    # Each node may have its own path of one name, so that is no reason to refuse.
    with suppress(FailedPrecondition):
        return _plan(whole, volumes, nodes, paths | folders)
    if deployed and _are_together([_with_unnamed(spec, volumes) for spec in deployed], volumes, folders):
        return _plan(whole, volumes, nodes, folders)
    # Services that are apart already, or were before `down`, continue with a copy of the folder each.
    with suppress(FailedPrecondition):
        return _plan(specs, volumes, nodes, paths)
    return _plan(specs, volumes, nodes, set())


def _are_together(specs: Iterable[pb.ServiceSpec], volumes: Collection[pb.Volume], links: Set[str]) -> bool:
    """Whether every group of services that share volumes has its existing volumes on one node."""
    try:
        _plan(specs, volumes, VolumeNodes(()), links)
    except FailedPrecondition:
        return False
    return True


def _with_unnamed(spec: pb.ServiceSpec, volumes: Iterable[pb.Volume]) -> pb.ServiceSpec:
    """A copy of the spec that mounts by name the anonymous volumes that its only task takes over."""
    copy = deepcopy(spec)
    mounts = copy.task_template.container_spec.mounts
    covered = {mount.target for mount in mounts if mount.source}
    for volume in () if _may_spread(spec) else volumes:
        is_own = volume.is_current and volume.HasField("unnamed") and volume.unnamed.service == spec.name
        if is_own and volume.unnamed.target not in covered:
            mounts.add(type=pb.MOUNT_TYPE_VOLUME, source=volume.name, target=volume.unnamed.target)
    return copy


def _plan(
    specs: Iterable[pb.ServiceSpec],
    volumes: Collection[pb.Volume],
    nodes: VolumeNodes,
    links: Set[str],
) -> dict[str, pb.Node]:
    """Chooses a node for the new volumes of each group that the scheduler alone might misplace.

    `links` are the paths and project folders that connect services as volumes do. Raises FailedPrecondition.
    """
    copy_counts = Counter(volume.name for volume in volumes)
    load = Counter(volume.node_id for volume in volumes if volume.is_current)
    # The scheduler also takes a volume's only copy, such as that of an external one.
    sole = (v for v in volumes if copy_counts[v.name] == 1 and v.exists and not v.HasField("superseded"))
    current = {volume.name: volume for volume in (*sole, *(v for v in volumes if v.is_current))}
    claims: dict[str, pb.Node] = {}
    for group in _groups(specs, links):
        used = [_pinned_names(spec, links) for spec in group]
        names = set.union(*used)
        if names <= {name for spec in group for name in _project_folder_volumes(spec)}:
            continue  # with folders alone, services change nodes until a task has written
        holders = {current[name].node_id for name in names & current.keys()}
        if len(holders) > 1:
            places = ", ".join(
                f"{name} on {current[name].hostname}" for name in sorted(names & current.keys())
            )
            raise FailedPrecondition(
                f"services share {describe_volumes(names)}, which are on different nodes ({places}): "
                'bring them together with "swarmlet volume move"'
            )
        new = sorted(names - copy_counts.keys())
        if not new:
            continue
        # If all services share a volume, the first task's node is that of all.
        is_bound = all(own_names == names for own_names in used) or (
            not holders and bool(set.intersection(*used))
        )
        if holders:
            candidates = _home_of(holders.pop(), new, group, nodes)
            is_scheduler_right = is_bound
        else:
            candidates = nodes.best(group)
            open_ids = {node.id for node in nodes.open_to_first(group)}
            if open_ids and not candidates:
                raise _no_common_node(names, group, nodes)
            is_scheduler_right = is_bound and open_ids <= {node.id for node in candidates}
        if candidates and not is_scheduler_right:
            node = min(candidates, key=lambda node: (load[node.id], node.id))
            claims |= dict.fromkeys(new, node)
            load[node.id] += len(new)
            nodes = nodes.with_group(node, group)
    return claims


def _home_of(
    node_id: str, new: Sequence[str], group: Sequence[pb.ServiceSpec], nodes: VolumeNodes
) -> list[pb.Node]:
    """Returns the node with the group's existing volumes, if in the swarm. Raises if it is too small."""
    homes = [node for node in nodes.nodes if node.id == node_id]
    for home in homes:
        # A claim would let tasks create the path there.
        if any(map(is_path, new)) and (reason := nodes.why_no_path(home, group)):
            raise FailedPrecondition(reason)
        if reason := nodes.why_too_small(home, group):
            raise FailedPrecondition(
                f"new {describe_volumes(new)} must be with the other volumes of the same services, but "
                f'{reason}: take those to a larger node with "swarmlet volume move", or reserve less'
            )
    return homes


def _no_common_node(
    names: Set[str], group: Sequence[pb.ServiceSpec], nodes: VolumeNodes
) -> FailedPrecondition:
    reasons = sorted(nodes.refusal(node, group) for node in nodes.nodes)[:_REASONS_MAX]
    return FailedPrecondition(
        f"services share {describe_volumes(names)}, but no node can run them all: {'; '.join(reasons)}. "
        "Change their constraints or reservations, or add a node"
    )


def _pinned_names(spec: pb.ServiceSpec, links: Set[str]) -> set[str]:
    """The volumes, and those of `links`, that all tasks of the service use on one node."""
    placement = spec.task_template.placement
    if not placement.pin_volumes or placement.max_replicas == 1 or is_global(spec.mode):
        return set()
    mounts = spec.task_template.container_spec.mounts
    # Constraints may be meant to give services with the same path a node each.
    own_paths = set() if placement.constraints else {Storage.of(mount).source for mount in mounts} & links
    volumes = {
        m.source for m in local_mounts(spec.task_template) if "{{" not in m.source and not is_folder(m)
    }
    return volumes | own_paths | (_project_folder_volumes(spec) & links)


def _project_folder_volumes(spec: pb.ServiceSpec) -> set[str]:
    return set(folder_names(spec.task_template.container_spec))


def _may_spread(spec: pb.ServiceSpec) -> bool:
    """Whether the service may intentionally keep its project folders on other nodes than other services."""
    mode, placement = spec.mode.replicated, spec.task_template.placement
    has_replicas = not spec.mode.HasField("replicated") or max(mode.replicas, mode.autoscale.max) > 1
    return has_replicas or bool(placement.constraints) or not placement.pin_volumes


def _groups(specs: Iterable[pb.ServiceSpec], links: Set[str]) -> list[list[pb.ServiceSpec]]:
    """The services that share volumes, directly or through others."""
    groups: list[tuple[set[str], list[pb.ServiceSpec]]] = []
    for spec in specs:
        if names := _pinned_names(spec, links):
            joined = [group for group in groups if group[0] & names]
            groups = [group for group in groups if not group[0] & names]
            members = [member for _, others in joined for member in others]
            groups.append((names.union(*(others for others, _ in joined)), [*members, spec]))
    return [members for _, members in groups]
