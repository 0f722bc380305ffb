"""Tasks that wait for a node, and one run of the scheduler."""

from datetime import datetime
from typing import Any

from swarmlet.api import pb
from swarmlet.manager.reconcile import Edit
from swarmlet.manager.scheduler.scheduler import KEY, Scheduler
from swarmlet.store.store import Store
from swarmlet.store.tables import StoredObject
from tests.builders import NOW, a_task, make_store
from tests.unit.manager.harness import now_or_never


def a_waiting_task(service: pb.Service, slot: int = 1, **fields: Any) -> pb.Task:
    return a_task(service, slot, pb.TASK_STATE_PENDING, **fields)


def schedule(*objects: StoredObject) -> Store:
    """Returns a store with the objects after one pass of the scheduler."""
    store = make_store(*objects)
    now_or_never(store.batch(placement_edits(Scheduler(), store)))
    return store


def placement_edits(scheduler: Scheduler, store: Store, now: datetime = NOW) -> list[Edit]:
    """Returns the edits of one whole pass of the scheduler."""
    return [edit for edit in scheduler.plan(store.view, KEY, now).gradual if edit is not None]
