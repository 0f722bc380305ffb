"""Counts a service's slots by state, and finds the reason why tasks are missing. Pure."""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.taskcause import cause_of
from swarmlet.api.taskstate import (
    has_been_ready,
    has_completed,
    in_state_since,
    is_desired_up,
    is_running,
    is_server,
)
from swarmlet.monitoring.rows import Row, seconds
from swarmlet.placement.filters import VOLUME
from swarmlet.rules.data.volumes import volume_names
from swarmlet.rules.services.dependencies import awaited_service_of
from swarmlet.rules.tasks.crash_loops import early_exits
from swarmlet.rules.tasks.slot_tasks import Phase, SlotTasks, is_lost
from swarmlet.rules.tasks.task_errors import never_started, was_interrupted

START_SECONDS: Final = 30.0
"""How long a task may take to start before that counts as a problem."""
FAILURE_SECONDS: Final = 300.0
"""How long a task's failure counts as a problem of a service that runs again."""
RECOVERY_SECONDS: Final = 10.0
"""By how much a task must outlast the one before it to end a crash loop."""


@dataclass
class Health:
    """A service's slots, counted; part of its row."""

    wanted: int = 0
    running: int = 0
    completed: int = 0
    """Slots that are done: of a job, of a service that runs once, or of a periodic command for now."""
    starting: int = 0
    not_ready: int = 0
    """Slots that count as running, but whose newest task has not been ready yet."""
    awaits_port_long: bool = False
    """Whether such a task has awaited a port for so long that users are told how to end the wait."""
    port_activity: str = ""
    """What its running tasks do not serve, while that is not a problem yet."""
    draining_nodes: list[str] = field(default_factory=list)
    """The hostnames of the drained nodes on which a task has yet to end."""
    failed: int = 0
    """Failures within FAILURE_SECONDS of tasks with the present spec. A power loss counts only for jobs."""
    crash_looping: int = 0
    """Slots that count as running, but only between two crashes, as far as is known."""
    reason: str = ""
    """The full reason why the last task that should run does not."""
    reason_task: str = ""
    reason_state: str = ""
    """The state of that task."""
    reason_at: float = 0
    failing_since: float = 0
    """The first of the failures that have followed each other until now, as far as tasks are remembered."""
    waiting_since: float = 0
    """When the oldest task that does not run yet was created; 0 if there is none."""
    unplaced: int = 0
    """Tasks that wait for a node."""
    placed_since_update: bool = False
    """Whether a task that was created since the last update began has got a node."""
    lost: int = 0
    """Slots whose only task that may run is on a node that is down, and has no successor on another."""
    waits_for_data: bool = False
    """Whether a task waits because of its volumes."""
    inactive_nodes: set[str] = field(default_factory=set)
    """The hostnames of the drained or paused nodes that such tasks wait for."""
    given_up: int = 0
    """Slots that their restart policy leaves empty."""
    dependency: str = ""
    """The name of a service that a task waits for."""
    is_serving: bool = False
    """Whether a task runs that has been ready."""
    has_outage: bool = False
    """Whether a slot without such a task has had one. A first start is no outage."""
    lost_since: float = 0
    """When the first of these slots lost its task with a node, even if that is back; 0 if none has."""
    was_interrupted: bool = False
    """Whether `reason` is about the task's host or engine, such as a power loss, not about its program."""
    never_started: bool = False
    """Whether the task with that reason has ended before its container could start."""
    lacks_previous_objects: bool = False
    """Whether a secret, config or network of the previous spec was removed, so that a rollback would fail."""

    @property
    def is_short(self) -> bool:
        return self.running + self.completed < self.wanted

    @property
    def runs_only_between_crashes(self) -> bool:
        return 0 < self.running == self.crash_looping

    @property
    def short_since(self) -> float:
        """When the tasks that are missing began to be so; 0 if that is not known."""
        return min(filter(None, (self.lost_since, self.failing_since, self.waiting_since)), default=0)

    def row(self) -> Row:
        """Returns the fields that the dashboard shows."""
        return {
            "wanted": self.wanted,
            "running": self.running,
            "completed": self.completed,
            "starting": self.starting,
            "failed": self.failed,
            "reason": self.reason,
            "reasonTask": self.reason_task,
            "reasonAt": self.reason_at,
        }


def health_of(
    service: Row,
    slots: Collection[SlotTasks],
    now: float,
    move_ends: Mapping[str, float] | None = None,
    is_eligible: Callable[[str], bool] = lambda _: True,
) -> Health:
    """Counts the service's slots by state, and finds why tasks are missing. For a job: in its newest run.

    `move_ends` maps the names of volumes to the times at which their moves ended. `is_eligible` says
    whether a global service should have a task on the node with an id.
    """
    health, is_job = Health(), service["iteration"] is not None
    if is_job:
        slots = [slot for slot in slots if slot.newest.job_iteration.index == service["iteration"]]
    failures: list[pb.Task] = []
    explaining: list[pb.Task] = []
    for slot in slots:
        if slot.phase is Phase.RUNNING and not (slot.awaited or slot.failures or slot.errors):
            # Nearly all are like this.
            health.running += 1
            health.wanted += 1
            health.is_serving = True
            continue
        is_completed = _is_completed(slot, now)
        health.running += slot.phase is Phase.RUNNING
        health.not_ready += slot.phase is Phase.RUNNING and slot.awaited is not None
        health.awaits_port_long |= slot.awaited is not None and slot.awaited.status.not_ready.is_slow
        health.completed += is_completed
        has_ended = slot.phase in (Phase.GIVEN_UP, Phase.DONE) and slot.is_taken
        is_missed = bool(slot.failures) if is_job else has_ended and is_eligible(slot.task.node_id)
        health.wanted += is_completed or bool(slot.current) or is_missed
        health.given_up += slot.phase is Phase.GIVEN_UP and not is_job
        is_replaced = slot.awaited is not None and bool(slot.awaited.node_id)
        health.lost += slot.phase is not Phase.RUNNING and slot.has_lost_task and not is_replaced
        if not is_completed:
            _note_outage(health, slot)
        if slot.awaited is not None and _count_awaited(health, slot.awaited, now, move_ends or {}):
            explaining.append(slot.awaited)
        if is_completed and not is_job and slot.next_run is None:
            # It has succeeded in the end, so its failed attempts are no news.
            continue
        # A task that the probe has ended is replaced at once, and without a probe.
        past = _past_failures(slot) | {task.id for task in slot.tasks if task.status.ended_after_probe}
        failed = (task for task in failed_tasks(slot) if task.id not in past)
        present = [task for task in failed if task.spec_version.index == service["version"]]
        failures += present
        health.crash_looping += _is_between_crashes(slot, present, now)
        # A lost node has its own problem, and the replacement has its time to start.
        errors = (
            task
            for task in slot.errors
            if task.id not in past and (slot.awaited is None or not is_lost(task))
        )
        explaining += (
            task for task in errors if task.spec_version.index == service["version"] or is_desired_up(task)
        )
    own_failures = (task for task in failures if is_job or not was_interrupted(task))
    health.failed = sum(now - since_of(task) < FAILURE_SECONDS for task in own_failures)
    last = max((task for task in reversed(explaining) if task.status.err), key=since_of, default=None)
    # Otherwise the service ran well in between.
    if last is not None and health.waiting_since - since_of(last) <= FAILURE_SECONDS:
        health.reason, health.reason_at = last.status.err, since_of(last)
        health.reason_task, health.reason_state = last.id, word_of(pb.TaskState, last.status.state)
        health.was_interrupted, health.never_started = was_interrupted(last), never_started(last)
    health.failing_since = _first_in_a_row(map(since_of, failures), health.reason_at)
    if health.unplaced:
        placed = (task for slot in slots for task in slot.tasks if task.node_id)
        health.placed_since_update = any(task.rollout >= service["lastUpdate"]["number"] for task in placed)
    if service["replicas"] is not None:
        health.wanted = service["replicas"]
    return health


def failed_tasks(slot: SlotTasks) -> list[pb.Task]:
    """Returns the slot's failures, except exits with status 0: some programs exit so to be restarted."""
    return [task for task in slot.failures if task.status.state != pb.TASK_STATE_COMPLETE]


def since_of(task: pb.Task) -> float:
    """Returns when the task entered its current state, in seconds since the epoch."""
    return seconds(in_state_since(task))


def _is_completed(slot: SlotTasks, now: float) -> bool:
    """Whether the slot needs no running task: it is done, or its next periodic run is not overdue."""
    if slot.next_run is not None:
        return now < slot.next_run.timestamp() + START_SECONDS
    # The clients of a server miss it, however it has ended.
    return slot.phase is Phase.DONE and (has_completed(slot.task) or not is_server(slot.task))


def _is_between_crashes(slot: SlotTasks, failures: Iterable[pb.Task], now: float) -> bool:
    """Whether the slot runs again after repeated crashes, but not yet for longer than the last time."""
    lifetimes = early_exits(
        (task for task in failures if now - since_of(task) < FAILURE_SECONDS), 0, math.inf
    )
    if slot.phase is not Phase.RUNNING or len(lifetimes) < 2:
        return False
    started_at = min(map(since_of, filter(is_running, slot.tasks)), default=0)
    return now - started_at < lifetimes[-1] + RECOVERY_SECONDS


def _past_failures(slot: SlotTasks) -> set[str]:
    """Returns the ids of the slot's tasks whose failures have been overcome.

    That is so once a later task has served until it was stopped. For a task that its host has ended, it is
    enough that a later one has served.
    """
    last_served = max((index for index, task in enumerate(slot.tasks) if has_been_ready(task)), default=0)
    return slot.overcome | {task.id for task in slot.tasks[:last_served] if was_interrupted(task)}


def _note_outage(health: Health, slot: SlotTasks) -> None:
    """Records in `health` that the slot is serving, or that it has an outage after having served."""
    served = [
        task for task in slot.tasks if has_been_ready(task) and task.desired_state != pb.TASK_STATE_REMOVE
    ]
    if any(map(is_running, served)):
        health.is_serving = True
    elif served and slot.is_taken:
        health.has_outage = True
        if lost_at := seconds(served[-1].node_lost_at):
            health.lost_since = min(health.lost_since or lost_at, lost_at)


def _count_awaited(health: Health, task: pb.Task, now: float, move_ends: Mapping[str, float]) -> bool:
    """Counts a task that is not running or ready yet in `health`; False while it awaits a volume's move."""
    moves = [move_ends.get(name, 0) for name in volume_names(task)] if move_ends else []
    due_at = max([seconds(task.created_at), *moves])
    health.starting += 1
    health.dependency = health.dependency or awaited_service_of(task)
    health.waiting_since = min(health.waiting_since or now, due_at)
    if not task.node_id:
        health.unplaced += 1
        health.waits_for_data |= task.status.pending_reason == VOLUME
        health.inactive_nodes.update(filter(None, [cause_of(task.status).inactive_node]))
    return due_at != math.inf


def _first_in_a_row(failures: Iterable[float], last: float) -> float:
    """Returns when the streak of failures that ends at `last` began. A pause of FAILURE_SECONDS ends one."""
    first = last
    for earlier in sorted(failures, reverse=True):
        if 0 < first - earlier < FAILURE_SECONDS:
            first = earlier
    return first
