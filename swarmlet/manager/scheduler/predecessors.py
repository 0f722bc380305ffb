"""Finds the earlier tasks that affect a task's placement: its predecessor, and its volumes' last user."""

from swarmlet.api import pb
from swarmlet.api.releases import runs_too_old
from swarmlet.api.taskstate import has_run, is_desired_up, is_occupying
from swarmlet.manager.scheduler.folders import takes_over_data
from swarmlet.placement.overlap import exclude_each_other, is_exclusive
from swarmlet.rules.data.inventories import is_cut
from swarmlet.rules.data.project_files import is_folder
from swarmlet.rules.data.storage import storages
from swarmlet.rules.data.volumes import has_mounts, local_mounts, volume_names, written_names, written_volumes
from swarmlet.rules.nodes.departure import takes_tasks
from swarmlet.rules.nodes.rejections import cause_of
from swarmlet.rules.tasks.slot_tasks import age_order, slot_order
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.volumes import holders_of, ignores_claims, is_superseded, placement_of


def predecessor_of(view: Tables, task: pb.Task) -> pb.Task | None:
    """Returns the task that the waiting `task` replaces, if that still occupies a node; else None."""
    if task.desired_state != pb.TASK_STATE_READY:
        return None
    if task.takes_place_of:
        old = view.tasks.get(task.takes_place_of)
        return old if old is not None and is_occupying(old) else None
    others = (other for other in view.tasks.find("slot", slot_key(task)) if other.id != task.id)
    return next((other for other in others if is_occupying(other) and is_desired_up(other)), None)


def why_not_replaceable(view: Tables, task: pb.Task) -> str:
    """Says that the task's slot runs on a node that is too old to be told to stop it; else empty."""
    for other in () if task.one_off else view.tasks.find("slot", slot_key(task)):
        node = view.nodes.get(other.node_id) if is_occupying(other) and not other.one_off else None
        if node is not None and runs_too_old(node) and node.status.state != pb.NODE_STATE_DOWN:
            name = view.hostname(node.id)
            advice = f'run "swarmlet node upgrade {name}"'
            return f"waits for {name}, which is too old to stop the task before it: {advice}"
    return ""


def seeks_another_node(task: pb.Task) -> bool:
    """Whether a rebalance moves the task, or the task starts first and has an exclusive volume or device."""
    return bool(task.moves_from) or (not task.takes_place_of and is_exclusive(task))


def has_to_stop_first(view: Tables, task: pb.Task, node_id: str) -> str:
    """The id of the predecessor that cannot run beside the task on that node; empty if it can."""
    if task.takes_place_of or not (is_exclusive(task) or has_mounts(task)):
        return task.takes_place_of
    old = predecessor_of(view, task)
    if old is not None and takes_over_data(view, task, old, node_id):
        return old.id
    placed = pb.Task(node_id=node_id, spec=task.spec, unnamed_volumes=task.unnamed_volumes)
    return old.id if old is not None and exclude_each_other(old, placed) else ""


def previous_node(view: Tables, task: pb.Task) -> str:
    """Returns the id of the node where the task's slot has left local data; empty if any node will do.

    Only a task with sticky volumes waits for that node.
    """
    has_volumes = not all(map(is_folder, local_mounts(task.spec)))
    if not task.slot or task.one_off or not (has_volumes or storages(task.spec)):
        return ""
    if task.spec.placement.sticky_volumes:
        slot = view.tasks.find("slot", slot_key(task))
        placed = (other for other in slot if other.id != task.id and other.node_id)
        # A node that has rejected the slot would do so again. It counts only if it has the volumes, since
        # rejected tasks soon push the one that ran out of the history.
        holders = {node.id for name in volume_names(task) for node in _holders(view, task, name)}
        before = [other for other in placed if not cause_of(other) or other.node_id in holders]
        if before:
            return max(
                before, key=lambda other: (has_run(other), not cause_of(other), slot_order(other))
            ).node_id
    return _prepared_on(view, task) or _written_on(view, task)


def _written_on(view: Tables, task: pb.Task) -> str:
    """Returns the id of the node where the task's slot last ran with the same volumes or paths.

    Failing that, returns the only node that has the task's volumes, or may have them. Returns an empty string
    if there is no such node, or if the task need not follow its data.
    """
    places = {storage.place for storage in storages(task.spec)}
    if not places or ignores_claims(placement_of(view, task)) or task.HasField("job_iteration"):
        return ""
    if seeks_another_node(task) and predecessor_of(view, task) is not None:
        # With start-first, the user has chosen availability over keeping the data, and was warned.
        return ""
    have_run = (other for other in view.tasks.find("slot", slot_key(task)) if other.HasField("running_since"))
    with_same_data = (
        other for other in have_run if any(storage.place in places for storage in storages(other.spec))
    )
    if (last := max(with_same_data, key=slot_order, default=None)) is not None:
        return last.node_id
    service = view.services.get(task.service_id)
    is_alone = service is not None and service.spec.mode.replicated.replicas == task.slot == 1
    # Several replicas would all go to the node that has the volume, and write to it concurrently.
    own_volumes = [name for name in written_names(task) if is_alone or name not in written_volumes(task.spec)]
    holders = {
        node.id
        for name in own_volumes
        for node in _holders(view, task, name)
        if not is_superseded(view, name, node)
    }
    if own_volumes and not any(view.nodes.count("volume", name) for name in own_volumes):
        holders = {node.id for node in view.nodes if is_cut(node.description.volumes)}
    return holders.pop() if len(holders) == 1 else ""


def _holders(view: Tables, task: pb.Task, name: str) -> list[pb.Node]:
    """Returns the nodes that have the volume, without those that made it empty and then rejected the slot."""
    rejecting = {other.node_id for other in view.tasks.find("slot", slot_key(task)) if cause_of(other)}
    return [
        node
        for node in holders_of(view, name)
        if node.id not in rejecting or name not in node.description.volumes.empty
    ]


def _prepared_on(view: Tables, task: pb.Task) -> str:
    """The node where pre_start has just written to the volumes of the task's slot; empty if there is none."""
    steps = [
        step
        for step in view.tasks.find("one_off", task.service_id)
        if step.one_off == pb.ONE_OFF_PRE_START
        and step.status.state == pb.TASK_STATE_COMPLETE
        and step.slot == task.slot
        and step.spec_version.index <= task.spec_version.index
    ]
    if (last := max(steps, key=age_order, default=None)) is None:
        return ""
    others = (other for other in view.tasks.find("slot", slot_key(task)) if other.id != task.id)
    is_first = all(other.spec_version.index < last.spec_version.index for other in others)
    node = view.nodes.get(last.node_id)
    return last.node_id if is_first and node is not None and takes_tasks(node) else ""
