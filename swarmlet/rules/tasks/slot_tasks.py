"""Derives the state of a slot, and the progress of its update, from the slot's tasks. Pure.

The orchestrator acts on `SlotTasks`. Previews, waiting commands, `status` and the dashboard only read it.
`waits` says what a task waits for.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from enum import Enum, auto
from functools import cached_property
from itertools import chain

from swarmlet.api import pb
from swarmlet.api.taskstate import (
    awaits_ports,
    ended_at,
    has_been_ready,
    has_completed,
    has_run,
    is_desired,
    is_desired_ready,
    is_desired_up,
    is_periodic,
    is_periodic_run,
    is_running,
    is_starting,
    is_terminal,
    ready_since,
)
from swarmlet.rules.tasks.restart_policy import crash_times, has_attempts_left, restarts_on_exit
from swarmlet.rules.tasks.stop_settings import grace_period_ns

_OWN_ENDS = (pb.TASK_STATE_COMPLETE, pb.TASK_STATE_FAILED, pb.TASK_STATE_REJECTED)

type Key = tuple[int, str]
"""The number of a replica, or the node of a global service's task."""
type Age = tuple[int, int, int, int, int, int, str]
type Predicate = Callable[[pb.Task], bool]


class Phase(Enum):
    """The state of a slot, derived from its tasks."""

    STARTING = auto()
    """Its task is on its way, or is about to be created."""
    RUNNING = auto()
    DONE = auto()
    """Its task has succeeded, and nothing is to follow it, or not before `SlotTasks.next_run`."""
    DELAYED = auto()
    """Its task waits until `Task.start_after`, for its restart delay."""
    BLOCKED = auto()
    """Its task waits for a node, an address or a dependency, which may never come."""
    GIVEN_UP = auto()
    """Its task has failed or was stopped, and the restart policy allows no further task."""


class Progress(Enum):
    """The stage that a slot has reached in a rolling update."""

    OUTDATED = auto()
    """A task of another revision serves in the slot."""
    IDLE = auto()
    """The slot is still at another revision, and none of its tasks serves."""
    CHANGING = auto()
    """Its new task has not been ready yet."""
    DONE = auto()


class SlotTasks:
    """The tasks of one slot at one moment, at least one. Without `is_outdated`, all are up to date."""

    def __init__(self, tasks: Sequence[pb.Task], is_outdated: Predicate = lambda _: False) -> None:
        self.tasks = sorted(tasks, key=age_order) if len(tasks) > 1 else list(tasks)
        """From the oldest to the newest."""
        self.current: list[pb.Task] = []
        """The tasks that are meant to run, and are up to date with the service."""
        self.outdated: list[pb.Task] = []
        """The tasks that are meant to run, but belong to another revision."""
        self._is_outdated = is_outdated
        for task in filter(is_desired_up, self.tasks):
            (self.outdated if is_outdated(task) else self.current).append(task)

    @property
    def newest(self) -> pb.Task:
        return self.tasks[-1]

    @cached_property
    def last(self) -> pb.Task:
        """The slot's current task: see `last_task`. After a failed release, that may not be the newest."""
        return last_task(self.tasks)

    @property
    def number(self) -> int:
        """The slot's replica number; 0 for a global service."""
        return self.newest.slot

    @property
    def is_taken(self) -> bool:
        """Whether the slot counts as a replica: it has a desired task, or may get no further task."""
        return bool(self.current or self.outdated) or is_given_up(self.tasks)

    @cached_property
    def task(self) -> pb.Task:
        """The task that represents the slot.

        That is a job's completed task, else the most advanced desired task, else the last task.
        """
        kept = [task for task in self.tasks if task.desired_state != pb.TASK_STATE_REMOVE] or self.tasks
        kept = sorted(kept, key=slot_order)
        completed, desired = list(filter(has_completed, kept)), list(filter(is_desired, kept))
        if all(map(is_desired_ready, desired)) and self._last_run and self.next_run:
            # The next task only waits for its restart delay, so the last run represents the slot.
            return self._last_run
        return max(reversed(completed or desired), key=lambda task: task.status.state, default=kept[-1])

    @cached_property
    def phase(self) -> Phase:
        """What the slot is doing. `waits.wait_of` gives the reason why its task does not run yet."""
        if is_running(self.task):
            return Phase.RUNNING
        if is_done(self.task) or (self.next_run and not self._last_run):
            return Phase.DONE
        if is_awaited(self.task):
            return awaited_phase(self.task)
        has_ended = is_terminal(self.task.status.state)
        return Phase.GIVEN_UP if has_ended and is_given_up(self.tasks) else Phase.STARTING

    @cached_property
    def awaited(self) -> pb.Task | None:
        """The newest task that is yet to start, even if another task of the slot runs."""
        return next(filter(is_awaited, reversed(self.tasks)), None)

    @cached_property
    def failures(self) -> list[pb.Task]:
        """The slot's tasks that failed, were rejected, or exited with 0 although they should keep running."""
        return list(filter(has_failed, self.tasks))

    @cached_property
    def overcome(self) -> set[str]:
        """The ids of the failed tasks after which another has served until it was stopped, as by a drain."""
        stopped = (task for task in self.tasks if task.status.state == pb.TASK_STATE_SHUTDOWN)
        recovery = max(map(slot_order, filter(has_been_ready, stopped)), default=None)
        return {task.id for task in self.failures if recovery and slot_order(task) < recovery}

    @cached_property
    def errors(self) -> list[pb.Task]:
        """The tasks that have an error message, and have ended or are no longer desired."""
        return [task for task in self.tasks if task.status.err and not is_desired(task)]

    @cached_property
    def has_lost_task(self) -> bool:
        """Whether a task ran when its node went down, and may still do so."""
        return any(map(is_lost, self.tasks))

    @cached_property
    def next_run(self) -> datetime | None:
        """When the next task starts, if the last succeeded and a long restart delay repeats it; else None."""
        last, task = self._last_run, self.awaited
        if last is None and task is not None and is_periodic(task) and task.HasField("start_after"):
            # The last run has left the history.
            return task.start_after.ToDatetime(UTC)
        if last is None or not is_periodic_run(last) or has_completed(last):
            return None
        return ended_at(last) + timedelta(microseconds=last.spec.restart_policy.delay_ns / 1000)

    @cached_property
    def _last_run(self) -> pb.Task | None:
        """The last task that has run or failed. One that lost its node while it waited does not count."""
        runs = (task for task in self.tasks if has_run(task) or ended_by_itself(task))
        return max(runs, key=slot_order, default=None)

    def evaluated(self) -> SlotTasks:
        """Fills the cached properties and returns self, so that thousands of slots can be read at once."""
        _ = self.phase, self.awaited, self.failures, self.errors, self.next_run
        return self

    @cached_property
    def recent(self) -> list[pb.Task]:
        """The tasks after the last outdated task. Earlier tasks may belong to an update long ago."""
        since = max((i + 1 for i, task in enumerate(self.tasks) if self._is_outdated(task)), default=0)
        return self.tasks[since:]

    @property
    def survivors(self) -> list[pb.Task]:
        """The slot's last task, if it is up to date but older than a failed release that it outlasted."""
        return [] if self.recent or self._is_outdated(self.last) else [self.last]

    @property
    def is_replaced(self) -> bool:
        """Whether the slot has had a task of another revision."""
        return len(self.recent) < len(self.tasks)

    def attempts(self, is_viable: Predicate = is_desired) -> list[pb.Task]:
        """Returns the tasks that show whether the current revision works in this slot.

        `is_viable` says whether a task runs, or can run.
        """
        # The task that serves may be older, if an update was reverted before the new task took over.
        tasks = [*self.recent, *self.current[:1]]
        if any(is_viable(old) and old.status.state >= pb.TASK_STATE_STARTING for old in self.outdated):
            # A new task that lost its node before it took over has not changed the slot.
            return [task for task in tasks if ended_by_itself(task) or (is_desired(task) and is_viable(task))]
        return tasks

    def progress(self, is_viable: Predicate = is_desired) -> Progress:
        """Returns the slot's stage in the update. `is_viable` says whether a task runs, or can run.

        Before the slot has a new task, it is OUTDATED if an old task serves, else IDLE. It is then CHANGING
        until a new task has become ready or has failed to, and DONE after that.
        """
        if self.current:
            is_changing = self.is_replaced and not any(map(reached_running_at, self.attempts(is_viable)))
            return Progress.CHANGING if is_changing else Progress.DONE
        if not self.outdated:
            return Progress.IDLE if self._is_outdated(self.last) else Progress.DONE
        old = self.outdated[0]
        serves = is_running(old) and not awaits_ports(old) and is_viable(old)
        return Progress.OUTDATED if serves else Progress.IDLE


def group_slots(tasks: Iterable[pb.Task], is_outdated: Predicate = lambda _: False) -> list[SlotTasks]:
    """Sorts tasks into their slots, by service and number. One-off tasks have none."""
    slots: dict[tuple[str, Key], list[pb.Task]] = {}
    for task in tasks:
        if not task.one_off and task.desired_state != pb.TASK_STATE_REMOVE:
            slots.setdefault((task.service_id, slot_of(task)), []).append(task)
    return [SlotTasks(slots[key], is_outdated) for key in sorted(slots)]


def slot_of(task: pb.Task) -> Key:
    """Returns the key of the task's slot: (replica number, ""), or (0, node id) for a global task."""
    return (task.slot, "" if task.slot else task.node_id)


def age_order(task: pb.Task) -> Age:
    """Returns a sort key that orders the tasks of a slot from the oldest to the newest.

    The rollout, the revision, the job iteration and the sequence come before the creation time. They are
    counters, whereas a clock may be set back, or differ from the previous leader's clock.
    """
    created = task.created_at
    counted = (task.rollout, task.spec_version.index, task.job_iteration.index, task.sequence)
    return (*counted, created.seconds, created.nanos, task.id)


def slot_order(task: pb.Task) -> tuple[int, Age]:
    """Returns a sort key that orders the tasks of one slot as they have succeeded each other.

    Unlike in `age_order`, a task comes after the successors that failed to replace it, because the
    orchestrator then renumbers it (`manager.orchestrator.kept_tasks`).
    """
    return task.sequence, age_order(task)


def last_task(slot: Sequence[pb.Task]) -> pb.Task:
    """Returns a slot's current task: the one that has the slot, is taking it over, or had it last."""
    if len(slot) == 1:
        return slot[0]
    # A stand-in is being removed if the task that it replaced has returned.
    return max(slot, key=lambda task: (task.desired_state != pb.TASK_STATE_REMOVE, slot_order(task)))


def successors_of(task: pb.Task, slot: Iterable[pb.Task]) -> list[pb.Task]:
    """Returns the tasks that follow `task` in its slot, in order."""
    position = slot_order(task)
    return sorted((other for other in slot if slot_order(other) > position), key=slot_order)


def is_awaited(task: pb.Task) -> bool:
    """Whether the task is wanted, and has not been ready yet."""
    return is_desired(task) and is_starting(task)


def awaited_phase(task: pb.Task) -> Phase:
    """Returns whether a task that `is_awaited` is BLOCKED, DELAYED or STARTING."""
    if waits_for_node(task) or (is_desired_ready(task) and task.awaited_service):
        return Phase.BLOCKED
    return Phase.DELAYED if is_desired_ready(task) and task.HasField("start_after") else Phase.STARTING


def waits_for_node(task: pb.Task) -> bool:
    """Whether the task is unassigned and has an error, as when no node or address was found for it."""
    return task.status.state < pb.TASK_STATE_ASSIGNED and bool(task.status.err)


def lifetime_seconds(task: pb.Task, now: datetime) -> float:
    """Returns how long a task with `running_since` has run, until now or until its end."""
    until = ended_at(task) if is_terminal(task.status.state) else now
    return (until - task.running_since.ToDatetime(UTC)).total_seconds()


def is_done(task: pb.Task) -> bool:
    """Whether the task has completed, and is either not restarted or repeated only after a long delay."""
    is_final = (
        task.HasField("job_iteration") or task.spec.restart_policy.condition != pb.RESTART_CONDITION_ANY
    )
    return is_periodic_run(task) or (is_final and task.status.state == pb.TASK_STATE_COMPLETE)


def has_failed(task: pb.Task) -> bool:
    """Whether the task failed, was rejected, or exited with 0 although it should keep running."""
    return task.status.state in _OWN_ENDS and not is_done(task)


def last_success(slot: Iterable[pb.Task]) -> pb.Task | None:
    """Returns the last task that has completed in a job's slot, in any run."""
    return max(filter(has_completed, slot), key=slot_order, default=None)


def first_failure(slot: Sequence[pb.Task]) -> pb.Task | None:
    """Returns the first task that has failed in a job's slot since its last success, in any run."""
    success = last_success(slot)
    later = slot if success is None else successors_of(success, slot)
    return min(filter(has_failed, later), key=slot_order, default=None)


def has_closed_ports(task: pb.Task) -> bool:
    """Whether the task's node reports expected ports that the task has not opened."""
    return bool(task.status.closed_ports.ports)


def is_lost(task: pb.Task) -> bool:
    """Whether the task was running when its node missed its heartbeats, and has not been reported since."""
    return task.status.state == pb.TASK_STATE_RUNNING and task.HasField("node_lost_at")


def ended_by_itself(task: pb.Task) -> bool:
    """Whether the task ended without being told to, and without losing its node or its engine."""
    return task.status.state in _OWN_ENDS and not task.status.interrupted


def is_attempt(task: pb.Task) -> bool:
    """Whether the task's end counts towards the restart policy's `max_attempts`."""
    return ended_by_itself(task) and not task.started_without


def reached_running_at(task: pb.Task) -> datetime | None:
    """Returns when the task was first ready, or failed to become so; else None.

    A task that was stopped before it was ready, as by a drain, has shown nothing about its revision.
    """
    if task.status.state < pb.TASK_STATE_RUNNING:
        return None
    if awaits_ports(task):
        return task.updated_at.ToDatetime(UTC) if task.status.not_ready.is_overdue else None
    if task.HasField("running_since") and has_been_ready(task):
        return ready_since(task).ToDatetime(UTC)
    return ended_at(task) if task.status.state == pb.TASK_STATE_RUNNING or ended_by_itself(task) else None


def is_given_up(slot: Sequence[pb.Task]) -> bool:
    """Whether the slot of these tasks is empty because the restart policy allows no further task."""
    if not slot or any(map(is_desired_up, slot)):
        return False
    last = last_task(slot)
    return last.desired_state == pb.TASK_STATE_SHUTDOWN and not may_follow(last, slot)


def may_follow(ended: pb.Task, slot: Sequence[pb.Task]) -> bool:
    """Whether the restart policy allows another task after `ended`; `slot` are all tasks of its slot.

    Depends only on the tasks, not on the current time.
    """
    policy = ended.spec.restart_policy
    if policy.condition == pb.RESTART_CONDITION_NONE:
        # Swarmlet itself has ended it, if the probe was the cause.
        return ended.status.ended_after_probe
    if not ended_by_itself(ended):
        return True
    if ended.exceeded_timeout_ns:
        return False
    if not restarts_on_exit(policy, has_succeeded=ended.status.state == pb.TASK_STATE_COMPLETE):
        return False
    attempts = chain(earlier_attempts(ended, slot), crash_times(ended))
    return not is_attempt(ended) or has_attempts_left(policy, attempts, ended_at(ended))


def earlier_attempts(task: pb.Task, slot: Iterable[pb.Task]) -> Iterator[datetime]:
    """Yields when the slot's earlier tasks of this revision ended in a way that counts as an attempt."""
    for other in slot:
        if other.spec_version == task.spec_version and age_order(other) < age_order(task):
            yield from () if other.started_without else crash_times(other)
            if is_attempt(other):
                yield ended_at(other)


def grace_of(task: pb.Task) -> float:
    """Returns the task's stop grace period in seconds."""
    return grace_period_ns(task) / 1e9
