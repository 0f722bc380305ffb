"""Stores in each service which other services call it, from what their tasks report.

The rules are in `rules.services.callers`. `known_ports` then derives the ports that the called service must
keep.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.taskstate import is_running
from swarmlet.manager.reconcile import Edit, Key, ReconcilePlan, edit
from swarmlet.rules.services.callers import Calls, callers_after, expires_at
from swarmlet.rules.services.revision import Revision
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange


class Callers:
    """Controller of `Service.callers`. Keys are the ids of the services that call."""

    name = "callers"

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        """Returns the id of a service whose spec has changed, or whose task reports different calls."""
        match change.current:
            case pb.Task() as task if change.differs(_calls_of):
                return [task.service_id]
            case pb.Service() as service if change.differs(lambda changed: changed.spec_version):
                return [service.id]
        return []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        """Returns the ids of all services, and of removed ones that are still listed as callers."""
        caller_ids = (entry.service_id for service in view.services for entry in service.callers)
        return sorted({*(service.id for service in view.services), *caller_ids})

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        """Plans to update every service that the service with the id `key` calls, or has called."""
        plan = ReconcilePlan()
        plan.gradual = _plan_caller(view, str(key), now, plan)
        return plan


def _calls_of(task: pb.Task) -> Sequence[pb.ServiceCall] | None:
    calls = task.status.observed_ports.calls
    return calls if calls and is_running(task) else None


def _plan_caller(view: Tables, caller_id: str, now: datetime, plan: ReconcilePlan) -> Iterator[Edit | None]:
    """Yields an edit for each called service with outdated entries, and None where planning may pause.

    Requeues `plan` for the time at which the next call expires.
    """
    caller = view.services.get(caller_id)
    calls: dict[str, Calls] = defaultdict(lambda: Calls([], []))
    if caller is not None:
        revision = Revision(caller, view.nodes.get)
        for task in list(view.tasks.find("service", caller_id)):
            if task_calls := _calls_of(task):
                is_outdated = revision.is_outdated(task)
                for call in task_calls:
                    reported = calls[call.service_id]
                    (reported.outdated if is_outdated else reported.current).append(call)
            yield None
    listing = (service.id for service in view.services.find("caller", caller_id))
    for called_id in sorted({*calls, *listing}):
        called = view.services.get(called_id)
        if called is None:
            continue
        callers = callers_after(called.callers, caller_id, caller, calls[called_id], now)
        for entry in callers:
            if entry.service_id == caller_id and (expiry := expires_at(entry)):
                plan.requeue_at(expiry)
        if callers != list(called.callers):
            yield _store_callers(called_id, caller_id, caller, calls[called_id], now)


@edit
def _store_callers(
    tx: Transaction,
    called_id: str,
    caller_id: str,
    caller: pb.Service | None,
    calls: Calls,
    now: datetime,
) -> None:
    """Replaces one caller's entries in the called service, and keeps those of others as they are now."""
    called = tx.get(pb.Service, called_id)
    if called is not None:
        callers = callers_after(called.callers, caller_id, caller, calls, now)
        with tx.edit(called) as changed:
            changed.ClearField("callers")
            changed.callers.extend(callers)
