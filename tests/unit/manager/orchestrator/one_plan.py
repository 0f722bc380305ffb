"""One plan of one controller at a time, on a state that the test lays out, and what its edits do."""

from __future__ import annotations

from collections.abc import Iterable
from copy import deepcopy
from datetime import datetime
from typing import Any

from swarmlet.api import pb
from swarmlet.manager.reconcile import Controller, Edit, Key, ReconcilePlan
from swarmlet.store.store import Store
from swarmlet.store.tables import StoredObject, T
from swarmlet.store.watch import ObjectChange
from tests.builders import NOW, a_node, make_store
from tests.unit.manager.harness import now_or_never

NEW = pb.TASK_STATE_NEW
PENDING = pb.TASK_STATE_PENDING
ASSIGNED = pb.TASK_STATE_ASSIGNED
PREPARING = pb.TASK_STATE_PREPARING
READY = pb.TASK_STATE_READY
STARTING = pb.TASK_STATE_STARTING
RUNNING = pb.TASK_STATE_RUNNING
COMPLETE = pb.TASK_STATE_COMPLETE
SHUTDOWN = pb.TASK_STATE_SHUTDOWN
FAILED = pb.TASK_STATE_FAILED
REJECTED = pb.TASK_STATE_REJECTED
REMOVE = pb.TASK_STATE_REMOVE
ORPHANED = pb.TASK_STATE_ORPHANED

OUTDATED: dict[str, Any] = {"spec": {"container_spec": {"image": "image:0"}}}
"""Fields of a task from before an update."""
NEVER_RESTARTED = pb.TaskSpec(restart_policy=pb.RestartPolicy(condition=pb.RESTART_CONDITION_NONE))
WITH_VOLUME = pb.TaskSpec(
    container_spec=pb.ContainerSpec(mounts=[pb.Mount(type=pb.MOUNT_TYPE_VOLUME, source="data", target="/d")])
)
NODES = {
    node.id: node
    for node in (
        *(a_node(name, id=name) for name in "abc"),
        a_node("down", id="down", state=pb.NODE_STATE_DOWN),
        a_node("unknown", id="unknown", state=pb.NODE_STATE_UNKNOWN),
        a_node("disconnected", id="disconnected", state=pb.NODE_STATE_DISCONNECTED),
        a_node("paused", id="paused", availability=pb.NODE_AVAILABILITY_PAUSE),
        a_node("drained", id="drained", availability=pb.NODE_AVAILABILITY_DRAIN),
        a_node("halting", id="halting", description={"departure": {"is_shutdown": True}}),
    )
}
"""Nodes by id, which is also the hostname. "a", "b" and "c" are ready and active."""


def with_nodes(*objects: StoredObject) -> Store:
    return make_store(*NODES.values(), *objects)


def constrained(*constraints: str) -> pb.TaskSpec:
    return pb.TaskSpec(placement=pb.Placement(constraints=constraints))


def merged(value: T, **fields: Any) -> T:
    """A copy with these fields merged into it."""
    copy = deepcopy(value)
    copy.MergeFrom(type(value)(**fields))
    return copy


def held_back(service: pb.Service, stable: pb.TaskSpec | None = None) -> pb.Service:
    """A copy whose update is paused at its canaries. `stable` is what the revision before differed in."""
    before = merged(pb.Task(spec=stable), **OUTDATED)
    gate = pb.RolloutGate(spec_version=service.spec_version, stage=pb.ROLLOUT_STAGE_CANARY, stable=before)
    return merged(service, gate=gate, update_status={"state": pb.UPDATE_STATE_PAUSED})


def woken(controller: Controller, old: StoredObject | None, new: StoredObject | None) -> list[Key]:
    """The keys that the controller plans after this change."""
    kind = pb.CHANGE_KIND_UPDATE if old and new else pb.CHANGE_KIND_CREATE if new else pb.CHANGE_KIND_DELETE
    return list(controller.keys(ObjectChange(kind, 2, old, new)))


def planned(controller: Controller, store: Store, key: Key, now: datetime = NOW) -> ReconcilePlan:
    """The finished plan, with all of its edits in `edits`."""
    plan = controller.plan(store.view, key, now)
    plan.edits[:0] = [edit for edit in plan.gradual if edit is not None]
    return plan


def commit(store: Store, edits: Iterable[Edit]) -> list[str]:
    """Commits the edits, and says what became of tasks: "create web.2", "shutdown web.1", "delete web.3".

    The verb for a task that was written is its desired state.
    """
    before = {task.id: task for task in store.view.tasks}
    now_or_never(store.batch(edits))
    effects = []
    for task in store.view.tasks:
        old = before.pop(task.id, None)
        if old is None:
            effects.append(f"create {task.name}")
        elif old.version != task.version:
            desired = pb.TaskState.Name(task.desired_state).removeprefix("TASK_STATE_")
            effects.append(f"{desired.lower()} {task.name}")
    return sorted([*effects, *(f"delete {task.name}" for task in before.values())])


def effects_of(controller: Controller, store: Store, key: Key, now: datetime = NOW) -> list[str]:
    return commit(store, planned(controller, store, key, now).edits)


def meanwhile(store: Store, value: StoredObject, fields: dict[str, Any] | None) -> None:
    """Merges fields into a stored object, or deletes it for None, as another writer would."""

    def change(tx: Any) -> None:
        if fields is None:
            tx.delete(type(value), value.id)
        else:
            tx.update(merged(tx.get(type(value), value.id), **fields))

    now_or_never(store.update(change))
