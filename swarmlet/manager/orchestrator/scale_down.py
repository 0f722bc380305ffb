"""Chooses the slots that a replicated service loses when it is scaled down."""

from collections.abc import Generator

from swarmlet.api import pb
from swarmlet.api.taskstate import is_ready
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.placement.slot_nodes import slot_nodes
from swarmlet.rules.services.identity import has_identity
from swarmlet.rules.tasks.removal_order import BAD_REVISION, IDLE, removal_order
from swarmlet.rules.tasks.slot_tasks import SlotTasks


def surplus_slots(
    context: PlanContext, slots: list[SlotTasks], count: int
) -> Generator[None, None, list[SlotTasks]]:
    """Returns the slots to remove: idle ones, then those in the fullest zones and nodes, then the highest.

    While an update is paused, the slots that lack the good revision or are given up come before all others.
    Replicas with an identity are removed highest slot first: their peers know them by their slot numbers.
    """
    if count <= 0:
        return []
    template = context.service.spec.task_template
    if has_identity(template):
        return sorted(slots, key=lambda slot: slot.number)[-count:]
    faults = {}
    for slot in slots:
        is_idle = not any(_serves(context, task) for task in (*slot.current, *slot.outdated))
        is_bad = context.is_paused and not (context.is_good(slot.task) and (slot.current or slot.outdated))
        faults[slot.number] = IDLE * is_idle + BAD_REVISION * is_bad
        yield
    # After a rollback, a slot's newest task may be the outdated one, which will not stay.
    placed = (slot for slot in slots if any(task.node_id for task in slot.current))
    leaving = {task.id for slot in placed for task in slot.outdated}
    staying = (task for slot in slots for task in slot.tasks if task.id not in leaving)
    node_ids = yield from slot_nodes(staying, context.node)
    nodes = {number: node for number, node_id in node_ids.items() if (node := context.node(node_id))}
    tasks = {slot.number: slot.task for slot in slots}
    numbers = set((yield from removal_order(template, tasks, nodes, faults))[:count])
    return [slot for slot in slots if slot.number in numbers]


def _serves(context: PlanContext, task: pb.Task) -> bool:
    """Whether the task is ready for connections, on a node where it can stay."""
    return is_ready(task) and context.is_viable(task) and not context.is_drained(task)
