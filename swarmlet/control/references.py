"""Finds the object that a user means by an id, a name, or the beginning of an id.

In Docker's order: a whole id wins over a name, a name over a prefix of ids. Errors are in Docker's
words.
"""

from collections.abc import Sequence

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.errors import InvalidArgument, NotFound
from swarmlet.api.taskstate import place_of
from swarmlet.api.tasktemplates import container_name
from swarmlet.control.former_nodes import present_node, removal_commands
from swarmlet.control.interface import SELF
from swarmlet.store.tables import StoredObject, Table, Tables

LISTED_MAX = 10


def find_named[T: StoredObject](table: Table[T], reference: str) -> T:
    """Finds a service, network, secret or config.

    Raises NotFound, or InvalidArgument for a reference that is empty or ambiguous.
    """
    by_name = table.by_name(reference)
    return _find(table, reference, [by_name] if by_name is not None else [])


def find_node(view: Tables, reference: str, *, own_id: str, skips_former: bool = True) -> pb.Node:
    """Finds a node as `find_named` does; also by hostname, which several nodes may share, and by "self".

    The name of a host that has joined again means its present node. Whoever removes or demotes a node more
    likely means the old entry, and turns `skips_former` off: the name is then ambiguous.
    """
    if reference == SELF:
        reference = own_id
    namesakes = view.nodes.find("hostname", reference)
    present = present_node(namesakes) if skips_former else None
    return _find(view.nodes, reference, namesakes if present is None else [present])


def find_task(view: Tables, reference: str) -> pb.Task:
    """Finds a task as `find_named` does; also by its full name, web.1.<id>, whose id may be abbreviated."""
    name, _, task_id = reference.rpartition(".")
    # A full name ends with the id, so mostly no search through all tasks is needed.
    by_id = view.tasks.get(task_id)
    candidates = view.tasks.by_id_prefix(task_id) if by_id is None and name and task_id else [by_id]
    named = [task for task in candidates if task is not None and container_name(task).startswith(reference)]
    return _find(view.tasks, reference, named)


def find_slot(view: Tables, reference: str) -> list[pb.Task] | None:
    """The tasks of one slot, named as `service ps` does: SERVICE.NUMBER, or SERVICE.NODE for a global one.

    None when the reference names something else.
    """
    # Services' names have no dots, unlike many hostnames.
    name, _, slot_name = reference.partition(".")
    service = view.services.by_name(name)
    if service is None:
        return None
    if one_off := [task for task in view.tasks.find("one_off", service.id) if place_of(task) == slot_name]:
        return one_off
    tasks = view.tasks.find("service", service.id)
    if slot_name.isdecimal():
        return [task for task in tasks if str(task.slot) == slot_name]
    return [task for task in tasks if not task.slot and _is_on(view, task, slot_name)] or None


def _is_on(view: Tables, task: pb.Task, slot_name: str) -> bool:
    """Whether the task's node has `slot_name` as its id or hostname."""
    node = view.nodes.get(task.node_id)
    return task.node_id == slot_name or (node is not None and node.description.hostname == slot_name)


def find_service_or_tasks(view: Tables, reference: str) -> tuple[pb.Service | None, list[pb.Task]]:
    """The service that `reference` means, or else the tasks: one, or all tasks of a slot.

    Raises NotFound or InvalidArgument.
    """
    try:
        return find_named(view.services, reference), []
    except NotFound:
        pass  # It may still name a task.
    if slot := find_slot(view, reference):
        return None, slot
    try:
        return None, [find_task(view, reference)]
    except NotFound:
        raise NotFound(f"no such task or service: {reference}") from None


def _described(value: StoredObject) -> str:
    """Returns the object's id, for a node with its state."""
    if not isinstance(value, pb.Node):
        return value.id
    return f"{value.id} ({word_of(pb.NodeState, value.status.state).capitalize()})"


def _removal_advice(named: Sequence[StoredObject]) -> str:
    """Returns advice on removing the Down nodes among the objects; empty if there are none."""
    down = [node for node in named if isinstance(node, pb.Node) and node.status.state == pb.NODE_STATE_DOWN]
    commands = [f'"{command}"' for node in down for command in removal_commands(node)]
    return f". To remove what is Down for good: {', '.join(commands)}" if commands else ""


def _find[T: StoredObject](table: Table[T], reference: str, named: list[T]) -> T:
    """Returns the object with that id, else the one in `named`, else the one whose id has that prefix."""
    if not reference:
        raise InvalidArgument(f"the reference to a {table.kind} is empty: give a name or an id")
    exact = table.get(reference)
    if exact is not None:
        return exact
    matches = named or table.by_id_prefix(reference)
    if not matches:
        raise NotFound(f"{table.kind} {reference} not found")
    if len(matches) > 1:
        text = f"{table.kind} {reference} is ambiguous ({len(matches)} matches found)"
        # A longer prefix helps with ids; with a name only the ids do.
        candidates_text = ", ".join(sorted(map(_described, named[:LISTED_MAX])))
        hint = _removal_advice(named[:LISTED_MAX])
        raise InvalidArgument(f"{text}: use an id: {candidates_text}{hint}" if candidates_text else text)
    return matches[0]
