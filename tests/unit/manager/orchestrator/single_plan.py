"""One plan of the service "web", from a state that the test spells out. Times are seconds from now."""

from __future__ import annotations

from datetime import timedelta

from swarmlet.api import pb
from swarmlet.api.taskstate import is_terminal, is_to_run
from swarmlet.manager.orchestrator.context import PlanContext, sort_slot
from swarmlet.manager.orchestrator.rollout import plan_rollout
from swarmlet.manager.reconcile import ReconcilePlan
from swarmlet.store.tables import slot_key
from tests.builders import NOW, a_cluster, a_node, a_service, a_task, make_store
from tests.unit.manager.harness import now_or_never

NODES = (
    a_node("alpha", id="up"),
    a_node("beta", id="down", state=pb.NODE_STATE_DOWN),
    a_node("gamma", id="drained", availability=pb.NODE_AVAILABILITY_DRAIN),
    a_node("delta", id="unknown", state=pb.NODE_STATE_UNKNOWN),
    a_node("epsilon", id="disconnected", state=pb.NODE_STATE_DISCONNECTED),
)


def at(seconds):
    return NOW + timedelta(seconds=seconds)


def seconds_of(stamp):
    return (stamp.ToDatetime(NOW.tzinfo) - NOW).total_seconds()


def web(replicas=1, state=pb.UPDATE_STATE_UPDATING, *, began=-100, gate=None, **spec):
    """Returns a service that has gone from image:1 to image:2, which is its version 5."""
    service = a_service("web", replicas, id="web")
    service.previous_spec.CopyFrom(service.spec)
    service.spec.task_template.container_spec.image = "image:2"
    service.spec.MergeFrom(pb.ServiceSpec(**spec))
    service.spec_version.index = 5
    service.update_status.CopyFrom(pb.UpdateStatus(state=state, started_at=at(began)))
    if gate is not None:
        service.gate.CopyFrom(pb.RolloutGate(**{"spec_version": {"index": 5}, **gate}))
    return service


def new(slot=1, state=pb.TASK_STATE_RUNNING, *, node="up", created=-500, ran=None, ended=None, **fields):
    """Returns a task of image:2. One that has ended, or `is_stopped`, is no longer desired."""
    is_stopped = fields.pop("is_stopped", is_terminal(state))
    desired = fields.pop("desired", pb.TASK_STATE_SHUTDOWN if is_stopped else pb.TASK_STATE_RUNNING)
    error = fields.pop("err", "")
    task = a_task(web(), slot, state, desired, node, **fields)
    task.status.err = error
    task.created_at.FromDatetime(at(created))
    if ran is None and state == pb.TASK_STATE_RUNNING:
        ran = -50
    if ran is not None:
        task.running_since.FromDatetime(at(ran))
    task.status.timestamp.FromDatetime(at(next(t for t in (ended, ran, created) if t is not None)))
    return task


def old(slot=1, state=pb.TASK_STATE_RUNNING, *, image="image:1", version=3, **fields):
    """Returns a task of an earlier version of the service."""
    task = new(slot, state, spec_version={"index": version}, **fields)
    task.spec.container_spec.image = image
    return task


def unplaced(make, slot=1, **fields):
    """Returns an `old` or `new` task for which the scheduler has found no node."""
    return make(slot, pb.TASK_STATE_PENDING, node="", err="no suitable node", **fields)


class State:
    """A store with the service, `NODES` and further objects, which keep the times that they were given."""

    def __init__(self, service, *objects, **cluster):
        objects = {each.id: each for each in (*NODES, service, *objects)}.values()
        self.store = make_store(a_cluster(**cluster), *objects)
        self.view = self.store.view
        for given in objects:
            stored = self.view.table_of(type(given)).get(given.id)
            for field in filter(given.HasField, ("created_at", "updated_at")):
                getattr(stored, field).CopyFrom(getattr(given, field))
        self._before = {task.id: task for task in self.view.tasks}
        self.context = PlanContext(self.view, self.service, NOW)
        self.plan = ReconcilePlan()

    @property
    def service(self):
        return self.view.services.get("web")

    @property
    def status(self):
        return self.service.update_status

    @property
    def slots(self):
        keys = sorted({slot_key(task) for task in self.view.tasks.find("service", "web")})
        return [sort_slot(self.context, self.view.tasks.find("slot", key)) for key in keys]

    @property
    def created(self):
        tasks = (task for task in self.view.tasks if task.id not in self._before)
        return sorted(tasks, key=lambda task: task.slot)

    @property
    def created_slots(self):
        return [task.slot for task in self.created]

    @property
    def stopped(self):
        """The ids of the tasks that were told to stop."""
        desired = (id for id, task in self._before.items() if is_to_run(task.desired_state))
        return [id for id in desired if not is_to_run(self.view.tasks.get(id).desired_state)]

    @property
    def requeue(self):
        return self.plan.requeue and (self.plan.requeue - NOW).total_seconds()

    def commit(self, *edits):
        """Commits the edits, or else those of the plan."""
        now_or_never(self.store.batch(edits or self.plan.edits))
        return self

    def plan_rollout(self):
        list(plan_rollout(self.context, self.slots, self.plan))
        return self

    def is_dropped_after(self, change, *edits):
        """Whether the edits, or else those of the plan, write nothing once `change` has come first."""
        assert edits or self.plan.edits
        index = self.commit(change).store.applied_index
        return self.commit(*edits).store.applied_index == index


def rolled(service, *objects, **cluster):
    """Returns the state after one plan of the rollout."""
    return State(service, *objects, **cluster).plan_rollout().commit()


def deploy_again(tx):
    with tx.edit(tx.get(pb.Service, "web")) as service:
        service.spec.task_template.container_spec.image = "image:3"


def remove_service(tx):
    tx.delete(pb.Service, "web")
