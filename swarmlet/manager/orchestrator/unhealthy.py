"""Decides when unhealthy tasks are evicted: one task at a time in each service.

Replicas often fail their health checks together, for a cause that no restart removes, such as a database that
is down. So the next task is evicted only when the successor of the last evicted task is ready. The other
unhealthy tasks keep running, get the connections if no task is ready, and may recover.

This controller only sets `Task.evicted`. The dispatcher drains the task, its agent ends it as Failed, and the
restart policy replaces it. Everything is read from the tasks, so a new leader continues the sequence.
"""

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired_up, is_ready, is_running
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.tasks import NodeFit, is_over
from swarmlet.manager.reconcile import Key, ReconcilePlan, patch
from swarmlet.rules.tasks.slot_tasks import waits_for_node
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange

ISOLATED_AFTER = timedelta(minutes=2)
"""A task that is unhealthy for this long while another task is ready has a fault of its own, and is evicted.

Otherwise one slot that can never start would keep all others from being repaired.
"""
POLL_INTERVAL = timedelta(seconds=1)
"""How often a service is planned while it has unhealthy tasks. Other services cost nothing."""


class UnhealthyTasks:
    """Controller that evicts unhealthy tasks. Keys are service ids."""

    name = "unhealthy-tasks"

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        """Returns the id of the changed task's service, if the task is unhealthy and awaits eviction."""
        task = change.current
        return [task.service_id] if isinstance(task, pb.Task) and _awaits_eviction(task) else []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        """Returns the ids of the services that have a task with a failed health check."""
        return list(view.tasks.index_keys("unhealthy"))

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        """Plans to evict unhealthy tasks of the service with the id `key`, usually one at a time.

        Requeues the plan as long as a task awaits eviction.
        """
        plan = ReconcilePlan()
        service = view.services.get(str(key))
        if service is not None and any(map(_awaits_eviction, view.tasks.find("unhealthy", service.id))):
            plan.gradual = _plan_service(PlanContext(view, service, now), plan)
            plan.requeue_at(now + POLL_INTERVAL)
        return plan


def _awaits_eviction(task: pb.Task) -> bool:
    """Whether the task runs, fails its health check, and has not been evicted yet."""
    return bool(task.status.health_error) and is_running(task) and not task.evicted


def _plan_service(context: PlanContext, plan: ReconcilePlan) -> Iterator[None]:
    """Chooses which of the service's unhealthy tasks to evict now, usually one at a time."""
    unhealthy, ready, changing = [], [], []
    for task in context.view.tasks.find("service", context.service.id):
        yield
        # The wait for a task without a working node might never end.
        if not is_desired_up(task) or waits_for_node(task) or context.node_fit(task) is NodeFit.LOST:
            continue
        if _awaits_eviction(task):
            unhealthy.append(task)
        elif is_ready(task):
            ready.append(task)
        elif not _waits_for_running_task(context, task):
            changing.append(task)
    unhealthy.sort(key=lambda task: (task.updated_at.ToNanoseconds(), task.id))

    due = []
    if any(_is_steady(context, task) for task in ready):
        due = [task for task in unhealthy if _is_steady(context, task)]
    if not due and not changing:
        due = unhealthy[:1]
    if not due and ready and context.is_updating and not any(task.evicted for task in changing):
        # Some slot is always changing during an update. Evict anyway: the update must see the failures of its
        # new tasks before it continues.
        due = [task for task in unhealthy if not context.revision.is_outdated(task)][:1]
    plan.edits.extend(patch(task, _awaits_eviction, evicted=True) for task in due)


def _waits_for_running_task(context: PlanContext, task: pb.Task) -> bool:
    """Whether the task waits for a running task to stop, which a budget may forbid until an eviction."""
    old = context.view.tasks.get(task.takes_place_of)
    return old is not None and is_running(old)


def _is_steady(context: PlanContext, task: pb.Task) -> bool:
    """Whether the task has not changed for `ISOLATED_AFTER`."""
    changed_at = context.clock.time_of(task, task.updated_at)
    return is_over(changed_at + ISOLATED_AFTER, ISOLATED_AFTER, context.now)
