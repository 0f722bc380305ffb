"""The paths of a node that a project's tasks create if they are missing, and the nodes that have them. Pure.

Under Compose such a path is on the only host. Here it may be on some nodes, and a task on another one would
serve an empty folder.
"""

import posixpath
from collections.abc import Iterable, Sequence

from swarmlet.api import pb
from swarmlet.api.modes import is_global
from swarmlet.api.taskstate import is_desired
from swarmlet.rules.data.storage import is_data_path, is_shared
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.util.plurals import first_few

WATCHED_PATHS_MAX = 200
_PATH_LENGTH_MAX = 255
_NAMES_MAX = 5


def created_paths(spec: pb.ServiceSpec, task_spec: pb.TaskSpec | None = None) -> list[str]:
    """Returns the paths that the service's tasks must not create while another node has files there.

    `task_spec` is that of a task, which may have other mounts than its service has now.
    """
    placement = spec.task_template.placement
    # `compose up` gives each service one of the two. Other services create a path anywhere, as in Docker.
    is_of_project = placement.pin_volumes if placement.HasField("pin_volumes") else spec.endpoint_spec.routes
    if not is_of_project or is_global(spec.mode):
        return []
    mounts = (task_spec or spec.task_template).container_spec.mounts
    paths = {posixpath.normpath(mount.source) for mount in mounts if mount.bind_options.create_mountpoint}
    return sorted(
        path for path in paths if is_data_path(path) and "{{" not in path and len(path) <= _PATH_LENGTH_MAX
    )


def one_off_paths(task: pb.Task) -> list[str]:
    """Returns the `created_paths` of a one-off task that has no node yet. Its service may not be deployed."""
    is_waiting = task.one_off and not task.node_id and is_desired(task)
    return created_paths(pb.ServiceSpec(task_template=task.spec)) if is_waiting else []


def path_holders(path: str, nodes: Iterable[pb.Node], constraints: Sequence[str]) -> list[pb.Node]:
    """Returns the nodes that meet the constraints and are known to have files at the path, in any state."""
    filled = (node for node in nodes if path in node.description.volumes.filled_paths)
    return [node for node in filled if node_matches(constraints, node)]


def lacks_path(node: pb.Node, path: str) -> bool:
    """Whether the node has reported no files at the path. One that reports no paths may have some."""
    inventory = node.description.volumes
    return inventory.checks_mounts and path not in inventory.filled_paths


def describe_holders(path: str, holders: Sequence[pb.Node]) -> str:
    """Returns why a task cannot run on other nodes than these, with the remedy."""
    hostnames = first_few(sorted(node.description.hostname for node in holders), _NAMES_MAX)
    is_on_share = any(is_shared(node, path) for node in holders)
    remedy = "mount their shared file system there" if is_on_share else "put them or any file there"
    return f"its path {path} has files only on {hostnames}: to use another node, {remedy}"
