"""Decides what becomes of a task that was replaced because its node is down.

Such a node may be dead, or back in a moment, and nobody can know which. So its task is replaced as if the
node were dead: its desired state is Shutdown, it gets new connections only as its service's last task, and
its slot gets a *stand-in*. But while `Task.may_return` is set, its agent is not told to stop it. When the
node is back, the task is either reinstated, and its stand-ins are removed, or it is abandoned and stops.

Whatever else happens meanwhile, such as a deployment or a restore, therefore needs to know nothing of
this: it finds a task that was replaced, and `_is_wanted` finds what has changed. Nomad's `disconnect` block
is the model. `orchestrator.stand_ins` delays the stand-ins of tasks that must not run twice.
"""

from collections.abc import Iterable, Iterator
from copy import deepcopy
from datetime import datetime, timedelta
from enum import Enum, auto

from swarmlet.api import pb
from swarmlet.api.jobs import runs_of
from swarmlet.api.taskstate import has_completed, is_desired_up, is_ready, is_running, is_terminal
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.stand_ins import why_no_stand_in
from swarmlet.manager.orchestrator.tasks import (
    NodeFit,
    is_over,
    shut_down,
    target_state,
    time_of,
    was_assigned,
)
from swarmlet.manager.reconcile import Edit, Key, ReconcilePlan, edit
from swarmlet.manager.scheduler.volumes import Bindings
from swarmlet.placement.fit import ROOM_FILTERS, why_unfit
from swarmlet.rules.nodes.departure import describe_silence
from swarmlet.rules.services.updates import last_good_spec
from swarmlet.rules.tasks.slot_tasks import age_order, slot_order, successors_of
from swarmlet.rules.tasks.stop_settings import stopped_until
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.watch import ObjectChange

RETURN_WINDOW = timedelta(minutes=1)
"""How long after its node went down a task takes its place back from a stand-in that runs."""


class _Verdict(Enum):
    WAIT = auto()
    REINSTATE = auto()
    ABANDON = auto()


class ReturningTasks:
    """Controller of tasks that may return with a Down node. Keys are service ids and ("node", id)."""

    name = "returning-tasks"

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        match change.current:
            case pb.Task() as task if task.may_return or change.differs(_stand_in_progress):
                return [task.service_id]
            case pb.Service() as service:
                return [service.id]
            case pb.Node() as node if change.differs(_return_of):
                return [("node", node.id)]
        return []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        return list(view.tasks.index_keys("may_return"))

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        plan = ReconcilePlan()
        match key:
            case ("node", str(node_id)):
                plan.others.extend(t.service_id for t in view.tasks.find("node", node_id) if t.may_return)
            case str(service_id) if view.tasks.count("may_return", service_id):
                # The reaper stops the tasks of a service that was removed.
                if (service := view.services.get(service_id)) is not None:
                    plan.gradual = _plan_service(PlanContext(view, service, now), plan)
        return plan


def _return_of(node: pb.Node) -> object:
    """Returns the node's state and the time of its return, for detecting changes."""
    return node.status.state, node.status.returned_at


def _stand_in_progress(task: pb.Task) -> object:
    """Returns whether the task may have run, is ready for connections, and has completed."""
    return _may_have_run(task), is_ready(task), has_completed(task)


def _plan_service(context: PlanContext, plan: ReconcilePlan) -> Iterator[Edit | None]:
    """Yields an edit to reinstate or abandon each of the service's tasks that may return; None to wait."""
    for task in sorted(context.view.tasks.find("may_return", context.service.id), key=age_order):
        match _decide(context, task, plan):
            case _Verdict.REINSTATE:
                yield _reinstate(context, task)
            case _Verdict.ABANDON:
                yield _abandon(context, task)
            case _Verdict.WAIT:
                yield None


def _decide(context: PlanContext, task: pb.Task, plan: ReconcilePlan) -> _Verdict:
    """Decides whether a task that was replaced on a lost node is reinstated, is abandoned, or waits.

    It is abandoned as soon as it certainly cannot return, even while its node is still down. It is
    reinstated only once its node is back and has reported on it. In between, it waits.
    """
    node = context.node(task.node_id)
    slot = context.view.tasks.find("slot", slot_key(task))
    later = successors_of(task, slot)
    started = [other for other in later if _may_have_run(other)]
    if node is None or _is_superseded(context, task, slot, started, plan):
        return _Verdict.ABANDON
    if is_terminal(task.status.state):
        # The restart policy has to see a success, or a migration that ended meanwhile would run again.
        has_succeeded = task.status.state == pb.TASK_STATE_COMPLETE and not started
        is_current = not context.revision.is_outdated(task)
        return _Verdict.REINSTATE if has_succeeded and is_current else _Verdict.ABANDON
    if context.node_fit(task) is NodeFit.LOST:
        return _Verdict.WAIT
    if not _is_wanted(context, task, slot, started):
        return _Verdict.ABANDON
    # After a reboot the stored state still says Running. A stand-in must not make room for a dead task.
    if not _is_reported_anew(task, node):
        return _Verdict.WAIT
    # A task that is still starting, or unhealthy, does not displace a stand-in that serves already.
    is_unfit = task.status.state < pb.TASK_STATE_RUNNING or bool(task.status.health_error)
    is_less_ready = task.status.HasField("not_ready") and any(map(is_ready, later))
    is_behind = task.evicted or is_less_ready or (is_unfit and any(map(is_running, later)))
    return _Verdict.ABANDON if is_behind else _Verdict.REINSTATE


def _is_reported_anew(task: pb.Task, node: pb.Node) -> bool:
    """Whether the task's stored state is from after its node's return."""
    return not node.status.HasField("returned_at") or task.status.checked_after == node.status.returned_at


def _may_have_run(task: pb.Task) -> bool:
    """Whether the task's node was allowed to start it, even if no start has been reported yet."""
    if not was_assigned(task):
        return False
    is_allowed = task.desired_state in (pb.TASK_STATE_RUNNING, pb.TASK_STATE_COMPLETE)
    has_begun = pb.TASK_STATE_STARTING <= task.status.state <= pb.TASK_STATE_COMPLETE
    return is_allowed or has_begun or task.HasField("running_since") or task.HasField("node_lost_at")


def _is_superseded(
    context: PlanContext, task: pb.Task, slot: list[pb.Task], started: list[pb.Task], plan: ReconcilePlan
) -> bool:
    """Whether another task has permanently replaced this one, no matter when its node returns."""
    if task.HasField("job_iteration"):
        is_done = any(has_completed(other) and other.job_iteration == task.job_iteration for other in slot)
        if is_done or task.job_iteration.index not in runs_of(context.service.job_status):
            return True
    # A stand-in with data may have acknowledged writes. Going back would hide them, and on a shared volume
    # the two tasks would write side by side.
    if started and any(why_no_stand_in(context.view, candidate) for candidate in (task, *started)):
        return True
    # Without data, a healthy stand-in keeps the place only after the window. A failing one never does.
    if not any(is_ready(other) and context.is_viable(other) for other in started):
        return False
    window_end = context.clock.time_of(task, task.node_lost_at) + RETURN_WINDOW
    if is_over(window_end, RETURN_WINDOW, context.now):
        return True
    plan.requeue_at(window_end)
    return False


def _is_wanted(context: PlanContext, task: pb.Task, slot: list[pb.Task], started: list[pb.Task]) -> bool:
    """Whether the task would still run where it is if its node had never been down."""
    if context.node_fit(task) is not NodeFit.FITS or stopped_until(context.service, context.now) is not None:
        return False
    if not _has_room(context, task):
        return False
    # The volume may have been restored or claimed elsewhere, or be on its way there.
    binding = Bindings(context.view).of(task)
    if binding.problem or binding.node_id not in ("", task.node_id):
        return False
    if any(is_desired_up(other) and slot_order(other) < slot_order(task) for other in slot):
        # It was about to take over from a task that still serves.
        return False
    if task.HasField("job_iteration") or not context.revision.is_outdated(task):
        return True
    if context.is_held_back:
        # The stable revision stays, but not with a secret that has been rotated since.
        stable = last_good_spec(context.service).task_template.container_spec
        if task.spec.container_spec.secrets != stable.secrets:
            return False
    # An update that is under way replaces it in order, so that it serves while the new image is pulled.
    is_unfinished = context.is_updating or context.is_paused or context.is_held_back
    return is_unfinished and all(other.spec == task.spec for other in started)


def _has_room(context: PlanContext, task: pb.Task) -> bool:
    """Whether the task fits beside those that its node is to run, under the service's present limit.

    Of several that may return, the older ones come first. Tasks that wait for another's place have none yet.
    """
    node = context.node(task.node_id)
    present = deepcopy(task)
    present.spec.placement.max_replicas = context.service.spec.task_template.placement.max_replicas

    def stays(other: pb.Task) -> bool:
        if other.may_return:
            return age_order(other) < age_order(task)
        is_waiting = other.takes_place_of and other.desired_state == pb.TASK_STATE_READY
        return is_desired_up(other) and not is_waiting and slot_key(other) != slot_key(task)

    others = filter(stays, context.view.tasks.find("node", task.node_id))
    return node is not None and not why_unfit(node, [present], beside=others, filters=ROOM_FILTERS)


@edit
def _reinstate(tx: Transaction, context: PlanContext, planned: pb.Task) -> None:
    """Makes the task the desired one of its slot again. This is the one case where a desired state goes back.

    The stand-ins are removed, not kept as history: a slot's last task says where its data is, and
    whether its restart policy has given up.
    """
    task = tx.get(pb.Task, planned.id)
    service = tx.get(pb.Service, planned.service_id)
    if (
        task is None
        or not task.may_return
        or service is None
        or context.clock.service(service) != context.service
    ):
        return
    if _decide(context, task, ReconcilePlan()) is not _Verdict.REINSTATE:
        return
    # Writing the stand-ins also conflicts with an orchestrator that lets one start at this moment.
    for stored in successors_of(task, tx.view.tasks.find("slot", slot_key(task))):
        other = tx.get(pb.Task, stored.id)
        if other is not None and other.desired_state < pb.TASK_STATE_REMOVE:
            shut_down(tx, other, pb.TASK_STATE_REMOVE, context.now)
    with tx.edit(task) as changed:
        changed.desired_state = target_state(task)
        changed.may_return = False
        changed.ClearField("node_lost_at")
        changed.status.ClearField("err")


@edit
def _abandon(tx: Transaction, context: PlanContext, planned: pb.Task) -> None:
    """Clears the task's `may_return`, so that its agent is told to stop it."""
    task = tx.get(pb.Task, planned.id)
    if task is None or not task.may_return:
        return
    node = tx.get(pb.Node, task.node_id)
    with tx.edit(task) as changed:
        changed.may_return = False
        if node is not None and not is_terminal(task.status.state):
            changed.status.err = (
                describe_silence(node, time_of(task.node_lost_at), context.now) or task.status.err
            )
