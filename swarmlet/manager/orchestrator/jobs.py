"""Orchestrates jobs: services whose tasks run to completion. Each execution of a job is a *run*.

A run begins when the service is created or updated, or by the service's schedule (`cron`). It has one slot
for each requested completion or, in a global job, one on every eligible node. A slot is done once a task of
the run has completed in it. A failed task is replaced according to the restart policy.
"""

from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from itertools import count

from swarmlet.api import pb
from swarmlet.api.jobs import is_run_finished, job_of, runs_of, schedule_of
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import (
    has_completed,
    is_desired,
    is_desired_ready,
    is_desired_up,
    is_occupying,
    is_terminal,
)
from swarmlet.manager.orchestrator.context import PlanContext, sort_slot
from swarmlet.manager.orchestrator.cron import plan_schedule
from swarmlet.manager.orchestrator.replacement import fill, replace
from swarmlet.manager.orchestrator.restart import start_is_due
from swarmlet.manager.orchestrator.services import (
    NEW_SLOTS_PER_PASS_MAX,
    ContextOf,
    ServiceController,
    plan_slot,
    remove_all,
)
from swarmlet.manager.orchestrator.tasks import (
    NodeFit,
    has_elapsed,
    mode_of,
    stop,
    time_of,
    unchanged_service,
)
from swarmlet.manager.reconcile import ReconcilePlan, edit
from swarmlet.rules.nodes.constraints import node_matches
from swarmlet.rules.nodes.departure import takes_tasks
from swarmlet.rules.nodes.global_nodes import has_matching_node
from swarmlet.rules.tasks.restart_policy import timedelta_from_ns
from swarmlet.rules.tasks.slot_tasks import is_given_up, may_follow, waits_for_node
from swarmlet.rules.tasks.task_errors import describe_timeout
from swarmlet.store.schedules import are_paused
from swarmlet.store.store import Transaction
from swarmlet.store.tables import SlotKey, Tables, slot_key


@dataclass
class _Run:
    """A run's slots, grouped by progress. A slot in no group is open: it has no task yet, or has lost it."""

    iteration: int
    done: set[SlotKey] = field(default_factory=set)
    at_work: set[SlotKey] = field(default_factory=set)
    given_up: set[SlotKey] = field(default_factory=set)
    """Abandoned slots: the task failed and may not be restarted, or a global job's node cannot run it."""
    delayed: set[SlotKey] = field(default_factory=set)
    """The slots at work whose task only waits for its restart delay."""
    tasks: dict[SlotKey, list[pb.Task]] = field(default_factory=dict)
    """The run's tasks that have not completed, by slot."""

    def is_open(self, key: SlotKey) -> bool:
        """Whether the slot may get a task in this run: the slot is not done, active or abandoned."""
        return key not in self.done and key not in self.at_work and key not in self.given_up


def _plan_job(context: PlanContext, plan: ReconcilePlan) -> Iterator[None]:
    """Plans a job: stops the tasks of superseded runs, fills open slots, and follows the schedule."""
    runs = {iteration: _Run(iteration) for iteration in runs_of(context.service.job_status)}
    past: list[pb.Task] = []
    stopping: set[SlotKey] = set()
    for task in context.view.tasks.find("service", context.service.id):
        yield
        run = runs.get(task.job_iteration.index)
        if run is not None and has_completed(task):
            run.done.add(slot_key(task))
            continue
        if run is None:
            past.append(task)
        else:
            run.tasks.setdefault(slot_key(task), []).append(task)
        if not is_desired_up(task) and is_occupying(task) and context.node_fit(task) is not NodeFit.LOST:
            stopping.add(slot_key(task))
    if superseded := [task for task in past if is_desired_up(task)]:
        # Successors are planned once these stops are stored, and wait until the superseded tasks have ended.
        plan.edits.extend(stop(task.id, context.now) for task in superseded)
        return
    _forget_slots(context, past, plan)

    for run in runs.values():
        for key, tasks in run.tasks.items():
            _plan_slot(context, run, key, tasks, plan)
            yield
    status = context.service.job_status
    finished = {status.finished_iteration} if is_run_finished(status) else set()
    unfinished = set()
    for run in runs.values():
        if run.iteration in finished and not run.at_work:
            continue
        if (yield from _fill_slots(context, run, list(runs.values()), stopping, plan)):
            unfinished.add(run.iteration)
    schedule = schedule_of(context.service.spec.mode)
    stays_open = schedule is None or _awaits_nodes(context)
    ended = set(status.earlier_iterations if stays_open else runs) - unfinished - finished
    if ended:
        plan.edits.append(_finish_runs(context, ended))
    elif schedule is not None:
        # A run that only waits for retries yields to the next one.
        waiting = {run.iteration for run in runs.values() if run.delayed and run.delayed == run.at_work}
        plan_schedule(context, schedule, unfinished - waiting, plan)


def _awaits_nodes(context: PlanContext) -> bool:
    """Whether a scheduled run stays open for nodes that join or return later, as a global job's does.

    It does not while schedules are paused, or while the job is stopped by a constraint that no node meets.
    """
    is_due = context.is_global and not are_paused(context.view)
    return is_due and has_matching_node(context.service.spec, context.view.nodes)


def _plan_slot(
    context: PlanContext, run: _Run, key: SlotKey, tasks: list[pb.Task], plan: ReconcilePlan
) -> None:
    """Plans one slot of a job's run, and records in `run` whether the slot is active or abandoned."""
    if key in run.done:
        # The slot's other tasks were created while the completed task's node was unreachable.
        plan.edits.extend(stop(task.id, context.now) for task in tasks if is_desired_up(task))
        return
    slot = sort_slot(context, tasks)
    desired = slot.current or slot.outdated
    if not desired:
        if is_given_up(slot.tasks):
            run.given_up.add(key)
        return
    task = desired[0]
    completions = context.service.spec.mode.replicated_job.total_completions
    is_surplus = not context.is_global and len(run.done) + len(run.at_work) >= completions
    is_at_work = pb.TASK_STATE_STARTING <= task.status.state <= pb.TASK_STATE_RUNNING
    if is_surplus and not is_at_work:
        # A scheduled run continues through scaling down. Its running tasks may finish, but no others start.
        plan.edits.append(stop(task.id, context.now))
        return
    is_unreachable = context.node_fit(task) is NodeFit.LOST and not is_terminal(task.status.state)
    if is_unreachable and context.is_global and may_follow(task, slot.tasks):
        # A global task cannot move, and the next run need not wait for a node that may never return.
        return
    # The next run need not wait for a node that cannot run this task.
    (run.given_up if context.is_global and waits_for_node(task) else run.at_work).add(key)
    if key in run.at_work and _awaits_retry(task, context.now):
        run.delayed.add(key)
    if is_unreachable and not may_follow(task, slot.tasks):
        # The unreachable task may still complete, and must not be started again.
        return
    if not slot.current and task.status.state < pb.TASK_STATE_STARTING:
        # A run continues through an update, which may however fix what keeps a task from starting.
        plan.edits.append(replace(context, task, pb.REPLACEMENT_CAUSE_UPDATE))
        return
    _plan_timeout(context, task, plan)
    plan_slot(context, slot, plan)


def _plan_timeout(context: PlanContext, task: pb.Task, plan: ReconcilePlan) -> None:
    """Ends a task that is unfinished at its schedule's timeout, which counts from when the task was due.

    Like Kubernetes' activeDeadlineSeconds, that includes the wait for a node, the pull and the start.
    """
    limit_ns = job_of(context.service.spec.mode).schedule.timeout_ns
    if not limit_ns or not is_desired(task) or task.evicted or not start_is_due(task, context.now):
        return
    due_at = max(time_of(task.created_at), time_of(task.start_after))
    if has_elapsed(due_at, timedelta_from_ns(limit_ns), context.now, plan):
        plan.edits.append(_time_out(task.id, limit_ns, context.now))


@edit
def _time_out(tx: Transaction, task_id: str, limit_ns: int, now: datetime) -> None:
    """Evicts the task, so that its agent ends it as Failed. A task without an agent is Failed at once."""
    task = tx.get(pb.Task, task_id)
    if task is None or not is_desired(task):
        return
    with tx.edit(task) as changed:
        changed.evicted, changed.exceeded_timeout_ns = True, limit_ns
        if task.status.state < pb.TASK_STATE_ASSIGNED:
            error = ": ".join(filter(None, (describe_timeout(limit_ns), task.status.err)))
            changed.status.CopyFrom(pb.TaskStatus(state=pb.TASK_STATE_FAILED, message="failed", err=error))
            changed.status.timestamp.FromDatetime(now)


def _awaits_retry(task: pb.Task, now: datetime) -> bool:
    """Whether a desired task has failed, or waits for its restart delay."""
    return is_terminal(task.status.state) or (is_desired_ready(task) and not start_is_due(task, now))


def _fill_slots(
    context: PlanContext, run: _Run, runs: list[_Run], stopping: set[SlotKey], plan: ReconcilePlan
) -> Generator[None, None, bool]:
    """Plans tasks for open slots, up to the concurrency limit. Returns whether the run is unfinished.

    `runs` are the job's concurrent runs. Slots in `stopping` still have a stopping task, and get no task yet.
    """
    slots: Iterable[SlotKey]
    if context.is_global:
        slots, concurrent_runs = _fit_nodes(context), [run]
        left = capacity = sum(map(run.is_open, slots))
    else:
        # Runs at the same time have different slots.
        slots, concurrent_runs = ((context.service.id, number, "") for number in count(1)), runs
        job = context.service.spec.mode.replicated_job
        left = job.total_completions - len(run.done) - len(run.at_work) - len(run.given_up)
        capacity = job.max_concurrent - len(run.at_work | stopping)
    is_unfinished = left > 0 or bool(run.at_work)
    capacity = min(capacity, NEW_SLOTS_PER_PASS_MAX)
    for key in slots:
        if left <= 0 or capacity <= 0:
            break
        if all(other.is_open(key) for other in concurrent_runs):
            left -= 1
            if key not in stopping:
                capacity -= 1
                run.at_work.add(key)
                plan.edits.append(fill(context, key[1], key[2], (), run=run.iteration))
        yield
    return is_unfinished


def _fit_nodes(context: PlanContext) -> list[SlotKey]:
    """Returns a global job's slot keys: one for each node that takes tasks and meets the constraints."""
    constraints = context.service.spec.task_template.placement.constraints
    fit = (node for node in context.view.nodes if takes_tasks(node) and node_matches(constraints, node))
    return [(context.service.id, 0, node.id) for node in fit]


def _forget_slots(context: PlanContext, past: list[pb.Task], plan: ReconcilePlan) -> None:
    """Removes the history of slots that no run will have again, as after scaling down."""
    if context.is_global:
        remove_all(context, (task for task in past if context.view.nodes.get(task.node_id) is None), plan)
        return
    mode = context.service.spec.mode
    schedule = schedule_of(mode)
    # Runs at the same time use more slots than one run has.
    if schedule is None or schedule.concurrency != pb.SCHEDULE_CONCURRENCY_ALLOW:
        remove_all(
            context, (task for task in past if task.slot > mode.replicated_job.total_completions), plan
        )


@edit
def _finish_runs(tx: Transaction, context: PlanContext, ended: set[int]) -> None:
    """Records that these runs have ended, so that they get no more tasks."""
    service = unchanged_service(tx, context.service)
    if service is not None:
        left = [run for run in service.job_status.earlier_iterations if run not in ended]
        with tx.edit(service) as changed:
            changed.job_status.earlier_iterations[:] = left
            if service.job_status.job_iteration.index in ended:
                changed.job_status.finished_iteration = service.job_status.job_iteration.index


def _plan_node(view: Tables, node_id: str, _context_of: ContextOf, plan: ReconcilePlan) -> None:
    """Queues all global jobs, and the jobs that have an unfinished task on the node."""
    services_on_node = {
        task.service_id for task in view.tasks.find("node", node_id) if not is_terminal(task.status.state)
    }
    jobs = (service for service in view.services if is_job(service.spec.mode))
    plan.others.extend(job.id for job in jobs if job.id in services_on_node or mode_of(job) == "global_job")


JOBS = ServiceController(
    "jobs",
    ["replicated_job", "global_job"],
    lambda task: task.HasField("job_iteration"),
    _plan_job,
    _plan_node,
)
