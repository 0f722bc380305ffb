"""Finds the nodes that have the paths which a task would otherwise create: see `rules.data.created_paths`."""

from swarmlet.api import pb
from swarmlet.api.taskstate import has_run
from swarmlet.rules.data.created_paths import WATCHED_PATHS_MAX, created_paths, lacks_path, path_holders
from swarmlet.rules.data.storage import path_names
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import claims_of, without_former


def watched_paths(view: Tables) -> list[str]:
    """Returns the paths of which nodes report whether they have files."""
    paths = {*view.services.index_keys("created_path"), *view.tasks.index_keys("created_path")}
    return sorted(paths)[:WATCHED_PATHS_MAX]


def unclaimed_paths(view: Tables, task: pb.Task, bound_id: str = "") -> list[str]:
    """Returns the paths that the task may create, and for which no claim has chosen a node.

    `bound_id` is the node to which other data binds the task. A path that its slot has used there stays.
    """
    if not task.slot or not any(m.bind_options.create_mountpoint for m in task.spec.container_spec.mounts):
        return []
    service = view.services.get(task.service_id)
    spec = pb.ServiceSpec(task_template=task.spec) if service is None else service.spec
    settled = {claim.spec.name for claim in claims_of(view, task)}
    for earlier in view.tasks.find("slot", (task.service_id, task.slot, "")):
        if earlier.node_id == bound_id and has_run(earlier):
            settled.update(path_names(earlier))
    return [path for path in created_paths(spec, task.spec) if path not in settled]


def holders_for(view: Tables, task: pb.Task, path: str) -> list[pb.Node]:
    """Returns the nodes whose files at the path the task must not miss; none if it may create the path.

    Files do not count if a user has released them, or if another replica of the service has made them all.
    """
    exempt_ids = {
        claim.spec.node_id
        for claim in view.volume_claims.find("name", path)
        if claim.spec.released
        or (not claim.had_files and any(use.service == task.service_name for use in claim.uses))
    }
    holders = path_holders(path, view.nodes.find("filled_path", path), task.spec.placement.constraints)
    return [node for node in without_former(holders) if node.id not in exempt_ids]


def missed_path(view: Tables, task: pb.Task, node: pb.Node) -> str:
    """Returns a path whose files the task would miss on that node; empty if there is none."""
    paths = (path for path in unclaimed_paths(view, task) if lacks_path(node, path))
    return next((path for path in paths if holders_for(view, task, path)), "")


def silent_nodes(view: Tables, task: pb.Task, path: str) -> list[pb.Node]:
    """Returns the nodes that meet the task's constraints, and are about to report on the path."""

    def is_due(inventory: pb.VolumeInventory) -> bool:
        return inventory.checks_mounts and not (
            path in inventory.filled_paths or path in inventory.empty_paths
        )

    ready = (node for node in view.nodes if node.status.state == pb.NODE_STATE_READY)
    due = [node for node in ready if is_due(node.description.volumes)]
    if not due or path not in watched_paths(view):
        return []
    return [node for node in due if node_matches(task.spec.placement.constraints, node)]
