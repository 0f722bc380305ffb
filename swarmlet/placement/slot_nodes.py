"""Says to which node each slot of a service belongs, for counting its replicas. Pure.

A slot has two tasks during an update or a move, and while its node is down, but it is one replica.
"""

from collections.abc import Callable, Generator, Iterable

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired, is_terminal
from swarmlet.rules.nodes.spread import TASKS_AT_A_TIME
from swarmlet.rules.tasks.slot_tasks import slot_order

type NodeLookup = Callable[[str], pb.Node | None]


def slot_nodes(tasks: Iterable[pb.Task], node_of: NodeLookup) -> Generator[None, None, dict[int, str]]:
    """Returns the id of each slot's node by the slot's number. Yields where planning may pause.

    A slot belongs to the node of its newest desired task that has one, or that a rebalance has chosen one
    for. But if a node is back with a task that may get its place again, the slot belongs to that node.
    """
    newest: dict[int, pb.Task] = {}
    returning: dict[int, str] = {}
    for number, task in enumerate(tasks, start=1):
        if task.may_return:
            node = node_of(task.node_id)
            if node and node.status.state == pb.NODE_STATE_READY and not is_terminal(task.status.state):
                returning[task.slot] = node.id
        elif is_desired(task) and (task.node_id or task.moves_to):
            other = newest.get(task.slot)
            if other is None or slot_order(task) > slot_order(other):
                newest[task.slot] = task
        if number % TASKS_AT_A_TIME == 0:
            yield
    return {slot: task.node_id or task.moves_to for slot, task in newest.items()} | returning
