"""Brings a task up to date that its slot keeps through a change of the service.

A change of placement keeps the tasks whose nodes meet the new constraints, and a failed release keeps the
tasks that it did not replace. Such a task gets the placement and the position in its slot that a new task
would have. All other code can then read both from the task, without knowing the service's history.
"""

from collections.abc import Iterator

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired_up
from swarmlet.manager.orchestrator.actions import Act
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.tasks import next_sequence, unchanged_service
from swarmlet.manager.reconcile import edit
from swarmlet.rules.tasks.slot_tasks import SlotTasks
from swarmlet.store.tables import slot_key
from swarmlet.store.transaction import Transaction


def kept_task_actions(context: PlanContext, slot: SlotTasks) -> Iterator[Act]:
    """Updates the placement of the slot's tasks, and renumbers one that outlasts its successors."""
    desired = [*slot.current, *slot.outdated]
    # A task that has ended for good would run again if it became outdated.
    for task in desired or [slot.last]:
        if context.placement.of(task) != task.spec.placement:
            yield Act(f"update the placement of {task.name}", _update_placement(context, task.id))
    if len(desired) == 1 and desired[0] is not slot.last and slot.last.sequence and context.is_up(desired[0]):
        yield Act(f"renumber {desired[0].name}", _make_last(desired[0].id))


@edit
def _update_placement(tx: Transaction, context: PlanContext, task_id: str) -> None:
    """Stores the rules that apply to the task, unless the service has changed since it was planned."""
    task = tx.get(pb.Task, task_id)
    if task is not None and unchanged_service(tx, context.service) is not None:
        with tx.edit(task) as changed:
            context.placement.apply(changed)


@edit
def _make_last(tx: Transaction, task_id: str) -> None:
    """Gives the task its slot's next sequence number, unless it has a successor that may take over."""
    task = tx.get(pb.Task, task_id)
    if task is None:
        return
    others = (other for other in tx.view.tasks.find("slot", slot_key(task)) if other.id != task_id)
    if not any(is_desired_up(other) or other.may_return for other in others):
        with tx.edit(task) as changed:
            changed.sequence = next_sequence(tx.view, task)
