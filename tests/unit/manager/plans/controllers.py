"""Runs one plan of any controller on a store, and finds the keys that a change queues."""

from collections.abc import Iterable
from datetime import datetime
from typing import Any

from swarmlet.api import pb
from swarmlet.manager.orchestrator.services import ServiceController
from swarmlet.manager.reconcile import Controller, Edit, Key, ReconcilePlan
from swarmlet.store.store import Store
from swarmlet.store.tables import StoredObject
from swarmlet.store.watch import ObjectChange
from tests.builders import NOW
from tests.unit.manager.harness import now_or_never
from tests.unit.manager.plans.state import State, store_rollouts
from tests.unit.manager.plans.variants import merged


def keys_after_change(
    controller: Controller, old: StoredObject | None, new: StoredObject | None
) -> list[Key]:
    """Returns the keys that the controller queues when `old` changes to `new`."""
    kind = pb.CHANGE_KIND_UPDATE if old and new else pb.CHANGE_KIND_CREATE if new else pb.CHANGE_KIND_DELETE
    return list(controller.keys(ObjectChange(kind, 2, old, new)))


def planned(controller: Controller, store: Store, key: Key, now: datetime = NOW) -> ReconcilePlan:
    """Returns the finished plan for the key, with all of its edits in `edits`."""
    if isinstance(controller, ServiceController):
        store_rollouts(store.view, now)
    plan = controller.plan(store.view, key, now)
    plan.edits[:0] = [edit for edit in plan.gradual if edit is not None]
    return plan


def effects_of(controller: Controller, store: Store, key: Key, now: datetime = NOW) -> list[str]:
    """Plans the key, commits the edits, and returns `State.effects`."""
    return effects_of_edits(store, planned(controller, store, key, now).edits)


def effects_of_edits(store: Store, edits: Iterable[Edit]) -> list[str]:
    """Commits the edits, and returns `State.effects`."""
    return State(store).commit(*edits).effects


def concurrent_write(store: Store, value: StoredObject, fields: dict[str, Any] | None) -> None:
    """Merges fields into a stored object, or deletes it for None, as another writer would."""

    def change(tx: Any) -> None:
        if fields is None:
            tx.delete(type(value), value.id)
        else:
            tx.update(merged(tx.get(type(value), value.id), **fields))

    now_or_never(store.update(change))
