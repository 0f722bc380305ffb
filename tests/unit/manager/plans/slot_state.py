"""The service "web" with the tasks of its slots, and what one plan of the slots changes.

Tasks are named by their ids, and listed from the oldest to the newest. A setting is a dict with fields of
the service.
"""

from unittest import mock

from swarmlet.api import pb
from swarmlet.api.features import FEATURE_LEVEL
from swarmlet.api.modes import is_global
from swarmlet.manager.orchestrator import services
from swarmlet.manager.orchestrator.context import PlanContext, sort_slot
from swarmlet.manager.orchestrator.earlier_leaders import derived_record
from swarmlet.manager.orchestrator.services import plan_slots
from swarmlet.manager.reconcile import ReconcilePlan
from swarmlet.rules.tasks.slot_tasks import slot_order
from tests.builders import NOW, a_cluster, a_service, a_task, make_store
from tests.unit.manager.plans.nodes import NODES
from tests.unit.manager.plans.state import State
from tests.unit.manager.plans.times import at
from tests.unit.manager.plans.variants import merged
from tests.unit.manager.plans.volumes import path, volume

_VERBS = {
    pb.TASK_STATE_RUNNING: "run",
    pb.TASK_STATE_COMPLETE: "complete",
    pb.TASK_STATE_SHUTDOWN: "stop",
    pb.TASK_STATE_REMOVE: "remove",
}


def task(name, state="running", desired="running", on="a", **fields):
    """Builds a task of slot 1 and of the current revision, unless `fields` say otherwise.

    On the node "drained", the drain already allows the task to move.
    """
    made = pb.Task(id=name, node_id=on, desired_state=f"TASK_STATE_{desired.upper()}", **fields)
    made.status.state = pb.TaskState.Value(f"TASK_STATE_{state.upper()}")
    if on == "drained" and "drain" not in fields:
        made.drain.turn_at.FromDatetime(NOW)
    return made


def outdated(name, *states, **fields):
    return task(name, *states, spec=container(image="image:0"), spec_version={"index": 2}, **fields)


def container(**fields):
    return {"container_spec": fields}


def template(**fields):
    return {"spec": {"task_template": fields}}


def update_config(**fields):
    return {"spec": {"update_config": fields}}


def update_is(state):
    return {"update_status": {"state": f"UPDATE_STATE_{state.upper()}"}}


def replicas(count):
    return {"spec": {"mode": {"replicated": {"replicas": count}}}}


def with_volume(source="data", **options):
    return container(mounts=[volume(source, "/d", volume_options=options)])


def with_directory(source="/srv/data"):
    return container(mounts=[path(source, "/d")])


VOLUME = template(**with_volume())
DIRECTORY = template(**with_directory())
SLOT_HOSTNAME = template(**container(hostname="web-{{.Task.Slot}}"))
ON_FAILURE = template(restart_policy={"condition": pb.RESTART_CONDITION_ON_FAILURE})
NO_RESTART = template(restart_policy={"condition": pb.RESTART_CONDITION_NONE})
START_FIRST = update_config(order=pb.UPDATE_ORDER_START_FIRST)
UPDATING = update_is("updating")
PAUSED = update_is("paused")
NONE_UNAVAILABLE = {"spec": {"disruption_budget": {"max_unavailable": 0}}}
BACKUP = {"backup_status": {"stopped_until": at(90)}}
GLOBAL = {"spec": {"mode": {"global": {}}}}
JOB = {
    "spec": {"mode": {"replicated_job": {"total_completions": 1}}},
    "job_status": {"job_iteration": {"index": 3}, "last_execution": at(-60)},
}
AT_CANARIES = {"gate": {"spec_version": {"index": 6}, "stage": pb.ROLLOUT_STAGE_CANARY}}
STABLE = {
    "gate": {"stable": {"spec": container(image="image:0")}},
    "last_good": {"spec": {"task_template": container(image="image:0")}, "spec_version": 2},
}


def service_with(*settings):
    service = a_service("web", id="web")
    service.spec_version.index = 6
    for setting in settings:
        service.MergeFrom(pb.Service(**setting))
    return service


def store_missing_records(context, slots):
    """Gives tasks the records of their replacements, as a leader would, and keeps their times."""
    for slot in slots:
        desired = sorted([*slot.current, *slot.outdated], key=slot_order)
        if len(desired) > 1 and not desired[-1].HasField("replaces"):
            context.view.tasks.get(desired[-1].id).replaces.CopyFrom(derived_record(context, *desired[-2:]))


def no_rollout(*_):
    yield
    return []


class SlotState(State):
    """The service "web" with these settings and tasks.

    The nodes are "a", "b", "drained", and "down", which went down 10 s ago. Any other counts as removed.
    """

    def __init__(self, settings, tasks):
        down = merged(NODES["down"], status={"down_since": at(-10)})
        objects = (NODES["a"], NODES["b"], NODES["drained"], down, service_with(*settings))
        super().__init__(make_store(a_cluster(feature_level=FEATURE_LEVEL), *objects, now=lambda: at(-3600)))
        self.context = PlanContext(self.view, self.view.services.get("web"), NOW)
        for given in tasks:
            self.add(given)

    def __getitem__(self, name):
        return self.view.tasks.get(name)

    def add(self, given):
        """Stores a `task` as the newest of the service."""
        service = self.context.service
        created_at = at(len(self.view.tasks) - 1000)
        slot = 0 if is_global(service.spec.mode) else 1
        whole = a_task(service, slot, pb.TASK_STATE_NEW, created_at=created_at)
        whole.endpoint.spec.CopyFrom(service.spec.endpoint_spec)
        if given.HasField("spec"):
            whole.ClearField("spec")
        whole.MergeFrom(given)
        self.put(whole)

    def change(self, table, name, **fields):
        """Merges fields into a stored object; what was read before stays as it was."""
        table.put(merged(table.get(name), **fields))

    def slot(self, number):
        tasks = self.view.tasks.find("service", "web")
        return sort_slot(self.context, [task for task in tasks if task.slot == number])

    def plan_slots(self):
        """Plans all slots, commits the edits, and describes them as `changes_by` does."""
        numbers = sorted({task.slot for task in self.view.tasks.find("service", "web")})
        store_missing_records(self.context, map(self.slot, numbers))
        slots = list(map(self.slot, numbers))
        plan = ReconcilePlan()
        with mock.patch.object(services, "rollout_actions", no_rollout):
            list(plan_slots(self.context, slots, plan))
        return self.changes_by(*plan.edits, requeue=plan.requeue)

    def changes_by(self, *edits, requeue=None):
        """Commits the edits, and says by id what they change, like "create, stop old, wait 5s"."""
        self.forget_changes()
        self.commit(*edits)
        changes = ["create"] * len(self.created)
        changes += (self._describe(old) for name, old in self._before.items() if self[name] is not old)
        wait = [] if requeue is None else [f"wait {(requeue - NOW).total_seconds():g}s"]
        return ", ".join(changes + wait)

    def _describe(self, old):
        new = self[old.id]
        if new.desired_state != old.desired_state:
            return f"{_VERBS[new.desired_state]} {old.id}"
        return f"give up {old.id}" if old.may_return and not new.may_return else f"rewrite {old.id}"
