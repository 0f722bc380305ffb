"""The data that leaves the swarm with a node, apart from what `comparison` finds for each service."""

from collections.abc import Iterator

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired
from swarmlet.manager.preview.change import ProposedChange
from swarmlet.manager.preview.outcome import LossTrial
from swarmlet.rules.data.volumes import (
    VolumeKey,
    describe_claimed,
    describe_volumes,
    is_moving,
    local_mounts,
    volume_argument,
)
from swarmlet.store.volumes import holders_of, is_superseded, is_unwritten, users_of, way_off_node


def claims_of_removed(change: ProposedChange) -> Iterator[pb.Loss]:
    """Yields the claimed volumes and paths whose current data would leave the swarm with its node.

    A claim counts whether or not a service uses it now: after `compose down`, it is all that tells of data.
    """
    view = change.view
    for node in change.removed_nodes.values():
        host = view.hostname(node.id)
        incoming = [c for c in view.volume_claims.find("moving", True) if c.move.target_node_id == node.id]
        for claim in (*view.volume_claims.find("node", node.id), *incoming):
            name = claim.spec.name
            # The node may report a new volume before the leader has noted that in the claim.
            has_data = claim.has_data or name in node.description.volumes.names
            if is_moving(claim):
                text = f"volume {name} is being moved to or from {host}"
                yield pb.Loss(kind=pb.LOSS_KIND_LEFT_BEHIND, text=text, remedy="wait for that")
            elif has_data and not claim.spec.released:
                what = describe_claimed(name)
                text = f"{host} has the only current copy of the pinned {what}, whose tasks would wait"
                remedy = way_off_node(view, claim.spec, node.id, "NODE")
                users = users_of(view, VolumeKey(name, claim.spec.replica))
                if not any(map(is_desired, users)):
                    release = f"swarmlet volume release {volume_argument(claim.spec)}"
                    remedy += f'. If nothing needs it: "{release}"'
                yield pb.Loss(kind=pb.LOSS_KIND_LEFT_BEHIND, text=text, remedy=remedy)


def unused_volumes(trial: LossTrial) -> Iterator[pb.Loss]:
    """Yields the volumes that only a removed node has, and that belong to no service."""
    view = trial.before
    if not trial.change.removed_nodes:
        return
    used = {data.name for outcome in trial.outcomes for slot in outcome.slots for data in slot.data}
    used.update(
        mount.source for service in view.services for mount in local_mounts(service.spec.task_template)
    )
    for node in trial.change.removed_nodes.values():
        unused = []
        for name in set(node.description.volumes.names) - used:
            is_claimed = bool(view.volume_claims.count("name", name))
            is_only_here = len(holders_of(view, name)) == 1
            has_current_data = not (is_superseded(view, name, node) or is_unwritten(view, name))
            if is_only_here and has_current_data and not is_claimed:
                unused.append(name)
        if unused:
            text = f"{view.hostname(node.id)} has the {describe_volumes(unused)}, which no service uses"
            yield pb.Loss(kind=pb.LOSS_KIND_RISK, text=text)
