"""Which writes to a project's folder are data, and when the folder's copies are split. Pure.

`status` and `compose up` both ask `find_split`, so that they agree.
"""

import re
from collections.abc import Mapping, Sequence, Set
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.modes import is_global
from swarmlet.rules.commands.notices import Notice
from swarmlet.util.plurals import first_few

_SCRATCH_FOLDER = re.compile(r"/(\.?([^/]*[-_])?caches?|logs?|pids|framework/views)/")
_SCRATCH_FILE = re.compile(
    r"(\.(log([.-][0-9-]+)?(\.gz)?|pid|pyc|cache)|/nohup\.out)$|/((access|error|debug)[_-])?log$"
)
_UPLOADS = re.compile(r"[/-](uploads?|media|attachments)/")
_LOG_PARENT = re.compile(r"^(.*-)?(var|tmp|storage)-")
_NAME_HASH = re.compile(r"-[0-9a-f]{6}$")
HOST_NETWORK = "host"
_NAMES_MAX = 10


class FolderUser(NamedTuple):
    """A service that mounts a project's folder."""

    hostnames: Set[str]
    """Where its tasks run."""
    is_writer: bool
    has_replicas: bool
    needs_own_nodes: bool
    ignores_claims: bool


def is_scratch(volume: str, path: str) -> bool:
    """Whether the path in a folder's volume is a cache, a log or a pid file, which replicas need not share.

    The path begins with a slash, and ends with one for a directory. An upload is data, whatever its name.
    """
    # The volume is named after the folder, which may be a cache as a whole. Its slashes are dashes there.
    folder = _NAME_HASH.sub("", volume.rpartition("_dir-")[2])
    folder = _LOG_PARENT.sub("", folder)
    path = f"/{folder}{path}"
    scratch = _SCRATCH_FOLDER.search(path) or _SCRATCH_FILE.search(path)
    return scratch is not None and not _UPLOADS.search(path, 0, scratch.start() + 1)


def has_data(writes: int) -> bool:
    """Whether a node that reports these writes is certain that its copy has data."""
    return writes >= pb.FOLDER_WRITES_DATA


def has_several_tasks(mode: pb.ServiceMode) -> bool:
    """Whether a service in this mode keeps more than one task running."""
    return mode.HasField("global") or max(mode.replicated.replicas, mode.replicated.autoscale.max) > 1


def needs_own_nodes(spec: pb.ServiceSpec) -> bool:
    """Whether the service's tasks cannot all run on one node.

    A stored spec has only the ids of its networks, so `is_on_host_network` must ask its tasks too.
    """
    template = spec.task_template
    has_host_port = any(
        port.publish_mode == pb.PUBLISH_MODE_HOST and port.published_port for port in spec.endpoint_spec.ports
    )
    is_on_host = any(network.target == HOST_NETWORK for network in template.networks)
    is_limited = bool(has_host_port or is_on_host or template.placement.max_replicas)
    return is_global(spec.mode) or (is_limited and has_several_tasks(spec.mode))


def is_on_host_network(task: pb.Task) -> bool:
    """Whether the task listens on its node's own ports."""
    return any(attachment.network.spec.name == HOST_NETWORK for attachment in task.networks_attachments)


def find_split(
    volume: str, writes: Mapping[str, int], users: Sequence[FolderUser], claimed_hostname: str
) -> Notice | None:
    """Describes how the folder's data is split, with the remedy; None if it is not, or its tasks will join.

    `writes` are the FolderWrites of the current copies, by hostname. A service with `pin_volumes: false` has
    chosen a copy of its own on each node.
    """
    writers = [user for user in users if user.is_writer and not user.ignores_claims]
    shared = {hostname for user in writers for hostname in user.hostnames}
    private = {hostname for user in users if user.ignores_claims for hostname in user.hostnames} - shared
    holders = sorted(hostname for hostname in writes.keys() - private if has_data(writes[hostname]))
    if not (holders and writers):
        return None
    can_join = not any(user.needs_own_nodes for user in writers)
    if len(holders) > 1:
        text = f"volume {volume} has data on each of {first_few(holders, _NAMES_MAX)}"
    else:
        apart = {hostname for user in writers if user.has_replicas for hostname in user.hostnames} - {
            *holders
        }
        is_joined = holders[0] == claimed_hostname or writes[holders[0]] == pb.FOLDER_WRITES_NEW_DATA
        if not apart or (can_join and is_joined):
            return None
        text = f"volume {volume} has data on {holders[0]}, but not on {first_few(sorted(apart), _NAMES_MAX)}"
    text += ", and a task sees only its own node's copy"
    if not can_join:
        return Notice(
            text,
            "Global services, host ports and limits for each node cannot share a folder. To keep a copy on "
            'each node, set x-swarmlet.pin_volumes to false for its services, and run "swarmlet compose up". '
            "If what they write may be lost, list it below x-swarmlet.files instead",
        )
    kept = min(holders, key=lambda hostname: (hostname != claimed_hostname, hostname not in shared))
    remedy = f'To run all tasks on the copy of {kept}: "swarmlet volume claim {volume} {kept}"'
    if others := [hostname for hostname in holders if hostname != kept]:
        remedy += (
            f'. The others are kept: "swarmlet volume export --node {others[0]} {volume}" gets their files'
        )
    return Notice(
        text,
        f"{remedy}. If what the tasks write may be lost, list it below x-swarmlet.files instead. If each "
        "node should keep its own copy, set x-swarmlet.pin_volumes to false",
    )
