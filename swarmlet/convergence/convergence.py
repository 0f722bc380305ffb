"""Follows the rollout that a command or a page waits for, and puts the leader's verdict into words.

Free of I/O. Pass the events of the Watch stream to `Convergence.take`, then call `evaluate`. Whether the
rollout has succeeded is read from its record. While it runs, only the caller's timeout (`deadline`) can end
the wait.
"""

import math
from collections.abc import Callable, Mapping

from swarmlet.api import pb
from swarmlet.api.jobs import schedule_of
from swarmlet.api.taskstate import is_running
from swarmlet.api.updatestate import cannot_roll_back, is_rolling_back
from swarmlet.convergence.deadline import Deadline
from swarmlet.convergence.goal import Goal
from swarmlet.convergence.nodes import ListedNodes
from swarmlet.convergence.results import CannotAwait, ConvergenceStatus, GaveUp, NotConverged
from swarmlet.convergence.stopwatch import RunningTimes
from swarmlet.convergence.timeout import WaitTimeout
from swarmlet.rules.rollouts.records import OPEN, ROLLBACKS, newest_rollout
from swarmlet.rules.rollouts.replicas import (
    ReplicaReader,
    Slot,
    hostname_of,
    is_end_awaited,
    name_of,
    waits_for_user,
)
from swarmlet.rules.rollouts.takeover import has_earlier_leader, is_recorded
from swarmlet.rules.services.budget import allows_no_stop, describe_wait
from swarmlet.rules.services.revision import has_steps_due, is_unseen
from swarmlet.rules.tasks.slot_tasks import Key, age_order, grace_of, has_failed, is_awaited, slot_of
from swarmlet.rules.tasks.task_errors import never_started, state_of
from swarmlet.rules.tasks.waits import Stopping, stopping_tasks, wait_of

OLD_TASKS_SECONDS = 30.0
"""How long old tasks are awaited once the new ones serve, unless the user has given a timeout."""
LEADER_CHECK_SECONDS = 10.0
"""How often a long wait checks that leadership has not passed to a release without rollouts."""


class Convergence:
    """Tracks one service's state from watch events, until the rollout of a `Goal` has ended.

    `nodes` returns the nodes by id, when the service's tasks depend on them.
    """

    def __init__(self, goal: Goal, timeout: WaitTimeout, nodes: Callable[[], Mapping[str, pb.Node]]) -> None:
        self.service_id = goal.service.id
        self.goal = goal
        self.times = RunningTimes()
        self.rollout = pb.Rollout(number=goal.rollout_in(goal.service) if is_recorded(goal.service) else 0)
        """The awaited rollout, as last seen."""
        self.rollback: pb.Rollout | None = None
        """The rollback that has followed it."""
        self.has_passed_steps = False
        """Whether the rollout was seen to get beyond its pre_start steps."""
        self._timeout = timeout
        self._deadline = Deadline(timeout, self._step_of)
        self._nodes = ListedNodes(nodes)
        self._service: pb.Service | None = None
        self._tasks: dict[str, pb.Task] = {}
        self._stopping: Stopping = {}
        self._leader_checked_at: float | None = None
        self._stopping_since: float | None = None
        self._outdated_slots: set[Key] = set()
        """The slots in which a task from before the change was seen to run."""

    @property
    def is_known(self) -> bool:
        """Whether the watch has delivered the service at the version that the command wrote, or later."""
        return self._service is not None and self._service.version.index >= self.goal.service.version.index

    @property
    def has_failed(self) -> bool:
        """Whether the update was paused, or is being rolled back."""
        return self.rollback is not None or self.rollout.state == pb.ROLLOUT_STATE_PAUSED

    @property
    def is_rolled_back(self) -> bool:
        """Whether a rollback has followed the rollout, and has replaced its tasks."""
        state = (self._service or self.goal.service).update_status.state
        return self.rollback is not None and state == pb.UPDATE_STATE_ROLLBACK_COMPLETED

    @property
    def name(self) -> str:
        """The service's name, or its id if the name is not known."""
        return (self._service or self.goal.service).spec.name or self.service_id

    @property
    def rollback_spec(self) -> pb.ServiceSpec | None:
        """The spec that the service returns to, if the change is a rollback or has caused one."""
        if self.rollback is not None and self._service is not None:
            return self._service.spec
        return self.goal.service.spec if is_rolling_back(self.goal.service) else None

    def failed_task(self) -> pb.Task | None:
        """Returns the newest task of the change that has failed, and whose log may show why."""
        first_version = self.rollout.first_spec_version
        tasks = (task for task in self._tasks.values() if task.spec_version.index >= first_version)
        failed = filter(_has_failed_with_log, tasks)
        return max(failed, key=lambda task: (not task.status.interrupted, age_order(task)), default=None)

    def replaced(self, status: ConvergenceStatus) -> list[Slot]:
        """Returns the slots in which a task of the change, or of its rollback, has taken over."""
        slots = (slot for key, slot in status.slots.items() if key in self._outdated_slots and slot.is_up)
        return [
            slot for slot in slots if slot.task.spec_version.index >= self.goal.service.spec_version.index
        ]

    def take(self, event: pb.WatchEvent) -> None:
        """Applies a watch event, unless it is another service's.

        Raises NotConverged if the service was removed.
        """
        is_gone = event.kind == pb.CHANGE_KIND_DELETE
        match event.object.WhichOneof("object"):
            case "task" if event.object.task.service_id == self.service_id and not event.object.task.one_off:
                task = event.object.task
                if is_gone:
                    self._tasks.pop(task.id, None)
                    return
                self._tasks[task.id] = task
                self.times.observe(task)
                if is_running(task) and task.spec_version.index < self.goal.service.spec_version.index:
                    self._outdated_slots.add(slot_of(task))
            case "service" if event.object.service.id == self.service_id:
                if is_gone:
                    raise NotConverged(f"service {self.name} was removed")
                self._service = event.object.service

    def forget(self) -> None:
        """Forgets the service and its tasks.

        Call it before a new snapshot, which contains every object that still exists.
        """
        self._tasks.clear()
        self._service = None

    def lets_dependents_start(self, status: ConvergenceStatus) -> bool:
        """Whether dependents may start: the tasks are healthy or complete, and no update has failed."""
        # Services are stopped in reverse order, each when the one before it has ended.
        is_up = status.all_up and bool(status.total or not status.stopping)
        return (status.is_over or is_up) and self.rollout.state in (*OPEN, pb.ROLLOUT_STATE_SUCCEEDED)

    def evaluate(self, now: float) -> ConvergenceStatus:
        """How far the rollout is at this monotonic time. Raises NotConverged at a failure or timeout."""
        service = self._service
        assert service is not None
        self._check_leader(service, now)
        if not is_recorded(service):
            # The new leader is about to derive it.
            return ConvergenceStatus(service, is_before_start=True)
        self._read_record(service)
        is_replaced = self.rollback is not None or self.rollout.state == pb.ROLLOUT_STATE_SUPERSEDED
        self.has_passed_steps |= not (is_replaced or has_steps_due(service))
        self._check_record(service)
        is_over = self.rollout.state in (pb.ROLLOUT_STATE_SUCCEEDED, pb.ROLLOUT_STATE_HELD)
        is_at_step = service.gate.stage == pb.ROLLOUT_STAGE_PRE_START and not waits_for_user(service)
        if (is_unseen(service) or is_at_step) and not is_over:
            return self._before_start(service, now)
        if schedule_of(service.spec.mode) is not None:
            return ConvergenceStatus(service, is_over=is_over)
        status = self._status(service, now)
        status.is_over = is_over
        if is_over or not status.total:
            self._await_stopping(status, now)
        if status.stopping:
            self._check_stopping(status, now)
        elif not is_over:
            self._deadline.check_retries(status, now, self.times.wall_clock())
            self._deadline.check(
                status, [*self._tasks.values()], now, is_new=not self._offers_rollback(service)
            )
        return status

    def _check_leader(self, service: pb.Service, now: float) -> None:
        """Raises CannotAwait if the leader is of a release that would never end the rollout."""
        if self._leader_checked_at is None:
            self._deadline.progress_at = now
            # Such a leader would also have left an old success in place of a check.
            has_ended = newest_rollout(self.goal.service).state == pb.ROLLOUT_STATE_SUCCEEDED
            self._leader_checked_at = -math.inf if has_ended and self.goal.is_changed else now
        if not is_recorded(service) or now - self._leader_checked_at >= LEADER_CHECK_SECONDS:
            self._leader_checked_at = now
            if has_earlier_leader(self._nodes):
                raise CannotAwait

    def _read_record(self, service: pb.Service) -> None:
        """Stores the awaited rollout, or the one that decides in its place, and a rollback that follows."""
        by_number = {rollout.number: rollout for rollout in service.rollouts}
        number = self.rollout.number or self.goal.rollout_in(service)
        asks_for_release = self.goal.is_changed and not self.goal.accepts_pause
        while True:
            # One that has been dropped was followed by several others.
            rollout = by_number.get(number) or pb.Rollout(number=number, state=pb.ROLLOUT_STATE_SUPERSEDED)
            successor = by_number.get(number + 1)
            is_ended_by_it = rollout.state in (pb.ROLLOUT_STATE_SUPERSEDED, pb.ROLLOUT_STATE_FAILED)
            is_undone = is_ended_by_it and successor is not None and _undoes(successor, rollout)
            is_passed_on = rollout.state == pb.ROLLOUT_STATE_SUPERSEDED and (
                rollout.is_continued or not asks_for_release
            )
            if successor is None or is_undone or not is_passed_on:
                break
            number += 1
        self.rollout, self.rollback = rollout, successor if is_undone else None

    def _check_record(self, service: pb.Service) -> None:
        """Raises NotConverged if the rollout has not succeeded, and no rollback of it is left to watch."""
        rollout, rollback, name = self.rollout, self.rollback, self.name
        is_superseded = rollout.state == pb.ROLLOUT_STATE_SUPERSEDED
        cause = self._with_name("manually requested rollback" if is_superseded else rollout.reason)
        output = _output_suffix(service.update_status)
        last = rollback or rollout
        if last.state == pb.ROLLOUT_STATE_PAUSED and last.cause in ROLLBACKS:
            raise NotConverged(
                f"{cause}. The rollback is paused too: see `swarmlet service ps {name}`, "
                "and fix the service with `swarmlet service update`"
            )
        if last.state == pb.ROLLOUT_STATE_PAUSED:
            remedy = "The update is paused" if self.goal.is_undone_on_failure else _remedy_for_pause(service)
            raise NotConverged(f"{cause}{output}{remedy}")
        if last.state == pb.ROLLOUT_STATE_RUNNING and is_rolling_back(service):
            self._check_budget(service, "" if rollback is None else f"{cause}. ")
        elif rollback is not None:
            self._check_rollback(rollback, cause, output)
        elif is_superseded:
            raise NotConverged(
                f"service {name} was changed again during the wait, and no longer has this command's "
                f"revision: see `swarmlet service history {name}`"
            )
        elif rollout.state == pb.ROLLOUT_STATE_FAILED:
            raise NotConverged(rollout.reason)

    def _check_rollback(self, rollback: pb.Rollout, cause: str, output: str) -> None:
        """Raises NotConverged once a rollback that has replaced its tasks has ended, or its replicas fail."""
        if rollback.state == pb.ROLLOUT_STATE_SUPERSEDED:
            raise NotConverged(f"{cause}. Service {self.name} was changed again during its rollback")
        if rollback.state == pb.ROLLOUT_STATE_SUCCEEDED:
            raise NotConverged(
                f"{cause}{output}The update was rolled back: service {self.name} runs its last good revision"
            )
        if rollback.reason:
            raise NotConverged(
                f"{cause}{output}The update was rolled back, but not all replicas run:\n{rollback.reason}"
            )

    def _check_budget(self, service: pb.Service, prefix: str) -> None:
        """Raises NotConverged if no replica may be missing, and each new task waits for a stop."""
        is_stalled = allows_no_stop(service.spec) and service.budget_wait.is_stalled
        new = [task for task in self._tasks.values() if task.spec_version == service.spec_version]
        if is_stalled and {bool(task.takes_place_of) for task in new if is_awaited(task)} == {True}:
            raise NotConverged(
                f"{prefix}The rollback of service {self.name} would have to stop a task first: "
                f"{describe_wait(service.budget_wait)}"
            )

    def _with_name(self, message: str) -> str:
        """Returns the managers' message with the service's name in front, once."""
        has_name = message.startswith((f"{self.name}.", f"{self.name} on ", f"{self.name}: "))
        return message if has_name else f"service {self.name}: {message}"

    def _before_start(self, service: pb.Service, now: float) -> ConvergenceStatus:
        """Returns a status without slots that names the service's running pre_start step.

        The leader limits the time of each step. Raises NotConverged if the user's timeout expires first.
        """
        step = service.update_status.message if service.gate.step_task_id else ""
        self._deadline.note_step(step, now)
        if self._timeout.is_for_all and now - self._deadline.progress_at >= self._timeout.seconds:
            reasons = {step or "pre_start has not begun": [f"service {self.name}"]}
            raise GaveUp(self.name, reasons, self._timeout, is_new=not self._offers_rollback(service))
        return ConvergenceStatus(service, gate=step, is_before_start=True)

    def _status(self, service: pb.Service, now: float) -> ConvergenceStatus:
        """Returns the state of each slot, with what the record says of them."""
        rollout, tasks = self.rollback or self.rollout, self._tasks.values()
        self._stopping = stopping_tasks(tasks)
        reader = ReplicaReader(
            service, rollout, tasks, self._nodes, lambda task: self.times.seconds(task, now)
        )
        status = ConvergenceStatus.of(reader.read())
        self._deadline.track(status, now, must_complete=reader.must_complete)
        status.unplaced, status.tolerated, status.outdated = (
            rollout.unplaced,
            rollout.tolerated,
            rollout.outdated,
        )
        status.unpublished = rollout.wait
        status.gate = _describe_gate(service) if waits_for_user(service) else ""
        return status

    def _await_stopping(self, status: ConvergenceStatus, now: float) -> None:
        """Keeps the wait going while tasks that should stop have not ended, and lists them in the status.

        Beside replicas that serve, they are awaited only if this change has stopped them, and not for
        long: a worker may have hours to finish its job.
        """
        tasks = (task for task in self._tasks.values() if not status.total or self.goal.precedes(task))
        status.stopping = [task for task in tasks if is_end_awaited(status.service, task, self._nodes.get)]
        if status.stopping and self._stopping_since is None:
            self._stopping_since = self._deadline.progress_at = now
        status.has_stopped_tasks = self._stopping_since is not None
        seconds_max = self._timeout.seconds if self._timeout.is_for_all else OLD_TASKS_SECONDS
        if status.total and now - self._deadline.progress_at >= seconds_max:
            status.still_stopping, status.stopping = list(map(self._name_of, status.stopping)), ()
        status.is_over &= not status.stopping

    def _check_stopping(self, status: ConvergenceStatus, now: float) -> None:
        """Raises GaveUp if a task has not ended within its grace period and the timeout."""
        waited_seconds = now - self._deadline.progress_at - self._timeout.seconds
        if late_names := [
            self._name_of(task) for task in status.stopping if waited_seconds >= grace_of(task)
        ]:
            raise GaveUp(self.name, {"it has not stopped": late_names}, self._timeout, is_new=True)

    def _step_of(self, task: pb.Task) -> str:
        """Describes the task's state and, if it waits on a node, that node and the cause."""
        wait = wait_of(task, self._stopping, lambda node_id: hostname_of(self._nodes.get, node_id))
        if wait is None or not wait.hostname:
            return state_of(task)
        word, _, reported = state_of(task).partition(" ")
        step = f"{word} on {wait.hostname} {reported if wait.is_routine else f'({wait.cause})'}".rstrip()
        return f"{step}. {wait.remedy}" if wait.remedy else step

    def _name_of(self, task: pb.Task) -> str:
        return name_of(self._service or self.goal.service, task, self._nodes.get)

    def _offers_rollback(self, service: pb.Service) -> bool:
        is_left_to_user = self.goal.is_changed and not self.goal.is_undone_on_failure
        return is_left_to_user and service.HasField("previous_spec")


def _undoes(successor: pb.Rollout, rollout: pb.Rollout) -> bool:
    """Whether the rollout has failed and is rolled back for that, or a user's rollback has superseded it."""
    if rollout.state == pb.ROLLOUT_STATE_FAILED:
        return successor.cause == pb.ROLLOUT_CAUSE_AUTOMATIC_ROLLBACK
    return successor.cause == pb.ROLLOUT_CAUSE_ROLLBACK and not rollout.is_continued


def _has_failed_with_log(task: pb.Task) -> bool:
    """Whether the task failed, was evicted or was not ready in time, so that its log may show why."""
    has_ended = has_failed(task) and not never_started(task)
    return has_ended or task.evicted or task.status.not_ready.is_overdue


def _describe_gate(service: pb.Service) -> str:
    """Returns the message for an update that is held at its canaries, or still paused."""
    status = service.update_status
    if status.state == pb.UPDATE_STATE_HELD:
        return status.message
    return f"its update is still paused, and its tasks keep their revision ({status.message})"


def _remedy_for_pause(service: pb.Service) -> str:
    """Returns advice on which command to run after the service's update has paused."""
    name = service.spec.name
    if service.gate.stage == pb.ROLLOUT_STAGE_PRE_START:
        tasks_note = "The old tasks stay" if service.gate.HasField("stable") else "No task was started"
        return f"{tasks_note}. Deploy again, or run `swarmlet service update {name}`, to try again"
    resume = ""
    if service.update_status.failed_before_start:
        resume = f". Once the cause is fixed, `swarmlet service update {name}` resumes it"
    if cannot_roll_back(service.update_status) or not service.HasField("previous_spec"):
        return f"The update is paused: see `swarmlet service ps {name}`{resume}"
    remedy = f"The update is paused: go back with `swarmlet service rollback {name}`"
    if service.update_status.failed_port_check:
        remedy += (
            f", or, if the port is closed on purpose, run `swarmlet service update --no-port-check {name}`"
        )
    return remedy + resume


def _output_suffix(status: pb.UpdateStatus) -> str:
    """Returns the text that follows a failure's cause: a full stop, and any output of a failed pre_start."""
    lines = "".join(f"  | {line}\n" for line in status.output.splitlines())
    return f". Its output ends with:\n{lines}" if lines else ". "
