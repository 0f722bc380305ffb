"""Orphans the tasks of lost nodes, and deletes the tasks of removed services and surplus task history.

A task is deleted once it is meant to be removed and has stopped (or was never assigned to a node). Each slot
keeps its newest ended tasks, up to the cluster's task history limit. It keeps more if the restart policy
counts them, and the task that an update has replaced until that update is over. The completed tasks of a
job's run stay until the next run, and a job's slot keeps its last success and the first failure after that.
Rejected tasks stay while they show which nodes cannot run the service (`rules.nodes.rejections`).

A service that is scaled to 0 keeps its history, also once it starts again, so that users can read its logs.
Those tasks have the desired state REMOVE, and so they count as no replica.

Keys are slot keys, ("node", id) for a node that is down or removed, and ("service", id) for all slots of a
service whose history may have to shrink. An empty service id means all services.
"""

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.jobs import runs_of
from swarmlet.api.modes import is_global, is_job
from swarmlet.api.taskstate import (
    has_completed,
    has_run,
    is_desired_up,
    is_terminal,
    needs_no_service,
)
from swarmlet.api.updatestate import PAUSED, UPDATING
from swarmlet.manager.orchestrator.tasks import is_down, shut_down, was_assigned
from swarmlet.manager.reconcile import Edit, Key, ReconcilePlan, edit, patch
from swarmlet.placement.overlap import guarded_share
from swarmlet.rules.nodes.global_nodes import has_matching_node
from swarmlet.rules.nodes.rejections import Rejections, cause_of
from swarmlet.rules.rollouts.records import newest_rollout
from swarmlet.rules.services.revision import Revision
from swarmlet.rules.tasks.slot_tasks import (
    SlotTasks,
    age_order,
    ended_by_itself,
    first_failure,
    is_attempt,
    last_success,
    slot_order,
)
from swarmlet.store.clock_steps import ClockSteps
from swarmlet.store.store import Transaction
from swarmlet.store.tables import SlotKey, Tables, slot_key
from swarmlet.store.watch import ObjectChange

HISTORY_DEFAULT = 5
ORPHANED_AFTER = timedelta(hours=24)
"""How long a node is down before its tasks are orphaned, as in SwarmKit."""
ORPHANED_MESSAGE = "Task belonged to a node that has been deleted"


class Reaper:
    name = "reaper"

    def __init__(self) -> None:
        # Kept only for this leader's term: under a new leader, every node gets the full time to return.
        self._down_since: dict[str, datetime] = {}

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        """Yields the keys under which the change may have left tasks to delete or to orphan.

        A key is a slot's key, ("node", id), ("service", id), or ("service", "") for all services.
        """
        old, new = change.old, change.new
        match change.current:
            case pb.Task() as task if new is not None:
                if (
                    old is None
                    or is_terminal(task.status.state)
                    or task.desired_state == pb.TASK_STATE_REMOVE
                ):
                    yield slot_key(task)
                if isinstance(old, pb.Task) and old.may_return and not task.may_return:
                    yield ("node", task.node_id)
            case pb.Service() as service if new is None or _update_ended(old, service) or _is_stopped(old):
                yield ("service", service.id)
            case pb.Node() as node if is_down(old) or is_down(new):
                yield ("node", node.id)
            case pb.Cluster() if change.differs(lambda cluster: cluster.spec.orchestration):
                yield ("service", "")

    def all_keys(self, view: Tables) -> Iterable[Key]:
        """Yields the key of every slot, and ("node", id) for each down or removed node that has tasks."""
        yield from _all_slots(view)
        yield from (
            ("node", node_id) for node_id in view.tasks.index_keys("node") if is_down(view.nodes.get(node_id))
        )

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        """Plans to delete the surplus tasks of a slot or service, or to orphan those of a lost node."""
        match key:
            case ("service", ""):
                return ReconcilePlan(gradual=_plan_slots(view, _all_slots(view), now))
            case ("service", str(service_id)):
                slots = dict.fromkeys(map(slot_key, view.tasks_of(service_id)))
                return ReconcilePlan(gradual=_plan_slots(view, slots, now))
            case ("node", str(node_id)):
                return self._plan_node(view, node_id, now)
        return ReconcilePlan(_plan_slot(view, view.with_archived(key), now))

    def _plan_node(self, view: Tables, node_id: str, now: datetime) -> ReconcilePlan:
        """Plans to orphan the tasks of a node that was removed, or has been down for ORPHANED_AFTER."""
        node = view.nodes.get(node_id)
        if node is None or not is_down(node):
            self._down_since.pop(node_id, None)
        else:
            steady = ClockSteps(view).steady(now)
            until = self._down_since.setdefault(node_id, steady) + ORPHANED_AFTER
            if steady < until:
                return ReconcilePlan(requeue=now + (until - steady))
        tasks = view.tasks.find("node", node_id) if is_down(node) else []
        # A task that nothing has replaced waits for its node however long that takes.
        lost = (task for task in tasks if node is None or not (task.may_return or guarded_share(view, task)))
        return ReconcilePlan([_orphan(task.id, now) for task in lost if not is_terminal(task.status.state)])


def _all_slots(view: Tables) -> list[SlotKey]:
    return [*view.tasks.index_keys("slot"), *view.tasks.index_keys("archived")]


def _is_stopped(service: object) -> bool:
    """Whether the object is a service that is scaled to 0 replicas, or a job with 0 completions."""
    if not isinstance(service, pb.Service):
        return False
    mode = service.spec.mode
    return not (is_global(mode) or mode.replicated.replicas or mode.replicated_job.total_completions)


def _update_ended(old: object, new: pb.Service) -> bool:
    """Whether the service's update was running or paused in its version `old`, and is not so in `new`."""
    return isinstance(old, pb.Service) and any(
        old.update_status.state in states and new.update_status.state not in states
        for states in (UPDATING, PAUSED)
    )


def _plan_slots(view: Tables, slots: Iterable[SlotKey], now: datetime) -> Iterator[Edit | None]:
    """Yields the edits that delete the slots' surplus tasks, and None where planning may pause."""
    for slot in slots:
        yield from _plan_slot(view, view.with_archived(slot), now)
        yield None


def _plan_slot(view: Tables, tasks: list[pb.Task], now: datetime) -> list[Edit]:
    """Returns the edits that delete one slot's removed tasks, and its history beyond the limit."""
    service = view.services.get(tasks[0].service_id) if tasks else None
    if tasks and needs_no_service(tasks[0].service_id):
        return [
            _forget(task.id)
            for task in tasks
            if task.desired_state == pb.TASK_STATE_REMOVE and _is_over(task)
        ]
    if service is None:
        removable = (task for task in tasks if _is_over(task) or task.desired_state < pb.TASK_STATE_REMOVE)
        return [_remove(task.id, now) for task in removable]
    if len(tasks) == 1 and is_desired_up(tasks[0]):
        # A slot's first task: there is no history yet.
        return []
    runs = runs_of(service.job_status)
    forgotten = [task for task in tasks if task.desired_state == pb.TASK_STATE_REMOVE and _is_over(task)]
    history = [
        task
        for task in tasks
        if is_terminal(task.status.state)
        and not is_desired_up(task)
        and not task.may_return
        and task.desired_state != pb.TASK_STATE_REMOVE
        and not (has_completed(task) and task.job_iteration.index in runs)
    ]
    archiving: list[Edit] = []
    # A global service is stopped by a constraint that no node meets.
    if _is_stopped(service) or (
        forgotten and is_global(service.spec.mode) and not has_matching_node(service.spec, view.nodes)
    ):
        readable = _readable_history(view, forgotten)
    else:
        readable = _readable_history(view, _from_before_stop(service, tasks, forgotten), len(history))
        # Kept only for their logs, they must not affect placement or checks of data.
        unarchived = (task for task in forgotten if task.id in readable and not task.is_archived)
        archiving += (patch(task, is_archived=True) for task in unarchived)
    forgotten = [task for task in forgotten if task.id not in readable]
    kept = _history_kept(view, service, tasks)
    if 0 <= kept < len(history):
        history.sort(key=slot_order)
        attempts = service.spec.task_template.restart_policy.max_attempts
        # Keep the attempts that the restart policy counts, even if drains have added many newer tasks.
        counted = [task.id for task in history if attempts and is_attempt(task)][-attempts - 1 :]
        needed = {*counted, *_excused_rejections(service, tasks), *_replaced_by_update(view, service, tasks)}
        if is_job(service.spec.mode):
            needed.update(task.id for task in (last_success(tasks), first_failure(tasks)) if task)
        forgotten += (task for task in history[: len(history) - kept] if task.id not in needed)
    return [*archiving, *(_forget(task.id) for task in forgotten)]


def _from_before_stop(service: pb.Service, tasks: list[pb.Task], removed: list[pb.Task]) -> list[pb.Task]:
    """Returns the removed tasks that have run in a slot which is in use again, or is about to be."""
    replicas = service.spec.mode.replicated.replicas
    if not removed or not replicas:
        return []
    versions = [task.spec_version.index for task in tasks if task.desired_state != pb.TASK_STATE_REMOVE]
    was_stopped = service.HasField("previous_spec") and not service.previous_spec.mode.replicated.replicas
    if not versions and not (was_stopped and removed[0].slot <= replicas):
        return []
    # A removed stand-in is no older than the task that has returned, and must not be its slot's newest.
    first_version = min(versions, default=service.spec_version.index)
    return [task for task in removed if has_run(task) and task.spec_version.index < first_version]


def _readable_history(view: Tables, removed: list[pb.Task], newer_count: int = 0) -> set[str]:
    """Returns the ids of the removed tasks that fit into a slot's history beside `newer_count` others.

    Tasks that have run or failed come first: the newest one may only have waited for its restart delay.
    """
    tasks = [task for task in removed if was_assigned(task) and not task.one_off]
    tasks.sort(key=lambda task: (has_run(task) or ended_by_itself(task), slot_order(task)), reverse=True)
    limit = _history_limit(view)
    return {task.id for task in (tasks if limit < 0 else tasks[: max(limit - newer_count, 0)])}


def _excused_rejections(service: pb.Service, tasks: list[pb.Task]) -> list[str]:
    """Returns the ids of the tasks that show which nodes cannot run the service."""
    rejections = Rejections(service.spec.task_template, service.spec.endpoint_spec)
    for task in sorted(tasks, key=age_order):
        if task.status.interrupted or not cause_of(task):
            rejections.add(task)
    return [task.id for task in rejections]


def _replaced_by_update(view: Tables, service: pb.Service, tasks: list[pb.Task]) -> list[str]:
    """Returns the ids of the slot's newest outdated task and of the first attempt, in an unfinished update.

    Only these show that the update has changed the slot, and when its delay began: see `classify_slot`.
    """
    if service.update_status.state not in (*UPDATING, *PAUSED):
        return []
    slot, number = (
        SlotTasks(tasks, Revision(service, view.nodes.get).is_outdated),
        newest_rollout(service).number,
    )
    attempts = [task for task in slot.recent if ended_by_itself(task) and task.rollout == number]
    replaced = slot.tasks[: len(slot.tasks) - len(slot.recent)][-1:]
    return [task.id for task in (*replaced, *attempts[:1]) if replaced]


def _history_limit(view: Tables) -> int:
    """Returns the cluster's task history limit per slot, or HISTORY_DEFAULT if none is set."""
    cluster = view.cluster()
    orchestration = cluster.spec.orchestration if cluster else pb.OrchestrationConfig()
    has_limit = orchestration.HasField("task_history_retention_limit")
    return orchestration.task_history_retention_limit if has_limit else HISTORY_DEFAULT


def _history_kept(view: Tables, service: pb.Service, tasks: list[pb.Task]) -> int:
    """Returns how many ended tasks the slot keeps as history; a negative number means all."""
    kept = _history_limit(view)
    if kept < 0:
        return -1
    is_settled = service.update_status.state not in UPDATING and any(
        is_desired_up(task) and task.status.state == pb.TASK_STATE_RUNNING for task in tasks
    )
    return kept if is_settled else max(kept, 1)


def _is_over(task: pb.Task) -> bool:
    """Whether the task has ended, or has not been assigned to a node."""
    return is_terminal(task.status.state) or task.status.state < pb.TASK_STATE_ASSIGNED


@edit
def _remove(tx: Transaction, task_id: str, now: datetime) -> None:
    """Removes a task whose service was removed: at once, or once it has stopped."""
    task = tx.get(pb.Task, task_id)
    if task is None:
        return
    if _is_over(task):
        tx.delete(pb.Task, task_id)
    elif task.desired_state < pb.TASK_STATE_REMOVE:
        # Perhaps the scheduler has only just given it to a node.
        shut_down(tx, task, pb.TASK_STATE_REMOVE, now)


@edit
def _forget(tx: Transaction, task_id: str) -> None:
    """Deletes the task from the store, unless the task is still desired or may still run."""
    task = tx.get(pb.Task, task_id)
    if task is not None and _is_over(task) and not is_desired_up(task):
        tx.delete(pb.Task, task_id)


@edit
def _orphan(tx: Transaction, task_id: str, now: datetime) -> None:
    """Sets the task's state to ORPHANED, unless the task has ended or its node is back."""
    task = tx.get(pb.Task, task_id)
    if task is None or is_terminal(task.status.state):
        return
    node = tx.get(pb.Node, task.node_id)
    if not is_down(node):
        return
    with tx.edit(task) as changed:
        if node is None:
            changed.status.Clear()
            changed.status.message = ORPHANED_MESSAGE
        changed.status.state = pb.TASK_STATE_ORPHANED
        changed.status.timestamp.FromDatetime(now)
        del changed.status.endpoint_addresses[:]
