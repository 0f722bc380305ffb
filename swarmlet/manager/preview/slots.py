"""Where the data of each slot is now: by its claim, else by the slot's last task, else by what nodes report.

This reads facts, and predicts nothing.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from swarmlet.api import pb
from swarmlet.api.modes import is_global
from swarmlet.api.taskstate import has_run, is_desired, is_running
from swarmlet.manager.preview.change import is_stopped
from swarmlet.placement.fit import model_task
from swarmlet.rules.data.project_files import folder_names
from swarmlet.rules.data.storage import Storage, all_unnamed, is_shared, name_for, written_paths
from swarmlet.rules.data.volumes import VolumeKey, describe_claimed, is_path
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.rules.tasks.slot_tasks import slot_of, slot_order
from swarmlet.rules.tasks.task_changes import Slot
from swarmlet.store.tables import Tables
from swarmlet.store.unnamed_volumes import inherited_by, keeps_unnamed
from swarmlet.store.volumes import (
    claim_of,
    claimable_keys,
    data_storages,
    holders_of,
    is_serving,
    is_superseded,
    is_unwritten,
    unnamed_data,
)


@dataclass(frozen=True)
class Data:
    """One node's volume or path, in which a slot has data."""

    name: str
    target: str
    node_id: str
    """Empty if that is not known."""
    key: VolumeKey | None = None
    """Of its claim, if it has one."""
    is_unnamed: bool = False
    """The engine has chosen its name."""
    is_shared: bool = False
    """It is on a shared file system, so other nodes may have it too."""

    def __str__(self) -> str:
        return "anonymous volume" if self.is_unnamed else describe_claimed(self.name)


@dataclass(frozen=True)
class SlotData:
    slot: Slot
    task: pb.Task
    """The last one that ran; if none has, a model of the service's tasks."""
    data: list[Data]


def slots_with_data(view: Tables, service: pb.Service) -> Iterator[SlotData]:
    """Yields each slot that the service has or had, or will have again when it is started."""
    by_slot: dict[Slot, list[pb.Task]] = {}
    for task in view.tasks.find("service", service.id):
        if not task.is_archived:
            by_slot.setdefault(slot_of(task), []).append(task)
    has_tasks = any(is_desired(task) for tasks in by_slot.values() for task in tasks)
    if not has_tasks and not is_global(service.spec.mode):
        # The swarm deletes the tasks of a stopped service, but their data stays. So each replica that it
        # had before the stop still counts as a slot.
        replicas = max(service.spec.mode.replicated.stopped_replicas, 1)
        for number in range(1, replicas + 1):
            by_slot.setdefault((number, ""), [])
    for slot, tasks in sorted(by_slot.items()):
        last = max(filter(has_run, tasks), key=_recency, default=None) or model_task(service, slot)
        yield SlotData(slot, last, [*_named(view, service, last), *_unnamed(view, last)])


def filled_at(view: Tables, name: str, node_id: str) -> int | None:
    """Returns when a user put data into the node's volume or path, in nanoseconds.

    Returns 0 if tasks have written all of the data, and None if there is no data.
    """
    node = view.nodes.get(node_id)
    if node is None:
        return None
    if is_path(name):
        return _path_filled_at(view, name, node_id)
    inventory = node.description.volumes
    # What a silent node has last reported as empty may have been written to since.
    is_empty = name in inventory.empty and node.status.state == pb.NODE_STATE_READY
    if name not in inventory.names or is_empty:
        return None
    if is_superseded(view, name, node) or is_unwritten(view, name, node_id):
        return None
    return next((entry.at.ToNanoseconds() for entry in inventory.imported if entry.name == name), 0)


def _path_filled_at(view: Tables, path: str, node_id: str) -> int | None:
    """Returns when a user claimed the node's path; 0 if only tasks wrote to it; None without data.

    Nodes do not list their paths, so claims and tasks are the only evidence.
    """
    for claim in view.volume_claims.find("name", path):
        if claim.spec.node_id == node_id and claim.has_data and not claim.spec.released:
            return claim.chosen_at.ToNanoseconds()
    earlier = (task for task in view.tasks.find("local_volume", path) if task.node_id == node_id)
    was_written = any(has_run(task) and path in written_paths(task) for task in earlier)
    return 0 if was_written else None


def _recency(task: pb.Task) -> tuple[bool, object]:
    """Returns a sort key that ranks running tasks highest, and then newer ones."""
    return is_running(task), slot_order(task)


def _named(view: Tables, service: pb.Service, task: pb.Task) -> Iterator[Data]:
    """The named volumes and the paths in which the task's slot has data.

    The best evidence counts. A claim is certain, because the scheduler follows it. Without one, the data is
    where the slot's last task ran. If no task is left either, only the nodes' inventories can tell.
    """
    storages = data_storages(view, task.spec)
    keys = {key.name: key for key in claimable_keys(view, task)} if storages else {}
    for storage in storages:
        name = name_for(task, storage)
        claim = claim_of(view, keys[name]) if name in keys else None
        if claim is not None:
            # A claim is made before the first task starts, when there is nothing to lose yet.
            if claim.has_data or has_run(task):
                node = view.nodes.get(claim.spec.node_id)
                shared = node is not None and is_shared(node, name)
                yield Data(name, storage.target, claim.spec.node_id, keys[name], is_shared=shared)
        elif has_run(task):
            node = view.nodes.get(task.node_id)
            if node is not None and _is_still_there(view, task, name, node):
                shared = name in task.shared_paths or is_shared(node, name)
                yield Data(name, storage.target, node.id, is_shared=shared)
            elif node is None and is_running(task):
                yield Data(name, storage.target, "")
        elif nodes := _possible_nodes(view, service, task, storage):
            # With several candidates it is known that there is data, but not where.
            node_id = nodes[0].id if len(nodes) == 1 else ""
            yield Data(name, storage.target, node_id)


def _is_still_there(view: Tables, task: pb.Task, name: str, node: pb.Node) -> bool:
    """Whether the task's data in this volume or path was not removed, replaced or released since."""
    if name in folder_names(task.spec.container_spec) and is_unwritten(view, name, node.id):
        return False
    if is_serving(view, task):
        return True
    inventory = node.description.volumes
    is_removed = not is_path(name) and inventory.is_complete and name not in inventory.names
    return not (is_removed or is_superseded(view, name, node) or _is_released(view, name, node))


def _possible_nodes(view: Tables, service: pb.Service, task: pb.Task, storage: Storage) -> list[pb.Node]:
    """The nodes that may have the unclaimed data of a slot whose tasks are gone, as after a stop."""
    name = name_for(task, storage)
    is_global_task = not task.slot
    # Data whose name is the same for all replicas is counted once, for the first of them.
    is_counted_already = task.slot > 1 and name == storage.source
    if is_global_task or is_counted_already:
        return []
    if storage.is_path:
        # Nodes do not list their paths. A service that was created without replicas has never run.
        was_stopped = is_stopped(service.spec) and service.spec_version.index > 1
        constraints = task.spec.placement.constraints
        nodes = [node for node in view.nodes if was_stopped and node_matches(constraints, node)]
    else:
        nodes = [node for node in holders_of(view, name) if filled_at(view, name, node.id) is not None]
    return [node for node in nodes if not _is_released(view, name, node)]


def _is_released(view: Tables, name: str, node: pb.Node) -> bool:
    """Whether the volume's claim on this node was released."""
    claims = view.volume_claims.find("name", name)
    return any(claim.spec.released and claim.spec.node_id == node.id for claim in claims)


def _unnamed(view: Tables, task: pb.Task) -> Iterator[Data]:
    """The volumes without a name that the slot has claimed, or that its task has in use."""
    claimed = inherited_by(view, task) if keeps_unnamed(view, task) else []
    for volume in claimed:
        key = VolumeKey(volume.name)
        node = view.nodes.get((claim_of(view, key) or pb.VolumeClaim()).spec.node_id)
        if node is not None and volume.name not in node.description.volumes.unwritten:
            yield Data(volume.name, volume.target, node.id, key, is_unnamed=True)
    # Unclaimed ones count only while their task is wanted: no later task would have got them anyway.
    if is_desired(task) and not task.HasField("job_iteration"):
        names = {volume.target: volume.name for volume in all_unnamed(task)}
        targets = {used.target for used in unnamed_data(view, task)} - {used.target for used in claimed}
        for target in sorted(targets):
            yield Data(names[target], target, task.node_id, is_unnamed=True)
