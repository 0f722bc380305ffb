"""Chooses the node for a task whose project folder has no claim.

The node with the folder's data comes first, then a node where other tasks mount the folder. A task waits only
for a node with data. `manager.volumes.claims` claims a folder once a task has written to it.
"""

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired_up
from swarmlet.rules.data.project_files import folder_names, saved_files, writable_configs, writable_copies
from swarmlet.rules.data.volumes import local_mounts
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.rules.nodes.departure import takes_tasks
from swarmlet.rules.tasks.slot_tasks import slot_order
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.volumes import has_replicas, written_copies


def required_node(view: Tables, task: pb.Task, name: str) -> str:
    """Returns the id of the node to which data in folder `name` binds a single replica; else empty.

    That is data that the replica has written, or is meant to read.
    """
    if task.one_off or has_replicas(view, task):
        return ""
    written = written_copies(view, name)
    last_node_id = _last_of_slot(view, task).node_id
    if any(node.id == last_node_id for node in written):
        return last_node_id
    if last_node_id:
        # The slot has run without that data, so it does not wait for it now.
        return ""
    fitting = [node.id for node in written if node_matches(task.spec.placement.constraints, node)]
    return fitting[0] if len(fitting) == 1 else ""


def preferred_node(view: Tables, task: pb.Task) -> str:
    """The node where the task would see the same folder as its slot or other services; else empty.

    The slot's last node is preferred to other services' nodes: it may not have reported its latest writes.
    """
    names = folder_names(task.spec.container_spec)
    if task.node_id or task.moves_from:
        return ""
    last = _last_of_slot(view, task)
    written = [node.id for name in names for node in written_copies(view, name)]
    if last.node_id in written or _inherits_task_files(task, last):
        return last.node_id
    if not names:
        return ""
    if has_replicas(view, task) and not task.one_off:
        # Replicas are spread, but first over the nodes on which the folder has data.
        placed = [t for t in view.tasks.find("service", task.service_id) if t.node_id and is_desired_up(t)]
        free = sorted(set(written) - {replica.node_id for replica in placed}) if not last.node_id else []
        # Lower slots that have no node yet choose first.
        turn = task.slot - 1 - len({replica.slot for replica in placed if replica.slot < task.slot})
        return free[turn] if turn < len(free) else last.node_id
    users = (user for name in names for user in view.tasks.find("local_volume", name) if is_desired_up(user))
    ids = (*written, last.node_id, *sorted(user.node_id for user in users))
    nodes = filter(None, map(view.nodes.get, ids))
    return next((node.id for node in nodes if takes_tasks(node)), "")


def takes_over_data(view: Tables, task: pb.Task, old: pb.Task, node_id: str) -> bool:
    """Whether the task would write to data in a folder that its predecessor still writes to."""
    names = folder_names(task.spec.container_spec)
    if old.node_id != node_id:
        return False
    if _inherits_task_files(task, old):
        return True
    mounts = task.spec.container_spec.mounts
    written = (mount.source for mount in mounts if mount.source in names and not mount.read_only)
    # Replicas run beside each other anyway.
    return not has_replicas(view, task) and any(
        node.id == node_id for name in written for node in written_copies(view, name)
    )


def _inherits_task_files(task: pb.Task, old: pb.Task) -> bool:
    """Whether the task mounts a volume where the old task had a private copy of project files.

    Tasks have private copies of directories if release 0.3 deployed them, and of files if 0.4 did. The old
    task's node transfers the written data to the volume.
    """
    if saved_files(task.spec.container_spec).keys() & writable_configs(old.spec.container_spec):
        return True
    before = {mount.target for mount in local_mounts(old.spec)}
    after = {mount.target for mount in local_mounts(task.spec)}
    directories = tuple(f"{target}/" for target in writable_copies(old.spec.container_spec))
    return any(f"{target}/".startswith(directories) for target in after - before)


def _last_of_slot(view: Tables, task: pb.Task) -> pb.Task:
    """Returns the newest task of the same slot that has run; an empty task if there is none."""
    ran = (other for other in view.tasks.find("slot", slot_key(task)) if other.HasField("running_since"))
    return max(ran, key=slot_order, default=pb.Task())
