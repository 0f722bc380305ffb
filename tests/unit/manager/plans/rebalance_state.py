"""Replicas on nodes that are named by a letter, and what one pass of the rebalancer writes."""

from swarmlet.api import pb
from swarmlet.manager.scheduler.rebalance import KEY, Rebalancer
from tests.builders import a_cluster, a_service, a_task, make_store
from tests.unit.manager.plans.controllers import planned
from tests.unit.manager.plans.state import State
from tests.unit.manager.plans.times import at

AUTOMATIC = a_cluster(spec={"orchestration": {"rebalance": True}})
PAUSE = pb.NODE_AVAILABILITY_PAUSE
HAS_FAILED = {"state": pb.TASK_STATE_FAILED, "desired": pb.TASK_STATE_SHUTDOWN}
HAS_STOPPED = {"state": pb.TASK_STATE_SHUTDOWN, "desired": pb.TASK_STATE_SHUTDOWN}
IS_PREPARING = {"state": pb.TASK_STATE_PREPARING, "desired": pb.TASK_STATE_READY}
IS_UNPLACED = {"state": pb.TASK_STATE_PENDING, "desired": pb.TASK_STATE_READY, "on": ""}
IN_UPDATE = {"update_status": {"state": pb.UPDATE_STATE_UPDATING}}
CANARY_GATE = {"gate": {"stage": pb.ROLLOUT_STAGE_CANARY, "spec_version": {"index": 1}}}
UNREVIEWED = {"gate": {"spec_version": {"index": 7}}}
"""Fields of a service whose gate has not reviewed the current spec."""


def spread_over(name, hosts, template=None, *, asked=600, **spec):
    """Returns a service, and a task on each of `hosts`.

    Its rebalance was requested `asked` seconds ago, or never for None.
    """
    made = a_service(name, len(hosts), id=name, task_template=template, **spec)
    if asked is not None:
        made.rebalance_asked.FromDatetime(at(-asked))
    tasks = [a_task(made, slot, node_id=host, id=f"{name}.{slot}") for slot, host in enumerate(hosts, 1)]
    return [made, *(aged(task, 3600) for task in tasks)]


def others(hosts):
    """Returns the service "other", without a rebalance request, and a task on each of `hosts`."""
    return spread_over("other", hosts, asked=None)


def aged(task, seconds):
    task.created_at.FromDatetime(at(-seconds))
    task.running_since.FromDatetime(at(-seconds))
    return task


def move_successor(of, slot, to, age=60, *, on=None, **fields):
    """Builds the task that was created `age` seconds ago to move the slot to the node `to`."""
    old_id = f"{of.id}.{slot}"
    node_id = to if on is None else on
    task = a_task(of, slot, node_id=node_id, id=f"{old_id}+", moves_from=old_id, moves_to=to, **fields)
    return aged(task, age)


class RebalanceState(State):
    """The rebalancer's plan for the given objects. Of two with one id, the later one counts."""

    def __init__(self, *objects):
        super().__init__(make_store())
        self.put(*objects)
        self.plan = planned(Rebalancer(), self.store, KEY)

    def acts(self):
        """Describes each write of the plan, like "move web.2 to b"."""
        return [_describe_write(value) for value in self.written()]

    def outcome(self):
        return self.acts(), self.requeue


def _describe_write(value):
    if isinstance(value, pb.Task):
        is_stopped = value.desired_state == pb.TASK_STATE_SHUTDOWN
        return f"stop {value.id}" if is_stopped else f"move {value.moves_from} to {value.moves_to}"
    result = value.rebalance_result
    verb = "note" if value.HasField("rebalance_asked") else "fail" if result.has_failed else "end"
    return f"{verb}: {result.reason}" if result.reason else f"{verb} {value.id}"


def automatic_moves(hosts, *objects, template=None):
    """Returns the writes that automatic rebalancing plans for "web" with replicas on `hosts`."""
    return RebalanceState(AUTOMATIC, *spread_over("web", hosts, template, asked=None), *objects).acts()
