"""Checks the invariants of the tables by reading every object. Slow.

For `system check` and for tests; a running manager has no time for it.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

from swarmlet.api import pb, taskstate
from swarmlet.rules.services.port_targets import mesh_ports
from swarmlet.store.tables import SlotKey, Table, Tables, slot_key

DESIRED_IN_SLOT_MAX = 2
"""A new task may start before the old one stops."""

_ADDRESS_INDEXES = {"task": "address", "service": "virtual_ip", "node": "address"}


def violations(tables: Tables, last_index: int) -> Iterator[str]:
    """Yields the errors that only damage or a defect can cause, one line each.

    `last_index` is the raft index of the last entry that was applied to the tables.
    """
    if len(tables.clusters) > 1:
        yield f"{len(tables.clusters)} cluster objects instead of one"
    for table in tables.all_tables():
        yield from _table_violations(table, last_index)
    for service_id in tables.history.service_ids():
        if tables.services.get(service_id) is None:
            yield f"there are revisions of service {service_id}, which was removed"
    if tables.history.last_index > last_index:
        yield f"the audit log ends at index {tables.history.last_index}, but the state is at {last_index}"
    fresh = Tables()
    for table in tables.all_tables():
        for value in table:
            fresh.table_for(value).put(value)
    for table, recomputed in zip(tables.all_tables(), fresh.all_tables(), strict=True):
        for name in table.indexes_unlike(recomputed):
            yield f"the {name} index of {table.kind}s does not match its objects"
    yield from addresses_given_twice(fresh, _addresses(fresh))
    yield from ports_given_twice(fresh.services)
    yield from overfull_slots(fresh, dict.fromkeys(map(slot_key, fresh.tasks)), DESIRED_IN_SLOT_MAX)


def _table_violations(table: Table[Any], last_index: int) -> Iterator[str]:
    names: Counter[str] = Counter()
    for value in table:
        if not value.id:
            yield f"a {table.kind} has no id"
        if not 0 < value.version.index <= last_index:
            yield (
                f"{table.kind} {value.id} has version {value.version.index}, "
                f"but the state is at index {last_index}"
            )
        if isinstance(value, pb.Task):
            if not value.service_id:
                yield f"task {value.id} belongs to no service"
            # A task that ended before it was assigned never had a node.
            if not value.node_id and pb.TASK_STATE_ASSIGNED <= value.status.state <= pb.TASK_STATE_RUNNING:
                yield f"task {value.id} is {pb.TaskState.Name(value.status.state)} on no node"
        names[table.unique_name(value)] += 1
    for name, count in names.items():
        if name and count > 1:
            yield f"{count} {table.kind}s have the name {name}"


def _addresses(tables: Tables) -> Iterable[Any]:
    """Returns the distinct (network id, address) pairs of all tasks, services and nodes."""
    return dict.fromkeys(
        address
        for kind, index in _ADDRESS_INDEXES.items()
        for holder in tables.table_of_kind(kind)
        for address in tables.table_of_kind(kind).keys(index, holder)
    )


def addresses_given_twice(tables: Tables, addresses: Iterable[Any]) -> Iterator[str]:
    """Yields a line for each of the addresses that has several holders.

    `addresses` are keys of the indexes: pairs of a network's id and an address on it.
    """
    for network_id, address in addresses:
        holders = [
            f"{kind} {holder.id}"
            for kind, index in _ADDRESS_INDEXES.items()
            for holder in tables.table_of_kind(kind).find(index, (network_id, address))
        ]
        if len(holders) > 1:
            yield f"address {address} of network {network_id} is assigned to {' and '.join(holders)}"


def ports_given_twice(services: Iterable[pb.Service]) -> Iterator[str]:
    """Yields a line for each routing mesh port that is assigned to two services.

    Host-mode ports are left out: the scheduler keeps their tasks on different nodes.
    """
    holders: dict[tuple[int, int], pb.Service] = {}
    for service in services:
        for port in mesh_ports(service.endpoint.ports):
            holder = holders.setdefault((port.protocol, port.published_port), service)
            if holder is not service:
                yield (
                    f"published port {port.published_port} is assigned to "
                    f"service {holder.spec.name} and service {service.spec.name}"
                )


def overfull_slots(tables: Tables, slots: Iterable[SlotKey], desired_max: int) -> Iterator[str]:
    """Yields a line for each slot in which more than `desired_max` tasks are to run."""
    for slot in slots:
        desired = [task.id for task in tables.tasks.find("slot", slot) if taskstate.is_desired_up(task)]
        if len(desired) > desired_max:
            service_id, number, node_id = slot
            location = f"on node {node_id}" if node_id else f"in slot {number}"
            yield f"{len(desired)} tasks of service {service_id} should run {location}: {', '.join(desired)}"


def dangling_references(tables: Tables) -> Iterator[str]:
    """Yields a line for each reference to a removed object.

    They are normal for a moment, until the leader has cleaned up.
    """
    for task in tables.tasks:
        if taskstate.is_terminal(task.status.state):
            continue
        if task.node_id and tables.nodes.get(task.node_id) is None:
            yield f"task {task.id} is on node {task.node_id}, which was removed"
        if taskstate.needs_no_service(task.service_id):
            continue
        if taskstate.is_to_run(task.desired_state) and tables.services.get(task.service_id) is None:
            yield f"task {task.id} should run for service {task.service_id}, which was removed"
