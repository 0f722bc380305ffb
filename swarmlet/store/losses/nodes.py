"""What is lost when tasks have to leave their nodes, and when nodes are removed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired
from swarmlet.rules.constraints import node_matches
from swarmlet.rules.project_files import folder_names, writable_copies
from swarmlet.rules.storage import Storage, storages, unnamed_storages
from swarmlet.rules.volumes import (
    VolumeKey,
    describe_volumes,
    inherits_unnamed,
    is_moving,
    volume_argument,
    written_names,
)
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import (
    claim_of,
    claimed_keys,
    data_storages,
    has_replicas,
    holders_of,
    ignores_claims,
    is_pinned,
    is_superseded,
    is_unwritten,
    placement_of,
    unnamed_data,
)

NO_DATA = "--pin-volumes=false (pin_volumes: false) says that it does not matter"


def of_nodes(view: Tables, change: pb.PreviewLossesRequest) -> Iterator[pb.Loss]:
    removed = {node.id: node for node in map(view.nodes.get, change.removed_node_ids) if node is not None}
    if not removed and not change.nodes:
        return
    after = {node.id: node for node in (*view.nodes, *change.nodes) if node.id not in removed}
    for node in removed.values():
        yield from _volumes_of_removed(view, node)
    for node_id in (*removed, *(node.id for node in change.nodes)):
        for task in filter(is_replica, view.tasks.find("node", node_id)):
            placement, is_removed = placement_of(view, task), node_id in removed
            if is_removed or not _may_run_on(placement, after[node_id]):
                yield from leaving(view, task, placement, after.values(), is_removed=is_removed)


def is_replica(task: pb.Task) -> bool:
    """Whether the task has run, and gets a successor on any node when it stops."""
    has_run = task.HasField("running_since") or task.status.state == pb.TASK_STATE_RUNNING
    is_lasting = task.slot > 0 and not task.one_off and not task.HasField("job_iteration")
    return has_run and is_lasting and is_desired(task)


def leaving(
    view: Tables,
    task: pb.Task,
    placement: pb.Placement,
    nodes: Iterable[pb.Node],
    *,
    is_removed: bool = False,
) -> Iterator[pb.Loss]:
    """What becomes of the data of a task that cannot stay on its node. `nodes` are all, after the change."""
    name, host, stored = task.service_name, view.hostname(task.node_id), storages(task.spec)
    folders = {each.source for each in data_storages(view, task.spec, task.node_id) if each not in stored}
    claimed = claimed_keys(view, task)
    if ignores_claims(placement):
        return
    for target in sorted(writable_copies(task.spec.container_spec)):
        remedy = '"swarmlet compose up" puts that folder into a volume, once all nodes have this version'
        yield left_behind(name, f"files in {target}", host, remedy)
    yield from unnamed_left(view, task, placement)
    has_volumes = any(not each.is_path for each in stored)
    is_held = bool(claimed) or (has_volumes and is_pinned(view, placement))
    is_held |= inherits_unnamed(task, placement) and bool(unnamed_storages(task))
    is_held |= bool(folders) and not has_replicas(view, task)
    is_held |= bool(stored or folders) and not can_move(view, task, placement, nodes)
    is_sticky = has_volumes and placement.sticky_volumes and not is_held
    if not is_removed and (is_held or is_sticky):
        later = ". After --sticky-wait it starts elsewhere, without that" if is_sticky else ""
        fits = any(n.id == task.node_id and node_matches(placement.constraints, n) for n in nodes)
        cause = "" if fits else " but would not meet its constraints"
        text = f"service {name} stops, and waits for {host}, which has its data{cause}{later}"
        remedy = '"swarmlet volume move" takes a volume to another node' if claimed else ""
        yield pb.Loss(kind=pb.LOSS_KIND_WAIT, service=name, text=text, remedy=remedy)
        return
    # Those that are claimed for a removed node are named with the node, whether or not a task runs.
    volumes = set(written_names(task)) - {key.name for key in claimed}
    if volumes:
        remedy = f'"swarmlet service update --pin-volumes {name}" keeps it with its data'
        if is_removed:
            remedy = f'"swarmlet volume move {min(volumes)} NODE" takes the data to another node'
        yield left_behind(name, describe_volumes(volumes), host, remedy)
    if folders := folders - {key.name for key in claimed}:
        remedy = f'"swarmlet volume export --node {host} {min(folders)}" saves what its tasks wrote there'
        yield left_behind(name, describe_volumes(folders), host, remedy)
    for path in (each for each in stored if each.is_path):
        keep = f"the constraint node.hostname=={host} keeps it with its data"
        remedy = "copy that to another node, and constrain the service to it" if is_removed else keep
        yield left_behind(name, f"path {path.source}", host, remedy)


def unnamed_left(view: Tables, task: pb.Task, placement: pb.Placement) -> Iterator[pb.Loss]:
    """The volumes without a name that the task's successor does not get."""
    if not ignores_claims(placement) and not inherits_unnamed(task, placement):
        for each in unnamed_data(view, task):
            yield pb.Loss(
                kind=pb.LOSS_KIND_EMPTY_VOLUME,
                service=task.service_name,
                text=f"service {task.service_name} would get an empty volume at {each.target}, without the "
                f"data in its volume without a name on {view.hostname(task.node_id)}",
                remedy=f"--pin-volumes (pin_volumes: true below x-swarmlet) keeps that data; {NO_DATA}",
            )


def is_found_again(view: Tables, storage: Storage, placement: pb.Placement) -> bool:
    """Whether a task without a predecessor starts on the node with this data."""
    if not storage.is_path and (is_pinned(view, placement) or claim_of(view, VolumeKey(storage.source))):
        return True
    if not storage.is_path and len(holders_of(view, storage.source)) == 1:
        return True
    return sum(node_matches(placement.constraints, node) for node in view.nodes) <= 1


def left_behind(service: str, what: str, host: str, remedy: str) -> pb.Loss:
    text = f"service {service} would start on another node, without its {what} on {host}"
    return pb.Loss(kind=pb.LOSS_KIND_LEFT_BEHIND, service=service, text=text, remedy=f"{remedy}; {NO_DATA}")


def _may_run_on(placement: pb.Placement, node: pb.Node) -> bool:
    is_drained = node.spec.availability == pb.NODE_AVAILABILITY_DRAIN
    return not is_drained and node_matches(placement.constraints, node)


def can_move(view: Tables, task: pb.Task, placement: pb.Placement, nodes: Iterable[pb.Node]) -> bool:
    """Whether another node may take the task, now or once it is back."""
    limit = placement.max_replicas
    siblings = view.tasks.find("service", task.service_id) if limit else ()
    count = Counter(each.node_id for each in siblings if is_desired(each))
    return any(
        node.id != task.node_id
        and node_matches(placement.constraints, node)
        and not 0 < limit <= count[node.id]
        for node in nodes
    )


def _volumes_of_removed(view: Tables, node: pb.Node) -> Iterator[pb.Loss]:
    """The volumes of which the swarm would have no current copy without the node."""
    host, names = view.hostname(node.id), set(node.description.volumes.names)

    def loss(text: str, name: str, argument: str) -> pb.Loss:
        remedy = f'"swarmlet volume move {argument} NODE" takes it to another node'
        if node.status.state == pb.NODE_STATE_DOWN:
            remedy = f'"swarmlet volume restore {argument}" restores its backup on another node'
        if any(map(is_moving, view.volume_claims.find("name", name))):
            text, remedy = f"volume {name} is being moved to or from {host}", "wait for that"
        return pb.Loss(kind=pb.LOSS_KIND_LEFT_BEHIND, text=text, remedy=remedy)

    incoming = [c for c in view.volume_claims.find("moving", True) if c.move.target_node_id == node.id]
    for claim in (*view.volume_claims.find("node", node.id), *incoming):
        name = claim.spec.name
        if not claim.spec.released and (claim.has_data or name in names or is_moving(claim)):
            text = f"{host} has the only current copy of the pinned volume {name}, whose tasks would wait"
            yield loss(text, name, volume_argument(claim.spec))
    tasks = list(filter(is_replica, view.tasks.find("node", node.id)))
    in_use = {n for task in tasks for n in (*written_names(task), *folder_names(task.spec.container_spec))}
    only_here = {
        name
        for name in names - in_use
        if not view.volume_claims.count("name", name)
        and len(holders_of(view, name)) == 1
        and not (is_superseded(view, name, node) or is_unwritten(view, name))
    }
    unused = set(only_here)
    for service in view.services if only_here else ():
        for name in only_here & {each.source for each in data_storages(view, service.spec.task_template)}:
            unused.discard(name)
            if not ignores_claims(service.spec.task_template.placement):
                yield loss(
                    f"{host} has the only copy of volume {name} of service {service.spec.name}", name, name
                )
    if unused:
        yield pb.Loss(
            kind=pb.LOSS_KIND_RISK, text=f"{host} has the {describe_volumes(unused)}, which no service uses"
        )
