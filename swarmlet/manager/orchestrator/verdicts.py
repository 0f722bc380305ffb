"""The leader's verdicts: on each task of an update, and on the rollout as a whole.

A task belongs to the rollout that it names. While that rollout replaces tasks, the task is judged healthy or
failed, and the verdict is stored. A failure is final, whereas a healthy task can still fail by a crash. When
no update is left to run, `rules.rollouts.outcome` ends the rollout.
"""

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.jobs import schedule_of
from swarmlet.api.taskstate import (
    ended_at,
    has_been_ready,
    is_desired,
    is_ready,
    is_running,
    is_terminal,
    ready_since,
)
from swarmlet.manager.orchestrator.actions import Wait, carry_out, wait_for
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.stand_ins import absent_tasks
from swarmlet.manager.orchestrator.tasks import is_over, time_of, unchanged_service
from swarmlet.manager.reconcile import Edit, ReconcilePlan, edit, patch
from swarmlet.placement.overlap import STAND_IN_DELAY
from swarmlet.rules.rollouts.outcome import judged_rollout
from swarmlet.rules.rollouts.records import OPEN, first_continued
from swarmlet.rules.rollouts.replicas import ROLLING
from swarmlet.rules.services.readiness import is_overdue
from swarmlet.rules.tasks.restart_policy import crash_times
from swarmlet.rules.tasks.slot_tasks import ended_by_itself, reached_running_at, waits_for_node
from swarmlet.rules.tasks.waits import NO_NODE_SECONDS
from swarmlet.store.rollouts import replica_reader
from swarmlet.store.transaction import Transaction
from swarmlet.util.quantities import format_duration

NO_NODE_MAX = timedelta(seconds=NO_NODE_SECONDS)
_PORT_POLL = timedelta(seconds=1)
"""How often to look at tasks that have yet to listen. What they listen on queues no plan."""


def adoptions(context: PlanContext, tasks: Iterable[pb.Task]) -> list[Edit]:
    """Returns the edits that give a resumed rollout the live tasks of the paused one, to judge them afresh.

    The tasks that have ended stay behind: the user who resumed the update knew what had failed. Canaries
    belong to each rollout that is held at them.
    """
    rollout = context.rollout
    if not (context.is_updating and (rollout.adopts_tasks or context.is_held_back)):
        return []
    first_spec_version = 0 if context.is_held_back else rollout.first_spec_version
    others = (task for task in tasks if is_desired(task) and not context.owns(task))
    return [
        patch(task, is_desired, rollout=rollout.number, verdict=None, adopted_at=context.now)
        for task in others
        if task.spec_version.index >= first_spec_version and not context.revision.is_outdated(task)
    ]


def verdict_edit(context: PlanContext, task: pb.Task, *, has_failed: bool) -> Edit | None:
    """Returns the edit that stores the verdict on a task of the rollout; None if there is no new one."""
    if has_failed:
        verdict = pb.VERDICT_FAILED
    elif not task.verdict and not waits_to_stay_up(context, [task], context.monitor):
        verdict = pb.VERDICT_HEALTHY
    else:
        return None
    return None if verdict == task.verdict else patch(task, context.owns, verdict=verdict)


def fails_update(context: PlanContext, task: pb.Task) -> bool:
    """Whether a task of the rollout that has had a node counts as one of the update's failures."""
    if task.verdict == pb.VERDICT_FAILED or is_overdue(task, context.service):
        return True
    ready_at = time_of(ready_since(task))
    # Canaries are monitored for as long as the update is held.
    is_always_counted = context.is_held_back or context.counts_all_crashes
    crashes = [crashed_at for crashed_at in crash_times(task) if crashed_at >= time_of(task.adopted_at)]
    if task.evicted and not is_terminal(task.status.state):
        # An evicted task fails only after it has drained and stopped. The update must not continue meanwhile.
        crashes.append(time_of(task.updated_at))
    if any(is_always_counted or crashed_at - ready_at <= context.monitor for crashed_at in crashes):
        return True
    if not ended_by_itself(task) or context.is_done(task):
        return False
    if context.is_held_back or not has_been_ready(task):
        return True
    is_crash = task.status.state == pb.TASK_STATE_FAILED
    return (is_crash and is_always_counted) or ended_at(task) - ready_at <= context.monitor


def has_no_node(context: PlanContext, task: pb.Task) -> bool:
    """Whether the new task has waited long enough for a node, or for an address."""
    return waits_for_node(task) and is_over(no_node_until(context, task), NO_NODE_MAX, context.now)


def no_node_until(context: PlanContext, task: pb.Task) -> datetime:
    """Returns the deadline after which a task without a node counts as a failure of the update."""
    # The scheduler does not look for a node while the task waits for one that may return.
    held = (time_of(absent.node_lost_at) + STAND_IN_DELAY for absent in absent_tasks(context.view, task))
    return max(time_of(task.created_at), time_of(task.adopted_at), *held) + NO_NODE_MAX


def waits_to_stay_up(context: PlanContext, tasks: Iterable[pb.Task], duration: timedelta) -> list[Wait]:
    """Returns no waits once one of the tasks was ready for the duration, or has completed."""
    waits = [Wait()]
    for task in tasks:
        if task.verdict == pb.VERDICT_HEALTHY or context.is_done(task):
            return []
        since = reached_running_at(task)
        if since and ended_by_itself(task) and ended_at(task) - since > duration:
            return []
        if since and is_ready(task) and context.is_viable(task):
            wait = wait_for(keep_running(duration), since, duration, context.now)
            wait = wait or context.wait_for_report(task, since + duration)
            if wait is None:
                return []
            waits.append(wait)
    return waits


def keep_running(duration: timedelta) -> str:
    """Returns the sentence for a wait until new tasks have run for the duration."""
    duration_ns = duration // timedelta(microseconds=1) * 1000
    return f"The new tasks must keep running for {format_duration(duration_ns)}."


def plan_outcome(context: PlanContext, plan: ReconcilePlan) -> Iterator[None]:
    """Plans to end the service's rollout if its replicas allow a verdict. Yields where it may pause."""
    service, rollout = context.service, context.rollout
    if rollout.state != pb.ROLLOUT_STATE_RUNNING or service.update_status.state in ROLLING:
        return
    tasks = context.view.tasks.find("service", service.id)
    if wait := _plain_wait(context, tasks):
        carry_out([wait], plan)
        return
    reader = replica_reader(context.view, service, tasks, context.now)
    yield from reader.steps()
    replicas = reader.replicas
    judged = judged_rollout(replicas, tasks, context.view.nodes.get, context.now)
    if replicas.left_seconds:
        plan.requeue_at(context.now + timedelta(seconds=replicas.left_seconds, microseconds=1))
    if judged.wait or any(is_running(slot.task) and not slot.is_serving for slot in replicas.slots.values()):
        plan.requeue_at(context.now + _PORT_POLL)
    if judged == rollout:
        return
    settled_tasks = (slot.task for slot in replicas.slots.values() if slot.is_settled)
    if judged.state not in OPEN and plan.edits:
        # The tasks that were judged are about to change.
        plan.requeue_at(context.now)
    elif judged.state == pb.ROLLOUT_STATE_SUCCEEDED and (wait := _wait_for_evidence(context, settled_tasks)):
        carry_out([wait], plan)
    else:
        plan.edits.append(_store_outcome(context, judged))


def _plain_wait(context: PlanContext, tasks: list[pb.Task]) -> Wait | None:
    """Returns what tasks wait for if none has ended or has an error; None if the slots have to be read.

    That spares a large new service the reading of all slots at each change.
    """
    is_plain = not context.rollout.has_updated and schedule_of(context.service.spec.mode) is None
    if not is_plain or any(task.status.err or is_terminal(task.status.state) for task in tasks):
        return None
    desired = [context.clock.task(task) for task in tasks if is_desired(task)]
    if not all(map(is_running, desired)):
        return Wait()
    newest = max((task for task in desired if not task.verdict), key=_start_ns, default=pb.Task())
    wait = wait_for("", time_of(newest.running_since), context.monitor, context.now)
    return wait or _wait_for_evidence(context, desired)


def _wait_for_evidence(context: PlanContext, tasks: Iterable[pb.Task]) -> Wait | None:
    """Returns the wait for a node to show that the rollout's task there has outlasted the monitor time."""
    first_number = first_continued(context.service)
    unproven = (
        task for task in tasks if is_running(task) and task.rollout >= first_number and not task.verdict
    )
    newest_by_node = {task.node_id: task for task in sorted(unproven, key=_start_ns)}
    # All nodes are asked at once.
    waits = [
        context.wait_for_report(task, time_of(task.running_since) + context.monitor)
        for task in newest_by_node.values()
    ]
    return next(filter(None, waits), None)


def _start_ns(task: pb.Task) -> int:
    return task.running_since.ToNanoseconds()


@edit
def _store_outcome(tx: Transaction, context: PlanContext, judged: pb.Rollout) -> None:
    """Stores the judged rollout, unless the service or its rollout has changed since the plan."""
    service = unchanged_service(tx, context.service)
    if service is not None and service.rollouts[-1] == context.rollout:
        with tx.edit(service) as changed:
            changed.rollouts[-1].CopyFrom(judged)
