"""Which volumes without a name belong to a slot. For the scheduler and the claims.

A node reports such a volume in the status of the task that made it. The volume then gets a claim that names
its slot and path, and the slot's later tasks follow that claim and mount the volume.

A pinned service claims its volumes at once. Two kinds are claimed only once a task has written there, and
until then let tasks overlap and fail over: those of a project's service that `compose up` has left unpinned
for its route, and those that uncover an image's files in a project's folder.
"""

import posixpath

from swarmlet.api import pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.rules.data.storage import is_data_path
from swarmlet.rules.data.volumes import inherits_unnamed, may_inherit_unnamed
from swarmlet.store.second_writers import is_of_project
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.volumes import placement_of


def keeps_unnamed(view: Tables, task: pb.Task) -> bool:
    """Whether the task's slot keeps its claimed unnamed volumes from one task to the next."""
    placement = placement_of(view, task)
    if inherits_unnamed(task, placement):
        return True
    return _keeps_written(view, task) and bool(
        view.volume_claims.count("owner", (task.service_name, task.slot))
    )


def awaits_adoption(view: Tables, task: pb.Task) -> bool:
    """Whether an earlier task of the slot has a volume that is about to be claimed."""
    may_inherit = inherits_unnamed(task, placement_of(view, task)) or _keeps_written(view, task)
    return may_inherit and any(unadopted(view, other) for other in view.tasks.find("slot", slot_key(task)))


def unadopted(view: Tables, task: pb.Task) -> list[pb.UnnamedVolume]:
    """The volumes in the task's status that are due for a claim, and have not been considered yet."""
    status = task.status.container_status
    is_pinned = inherits_unnamed(task, placement_of(view, task))
    volumes = {volume.name: volume for volume in status.unnamed_volumes if is_pinned}
    if _keeps_written(view, task):
        volumes |= {volume.name: volume for volume in status.written_volumes if is_data_path(volume.target)}
    for volume in task.unnamed_volumes:
        volumes.pop(volume.name, None)
    return list(volumes.values()) if volumes and (is_pinned or is_of_project(view, task.service_id)) else []


def claims_for(view: Tables, task: pb.Task) -> list[pb.VolumeClaim]:
    """The claims of the slot's unnamed volumes that suit the task's image, the most recently made last.

    They outlive the service. Those of another image stay for a rollback.
    """
    claims = view.volume_claims.find("owner", (task.service_name, task.slot))
    images = ("", task.spec.container_spec.image)
    return sorted(
        (claim for claim in claims if not claim.spec.released and claim.owner.image in images),
        key=lambda claim: (claim.created_at.ToNanoseconds(), claim.id),
    )


def inherited_by(view: Tables, task: pb.Task) -> list[pb.UnnamedVolume]:
    """Returns the slot's unnamed volumes that a new task mounts, at paths that no other mount covers."""
    mounts = task.spec.container_spec.mounts
    covered = {posixpath.normpath(m.target) for m in mounts if m.source or m.type != pb.MOUNT_TYPE_VOLUME}
    # Of several claims for one path, the most recent one wins.
    claims = {claim.owner.target: claim for claim in claims_for(view, task)}
    is_pinned = placement_of(view, task).pin_volumes
    return [
        pb.UnnamedVolume(name=claims[target].spec.name, target=target)
        for target in sorted(claims.keys() - covered)
        if is_pinned or not _is_unwritten(view, task, claims[target])
    ]


def _keeps_written(view: Tables, task: pb.Task) -> bool:
    """Whether the task may be a project's replica whose written volumes are passed on."""
    return STACK_LABEL in task.service_labels and may_inherit_unnamed(task, placement_of(view, task))


def _is_unwritten(view: Tables, task: pb.Task, claim: pb.VolumeClaim) -> bool:
    """Whether a running task has the volume, and has not written to it, as when a route was added later."""
    name = claim.spec.name
    if name not in (view.nodes.get(claim.spec.node_id) or pb.Node()).description.volumes.unwritten:
        return False
    # The task's status may arrive before the node's description.
    statuses = (other.status.container_status for other in view.tasks.find("slot", slot_key(task)))
    return all(volume.name != name for status in statuses for volume in status.written_volumes)
