"""Which volumes without a name belong to a slot of a pinned service. For the scheduler and the claims.

A node reports such a volume in the status of the task that made it. The volume then gets a claim that names
its slot and path, and the slot's later tasks follow that claim and mount the volume.
"""

from __future__ import annotations

import posixpath

from swarmlet.api import pb
from swarmlet.rules.data.volumes import inherits_unnamed
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import placement_of


def keeps_unnamed(view: Tables, task: pb.Task) -> bool:
    """Whether the task's slot keeps its unnamed volumes from one task to the next."""
    return inherits_unnamed(task, placement_of(view, task))


def unadopted(task: pb.Task) -> list[pb.UnnamedVolume]:
    """The volumes in the task's status that have not been considered for a claim yet."""
    adopted_names = {volume.name for volume in task.unnamed_volumes}
    return [
        volume for volume in task.status.container_status.unnamed_volumes if volume.name not in adopted_names
    ]


def _claims_of_slot(view: Tables, task: pb.Task) -> list[pb.VolumeClaim]:
    """The claims of the slot's unnamed volumes, the most recently made last. They outlive the service."""
    claims = view.volume_claims.find("owner", (task.service_name, task.slot))
    return sorted(
        (claim for claim in claims if not claim.spec.released),
        key=lambda claim: (claim.created_at.ToNanoseconds(), claim.id),
    )


def inherited_by(view: Tables, task: pb.Task) -> list[pb.UnnamedVolume]:
    """Returns the slot's unnamed volumes that a new task mounts, at paths that no other mount covers."""
    mounts = task.spec.container_spec.mounts
    covered = {posixpath.normpath(m.target) for m in mounts if m.source or m.type != pb.MOUNT_TYPE_VOLUME}
    # Of several claims for one path, the most recent one wins.
    names = {claim.owner.target: claim.spec.name for claim in _claims_of_slot(view, task)}
    return [pb.UnnamedVolume(name=names[target], target=target) for target in sorted(names.keys() - covered)]
