"""The service "web" in an update, its old and new tasks, and one plan of the rollout."""

from unittest import mock

from swarmlet.api import pb
from swarmlet.api.taskstate import is_terminal
from swarmlet.manager.orchestrator import services
from swarmlet.manager.orchestrator.actions import carry_out
from swarmlet.manager.orchestrator.context import PlanContext, sort_slot
from swarmlet.store.tables import slot_key
from tests.builders import NOW, a_cluster, a_service, a_task, make_store
from tests.unit.manager.plans.nodes import NODES
from tests.unit.manager.plans.state import State, store_rollouts
from tests.unit.manager.plans.times import at
from tests.unit.manager.plans.variants import merged

_HOSTNAMES = {"a": "alpha", "down": "beta", "drained": "gamma", "unknown": "delta", "disconnected": "epsilon"}
"""Hostnames by node id. They differ from the ids, to show that a message uses the hostname."""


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


def new(slot=1, state=pb.TASK_STATE_RUNNING, *, node="a", created=-500, ran=None, ended=None, **fields):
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


class RolloutState(State):
    """The service, the nodes of `_HOSTNAMES` and further objects, which keep their given times."""

    def __init__(self, service, *objects, **cluster):
        named = (merged(NODES[id], description={"hostname": name}) for id, name in _HOSTNAMES.items())
        objects = {value.id: value for value in (*named, service, *objects)}.values()
        super().__init__(make_store(a_cluster(**cluster), *objects))
        for given in objects:
            stored = self.view.table_of(type(given)).get(given.id)
            for field in filter(given.HasField, ("created_at", "updated_at")):
                getattr(stored, field).CopyFrom(getattr(given, field))
        store_rollouts(self.view)
        self.context = PlanContext(self.view, self.service, NOW)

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

    def plan_rollout(self):
        """Plans the update's own steps: neither those of its slots, nor its wait and verdicts."""

        def plan():
            actions = yield from services.rollout_actions(
                self.context, self.slots, [()] * len(self.slots), False
            )
            carry_out(actions, self.plan)

        with mock.patch.multiple(services, wait_actions=lambda *_: [], verdict_actions=lambda *_: []):
            list(plan())
        return self


def after_rollout_plan(service, *objects, **cluster):
    """Returns the state after one plan of the rollout."""
    return RolloutState(service, *objects, **cluster).plan_rollout().commit()


def deploy_again(tx):
    with tx.edit(tx.get(pb.Service, "web")) as service:
        service.spec.task_template.container_spec.image = "image:3"


def remove_service(tx):
    tx.delete(pb.Service, "web")
