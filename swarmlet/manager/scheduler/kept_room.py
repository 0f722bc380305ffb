"""Keeps other tasks from taking the resources of one that was stopped for a backup, a restore or a move.

Its successor has `keeps_room_on`. The scheduler places such tasks first, and reserves for those that wait.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from swarmlet.api import pb
from swarmlet.api.taskstate import is_occupying
from swarmlet.placement.filters import Pipeline
from swarmlet.placement.fit import ROOM_FILTERS
from swarmlet.placement.node_set import NodeSet
from swarmlet.rules.data.volumes import is_moving
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.volumes import claims_of


def keep_room(view: Tables, node_set: NodeSet, tasks: Iterable[pb.Task]) -> Iterator[None]:
    """Reserves resources, for the rest of this pass, for those of the tasks that it has not placed.

    A task keeps its former node for as long as it may return there. It also gets what is free on the target
    of its volume's move. Yields where planning may pause.
    """
    placed = {reservation.task.id for reservation in node_set.booked}
    for task in (task for task in tasks if task.id not in placed):
        claims = claims_of(view, task)
        former = {task.keeps_room_on} & {task.node_id, *(claim.spec.node_id for claim in claims)}
        targets = {claim.move.target_node_id for claim in claims if is_moving(claim)}
        # Until its predecessor has ended, that one has the resources.
        occupied = {other.node_id for other in view.tasks.find("slot", slot_key(task)) if is_occupying(other)}
        for account in filter(None, map(node_set.accounts.get, sorted((former | targets) - occupied))):
            if account.id in former or Pipeline(task, ROOM_FILTERS).passes(account):
                node_set.booked.append(account.reserve(task))
        yield
