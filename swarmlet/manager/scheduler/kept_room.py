"""Keeps other tasks from taking the resources of a slot that has to return to the node with its data.

Its task has crashed, its host has rebooted, or it was stopped for a backup, a restore or a move. The
scheduler places the successors of such tasks first, and reserves for those that wait or do not exist yet.
"""

from collections.abc import Iterable, Iterator

from swarmlet.api import pb
from swarmlet.api.taskstate import is_occupying
from swarmlet.manager.orchestrator.tasks import was_assigned
from swarmlet.placement.filters import Pipeline
from swarmlet.placement.fit import ROOM_FILTERS
from swarmlet.placement.node_set import NodeSet
from swarmlet.rules.data.storage import storages
from swarmlet.rules.data.volumes import has_mounts, is_moving
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.rules.nodes.departure import takes_tasks
from swarmlet.rules.tasks.slot_tasks import slot_order
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.unnamed_volumes import keeps_unnamed
from swarmlet.store.volumes import claims_of, ignores_claims, placement_of


def goes_first(view: Tables, node_set: NodeSet, task: pb.Task) -> bool:
    """Whether a pending task is placed before others, because it returns to the room that its slot has kept.

    A task that cannot return to its data must not come first: it would take the room of another slot.
    """
    if task.keeps_room_on:
        return True
    home = node_set.accounts.get(_home_of(view, task))
    return home is not None and takes_tasks(home.node) and Pipeline(task, ROOM_FILTERS).passes(home)


def keep_room(view: Tables, node_set: NodeSet, pending: Iterable[pb.Task]) -> Iterator[None]:
    """Reserves resources, for the rest of this pass, for the slots that keep them and have not been placed.

    Those are the slots of the `pending` tasks, and the slots that are about to get one.
    A slot keeps its former node for as long as it may return there. It also gets what is free on the target
    of its volume's move. Yields where planning may pause.
    """
    placed = {slot_key(reservation.task) for reservation in node_set.booked}
    for task in (*pending, *view.tasks.find("unscheduled_with_mounts", True)):
        if slot_key(task) in placed:
            continue
        placed.add(slot_key(task))
        claims = claims_of(view, task) if task.keeps_room_on else []
        former_ids = {task.keeps_room_on} & {task.node_id, *(claim.spec.node_id for claim in claims)}
        targets = {claim.move.target_node_id for claim in claims if is_moving(claim)}
        # Until its predecessor has ended, that one has the resources.
        occupied = {other.node_id for other in view.tasks.find("slot", slot_key(task)) if is_occupying(other)}
        node_ids = {*former_ids, *targets, _home_of(view, task)} - occupied
        for account in filter(None, map(node_set.accounts.get, sorted(node_ids))):
            # Room that the task could not use, as after its reservation was raised, is left to others.
            if account.id in former_ids or Pipeline(task, ROOM_FILTERS).passes(account):
                node_set.booked.append(account.reserve(task))
        yield


def _home_of(view: Tables, task: pb.Task) -> str:
    """Returns the id of the node on which the slot's last task has ended, if its data leads it back there."""
    if task.one_off or not (has_mounts(task) or keeps_unnamed(view, task)):
        return ""
    last = max(filter(was_assigned, view.tasks.find("slot", slot_key(task))), key=slot_order, default=None)
    node = None if last is None or is_occupying(last) else view.nodes.get(last.node_id)
    if last is None or node is None or not node_matches(task.spec.placement.constraints, node):
        return ""
    # A pending task has not inherited its slot's anonymous volumes yet.
    if claims := claims_of(view, task) or (claims_of(view, last) if last.unnamed_volumes else []):
        return node.id if all(claim.spec.node_id == node.id for claim in claims) else ""
    placement = placement_of(view, task)
    follows_data = placement.sticky_volumes or (storages(task.spec) and not ignores_claims(placement))
    return node.id if follows_data else ""
