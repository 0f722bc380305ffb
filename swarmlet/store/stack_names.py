"""Records with each network the DNS names that stacks have on it, also while no service has these names.

Staging and production may both have an `api` on a shared network. Without the record, staging would call
production's before its own is created, and after that is removed. The record is part of the network, because
a network is there before a stack's first task and after its last. `network.dns.names` applies it.
"""

from collections.abc import Collection, Mapping
from itertools import chain

from swarmlet.api import networks, pb
from swarmlet.api.labels import STACK_LABEL
from swarmlet.store.tables import Tables
from swarmlet.store.transaction import Transaction

NAMES_MAX = 512
"""The limit per stack and network. The network object is rewritten for every address that is assigned."""


def reserve_names(tx: Transaction, stack: str, names: Mapping[str, Collection[str]]) -> None:
    """Replaces the stack's records on all networks. `names` has those of its files, by network id."""
    for network in list(tx.view.networks):
        defined = sorted(names.get(network.id, ()))[:NAMES_MAX]
        _store(tx, network, pb.StackNames(stack=stack, defined=defined))


def remember_names(tx: Transaction, service: pb.Service) -> None:
    """Records the names of a service that is being removed, for the stack's tasks that are removed with it.

    The names of the stack's files stay reserved until its last service on the network is removed.
    """
    stack = service.spec.labels.get(STACK_LABEL, "")
    for network_id, names in networks.short_names([service.spec]).items():
        network = tx.get(pb.Network, network_id)
        if not stack or network is None:
            continue
        record = _record_of(network, stack)
        defined, removed = [*record.defined], [*record.removed, *sorted(names - {*record.defined})]
        others = (other for other in tx.view.services.find("network", network_id) if other.id != service.id)
        if all(other.spec.labels.get(STACK_LABEL) != stack for other in others):
            defined, removed = [], [*removed, *defined]
        removed = [*dict.fromkeys(removed)][-NAMES_MAX:]
        _store(tx, network, pb.StackNames(stack=stack, defined=defined, removed=removed))


def _record_of(network: pb.Network, stack: str) -> pb.StackNames:
    records = (record for record in network.stack_names if record.stack == stack)
    return next(records, pb.StackNames(stack=stack))


def _store(tx: Transaction, network: pb.Network, record: pb.StackNames) -> None:
    """Writes a stack's record if it has changed, and drops those of stacks that have left the network."""
    if record == _record_of(network, record.stack):
        return
    records = [other for other in network.stack_names if other.stack != record.stack]
    if not all(other.defined for other in records):
        present = _stacks_on(tx.view, network.id)
        records = [other for other in records if other.defined or other.stack in present]
    if record.defined or record.removed:
        records.append(record)
    with tx.edit(network) as changed:
        del changed.stack_names[:]
        changed.stack_names.extend(records)


def _stacks_on(view: Tables, network_id: str) -> set[str]:
    """Returns the stacks that have a service or a task on the network."""
    of_services = (service.spec.labels for service in view.services.find("network", network_id))
    of_tasks = (task.service_labels for task in view.tasks.find("network", network_id))
    return {labels.get(STACK_LABEL, "") for labels in chain(of_services, of_tasks)}
