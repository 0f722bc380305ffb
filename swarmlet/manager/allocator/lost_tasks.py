"""Reclaims the addresses of tasks on nodes that are down, when a network has no other.

A node that is only cut off still runs these tasks. So their addresses are the last to be used again, and no
more of them are reclaimed than are needed. The tasks become Orphaned, as they would after a day.

A task that must not run twice keeps its address for as long as its successor has to wait for it: nothing
waits for an orphaned task.
"""

from collections.abc import Iterator
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired_up, is_occupying
from swarmlet.manager.allocator import AddressesExhausted, AllocationError
from swarmlet.manager.reconcile import Edit, ReconcilePlan, edit
from swarmlet.placement.overlap import STAND_IN_DELAY, Act, guarded_share, why_no_overlap
from swarmlet.store.clock_steps import ClockSteps
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import claimed_keys

RECLAIMED_MESSAGE = "its node is down, and its address was needed"


def reclaim(
    view: Tables, failure: AllocationError, count: int, now: datetime, plan: ReconcilePlan
) -> list[Edit]:
    """Returns edits that free up to `count` addresses of lost tasks on the exhausted network.

    Requeues the plan for the time at which a further address can be freed.
    """
    if not isinstance(failure, AddressesExhausted):
        return []
    lost_ids = []
    for task, node in tasks_on(view, failure.network_id):
        until = _awaited_until(view, task, node)
        # A later end was written by a clock that was ahead.
        if until is not None and now < until <= now + 2 * STAND_IN_DELAY:
            plan.requeue_at(until)
        else:
            lost_ids.append(task.id)
    return [_orphan(task_id, now) for task_id in sorted(lost_ids)[:count]]


def tasks_on(view: Tables, network_id: str) -> Iterator[tuple[pb.Task, pb.Node]]:
    """Yields the lost tasks that have an address on the network, each with its node."""
    for task in view.tasks.find("network", network_id):
        node = view.nodes.get(task.node_id)
        if node is not None and _is_lost(view, task, node):
            yield task, node


def _awaited_until(view: Tables, task: pb.Task, node: pb.Node) -> datetime | None:
    """Returns until when a lost task's successor waits for it; None if the two may overlap."""
    service = view.services.get(task.service_id)
    if service is None or not why_no_overlap(view, service.spec, task, Act.NODE_LOSS):
        return None
    if task.HasField("node_lost_at"):
        return ClockSteps(view).time_of(task, task.node_lost_at) + STAND_IN_DELAY
    return ClockSteps(view).time_of(node, node.status.down_since) + STAND_IN_DELAY


def _is_lost(view: Tables, task: pb.Task, node: pb.Node | None) -> bool:
    """Whether the task was told to stop, on a node that cannot report its end."""
    is_down = node is not None and node.status.state == pb.NODE_STATE_DOWN
    # A database that waits for its node must not be stopped for a successor that waits for the same node.
    is_pinned = task.may_return and bool(claimed_keys(view, task))
    is_replaced = is_down and is_occupying(task) and not is_desired_up(task)
    return is_replaced and not is_pinned and not guarded_share(view, task)


@edit
def _orphan(tx: Transaction, task_id: str, now: datetime) -> None:
    task = tx.get(pb.Task, task_id)
    if task is None or not _is_lost(tx.view, task, tx.get(pb.Node, task.node_id)):
        return
    with tx.edit(task) as changed:
        changed.status.state = pb.TASK_STATE_ORPHANED
        changed.status.message = RECLAIMED_MESSAGE
        changed.status.timestamp.FromDatetime(now)
        changed.status.ClearField("endpoint_addresses")
