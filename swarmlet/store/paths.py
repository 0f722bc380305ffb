"""Locates a task's data in bind-mounted host paths. `store.volumes` turns the result into claims.

Unlike a volume's name, a path says nothing about whose it is: two databases may each have /srv/db on a node
of their own. So a path has one claim for each node, told apart by their numbers, and a claim lists the slots
that use it. A path on a shared file system has no claim.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count

from swarmlet.api import pb
from swarmlet.api.taskstate import has_run, is_desired_up
from swarmlet.rules.data.storage import is_shared, written_paths
from swarmlet.rules.data.volumes import SHARED, VolumeKey
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.store.tables import Tables


@dataclass(frozen=True)
class PathLocation:
    """Where a slot's data in a host path is. At most one field is set; with none, it is unknown."""

    claims: Sequence[pb.VolumeClaim] = ()
    """The claim that the task follows; several if only the user can choose."""
    node_id: str = ""
    """The node where the slot has written to the path, which has no claim yet."""
    is_shared: bool = False


def locate_path(view: Tables, task: pb.Task, path: str, placement: pb.Placement) -> PathLocation:
    """Returns where the task's slot has its data in a host path. `placement` is that of its service.

    The evidence is tried from the strongest to the weakest. What the slot itself has used comes first, then
    what a user has chosen, and only then what other slots and services have under the same path.
    """
    if slot_claims := view.volume_claims.find("use", (path, task.service_name, task.slot)):
        return PathLocation(claims=[min(slot_claims, key=lambda claim: claim.spec.replica)])
    claims = sorted(view.volume_claims.find("name", path), key=lambda claim: claim.spec.replica)
    fitting = [claim for claim in claims if _may_follow(view, task, claim, placement)]
    chosen = [claim for claim in fitting if claim.HasField("chosen_at")]
    if not placement.pin_volumes:
        # Docker's meaning: the path is whatever the task's node has there, unless a user has named a node.
        return PathLocation(claims=chosen[:1])

    # No claim lists the slot, but it may have written to the path before it was pinned.
    last = _last_writer(view, task, path)
    home = view.nodes.get(last.node_id) if last is not None else None
    at_home = [claim for claim in claims if home is not None and claim.spec.node_id == home.id]
    if at_home or chosen:
        return PathLocation(claims=at_home or chosen)
    if last is not None and path in last.shared_paths:
        # Also if no node has it mounted now: the empty mount point is not the data.
        return PathLocation(is_shared=True)
    if home is not None:
        return PathLocation(is_shared=True) if is_shared(home, path) else PathLocation(node_id=home.id)

    # The slot has no data yet. It joins the other replicas of its service, or else the path's other users.
    of_service = [claim for claim in fitting if any(use.service == task.service_name for use in claim.uses)]
    if of_service:
        return PathLocation(claims=[of_service[task.slot % len(of_service)]])
    if fitting:
        return PathLocation(claims=fitting)
    sharing = (node for node in view.nodes.find("shares", True) if is_shared(node, path))
    return PathLocation(is_shared=any(node_matches(placement.constraints, node) for node in sharing))


def path_key(view: Tables, task: pb.Task, path: str, placement: pb.Placement) -> VolumeKey | None:
    """Returns the key of the claim that the task follows or makes for a host path; None if it needs none."""
    if not placement.pin_volumes and not view.volume_claims.count("name", path):
        return None
    location = locate_path(view, task, path, placement)
    if location.claims:
        return VolumeKey(path, location.claims[0].spec.replica)
    if location.is_shared or not placement.pin_volumes:
        return None
    if path not in written_paths(task) and not _is_about_to_be_claimed(view, path):
        # A task that only reads has no data there, and so makes no claim by itself.
        return None
    taken = {claim.spec.replica for claim in view.volume_claims.find("name", path)}
    return VolumeKey(path, next(number for number in count(SHARED) if number not in taken))


def _may_follow(view: Tables, task: pb.Task, claim: pb.VolumeClaim, placement: pb.Placement) -> bool:
    """Whether a new slot may join the claim: it is not released, and its node fits the placement."""
    node = view.nodes.get(claim.spec.node_id)
    is_excluded = node is not None and not node_matches(placement.constraints, node)
    if claim.spec.released or is_excluded:
        return False
    # A slot has a use for each target at which it has ever mounted the path.
    siblings = {use.slot for use in claim.uses if use.service == task.service_name}
    is_full = 0 < placement.max_replicas <= len(siblings)
    return not is_full


def _last_writer(view: Tables, task: pb.Task, path: str) -> pb.Task | None:
    """Returns the last started task of this task's slot that had the path mounted writable."""
    slot = view.tasks.find("slot", (task.service_id, task.slot, ""))
    writers = (other for other in slot if has_run(other) and path in written_paths(other))
    return max(writers, key=lambda other: other.running_since.ToNanoseconds(), default=None)


def _is_about_to_be_claimed(view: Tables, path: str) -> bool:
    """Whether a pinned task that writes to the path waits for its node. Readers then go there too."""
    return any(
        is_desired_up(task)
        and not task.node_id
        and task.spec.placement.pin_volumes
        and path in written_paths(task)
        for task in view.tasks.find("local_volume", path)
    )
