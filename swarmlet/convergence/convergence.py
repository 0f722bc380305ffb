"""Decides whether a service has converged or never will, for every command or page that waits.

Free of I/O. Pass the events of the Watch stream to `Convergence.take`, then call `evaluate`. A service
has converged when each of its tasks

- has run for the monitoring time (`--update-monitor`, 5 s), which is also how Docker tells a
  service from a command that fails after a moment, or
- has exited with 0, and the restart policy, or the job, starts no other task after it;

and the tasks that should stop have ended. A global service may have no eligible node, and so no task. It has
failed when its update was paused or rolled back, when a task failed that will not be replaced, and when it
has made no progress for as long as the user's `WaitTimeout` lasts. Waiting also ends where an update is
held at its canaries, and does not include replicas that had no node before the command.
"""

import time
from collections.abc import Callable, Iterator

from swarmlet.api import pb
from swarmlet.api.jobs import is_run_finished, schedule_of
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import awaits_ports, is_desired, is_running, is_running_healthy, is_terminal
from swarmlet.api.updatestate import PAUSED, ROLLED_BACK, cannot_roll_back, is_rolling_back, tolerates
from swarmlet.convergence.goal import (
    ROLLING,
    Goal,
    Nodes,
    is_end_awaited,
    is_port_awaited,
    is_up_to_date,
    monitor_of,
)
from swarmlet.convergence.results import REQUEUE_SECONDS, ConvergenceStatus, GaveUp, NotConverged, Slot
from swarmlet.convergence.serving import check_serving
from swarmlet.convergence.slot_history import SlotHistory
from swarmlet.convergence.timeout import WaitTimeout
from swarmlet.convergence.unplaced import awaits_node, describe_unplaced, excused_seconds
from swarmlet.rules.nodes.global_nodes import exclusion_reason, has_matching_node, is_paused_for, why_none
from swarmlet.rules.services.budget import allows_no_stop, describe_wait
from swarmlet.rules.services.dependencies import awaited_service_of
from swarmlet.rules.services.revision import Revision, is_unseen
from swarmlet.rules.services.updates import is_verified
from swarmlet.rules.tasks.crash_loops import early_exits, is_between_runs
from swarmlet.rules.tasks.service_kind import is_early_exit
from swarmlet.rules.tasks.slot_tasks import (
    Key,
    Phase,
    SlotTasks,
    age_order,
    grace_of,
    group_slots,
    has_closed_ports,
    has_failed,
    is_awaited,
    is_lost,
    slot_of,
    slot_order,
)
from swarmlet.rules.tasks.task_errors import (
    describe_outcome,
    format_failures,
    name_with_node,
    never_started,
    reason_of,
    state_of,
    together,
)
from swarmlet.rules.tasks.waits import Stopping, stopping_tasks, wait_of

SETTLING_SECONDS = 1.0
"""How long the cluster may take to start a change, or to replace a task that ended."""
SLOW_SECONDS = 10.0
OLD_TASKS_SECONDS = 30.0
"""How long old tasks are awaited once the new ones serve, unless the user has given a timeout."""


class Convergence:
    """Tracks one service's state from watch events, and evaluates it against a `Goal`.

    `nodes` returns the nodes, when the service's tasks depend on them.
    """

    def __init__(
        self, goal: Goal, timeout: WaitTimeout, nodes: Nodes, *, wall_clock: Callable[[], float] = time.time
    ) -> None:
        self.service_id = goal.service.id
        self._goal = goal
        self._change = goal.service
        self._timeout = timeout
        self._nodes = nodes
        self._wall_clock = wall_clock
        self._service: pb.Service | None = None
        self._tasks: dict[str, pb.Task] = {}
        self._stopping: Stopping = {}
        self._known_since: float | None = None
        self._progress_at = 0.0
        self._restarted_at = 0.0
        self._up_since: dict[str, float] = {}
        self._seen_starting: set[str] = set()
        self._given_up_since: float | None = None
        self._awaited = ""
        self._stalled_since: float | None = None
        self._histories: dict[Key, SlotHistory] = {}
        self._has_rolled = goal.has_rolled
        self._step = ""
        self._has_stopped_tasks = False
        self._lost_before: set[Key] = set()
        """The slots that had lost their nodes when the wait began."""
        self._outdated_slots: set[Key] = set()
        """The slots in which a task from before the change was seen to run."""
        self._cause = ""
        """Why the update was paused or rolled back."""

    @property
    def is_known(self) -> bool:
        """Whether the watch has delivered the service at the version that the command wrote, or later."""
        return self._service is not None and self._service.version.index >= self._change.version.index

    @property
    def has_failed(self) -> bool:
        """Whether the update was paused, or is being rolled back."""
        return bool(self._cause)

    @property
    def update_state(self) -> pb.UpdateState.ValueType:
        return (self._service or self._change).update_status.state

    @property
    def name(self) -> str:
        """The service's name, or its id if the name is not known."""
        return (self._service or self._change).spec.name or self.service_id

    @property
    def rollback_spec(self) -> pb.ServiceSpec | None:
        """The spec that the service returns to, if the change is a rollback or has caused one."""
        if is_rolling_back(self._change):
            return self._change.spec
        service = self._service or self._change
        return service.spec if self.has_failed and service.update_status.state in ROLLED_BACK else None

    def failed_task(self) -> pb.Task | None:
        """Returns the newest task of the change that has failed, and whose log may show why."""
        first_version = self._change.update_status.first_spec_version or self._change.spec_version.index
        tasks = (task for task in self._tasks.values() if task.spec_version.index >= first_version)
        failed = (task for task in tasks if _has_failed_with_log(task))
        return max(failed, key=lambda task: (not task.status.interrupted, age_order(task)), default=None)

    def replaced(self, status: ConvergenceStatus) -> list[Slot]:
        """Returns the slots in which a task of the change, or of its rollback, has taken over."""
        slots = (slot for key, slot in status.slots.items() if key in self._outdated_slots and slot.is_up)
        return [slot for slot in slots if slot.task.spec_version.index >= self._change.spec_version.index]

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
                else:
                    self._tasks[task.id] = task
                    if is_running(task) and task.spec_version.index < self._change.spec_version.index:
                        self._outdated_slots.add(slot_of(task))
            case "service" if event.object.service.id == self.service_id:
                if is_gone:
                    raise NotConverged(f"service {self.name} was removed")
                self._service = event.object.service
                self._goal = self._goal.with_stored_spec(self._service)

    def forget(self) -> None:
        """Forgets the service and its tasks.

        Call it before a new snapshot, which contains every object that still exists.
        """
        self._tasks.clear()
        self._service = None

    def restart_timeout(self, now_seconds: float) -> None:
        """Makes the wait timeout for failing, slow or missing tasks start no earlier than now."""
        self._restarted_at = now_seconds

    def evaluate(self, now_seconds: float) -> ConvergenceStatus:
        """How far the service has converged. Raises NotConverged if it will not reach the requested state."""
        status = self._evaluate(now_seconds)
        if status.is_over and self._goal.is_superseded(status.service):
            raise NotConverged(
                f"service {self.name} was changed again during the wait, and no longer has this command's "
                f"revision: see `swarmlet service history {self.name}`"
            )
        return status

    def replicas(self, now_seconds: float) -> ConvergenceStatus:
        """Returns the status of the slots, counting tasks of any revision and ignoring the update's waits."""
        assert self._service is not None
        status = self._compute_status(self._service, now_seconds, of_all_revisions=True)
        for slot in status.slots.values():
            if awaits_ports(slot.task):
                # As in an update, the monitor time begins when the task listens.
                self._up_since[slot.task.id] = now_seconds
                slot.is_up = slot.is_settled = False
        status.troubles = together(
            (slot.name, slot.trouble) for slot in status.slots.values() if slot.trouble
        )
        return status

    def lets_dependents_start(self, status: ConvergenceStatus) -> bool:
        """Whether dependents may start: the tasks are healthy or complete, and no update has failed."""
        # Services are stopped in reverse order, each when the one before it has ended.
        is_up = status.all_up and bool(status.total or not status.stopping)
        return (status.is_over or is_up) and not (self.has_failed or self._goal.is_superseded(status.service))

    def _evaluate(self, now_seconds: float) -> ConvergenceStatus:
        """How far the service has converged to its newest spec."""
        service = self._service
        assert service is not None
        if self._known_since is None:
            self._known_since = self._progress_at = now_seconds
            self._lost_before = {slot_of(task) for task in self._tasks.values() if is_lost(task)}
        is_stopped = self._goal.accepts_stopped_update(service)
        if not is_stopped:
            self._check_rollout(service)
        if is_unseen(service) or (service.gate.stage == pb.ROLLOUT_STAGE_PRE_START and not is_stopped):
            return self._before_start(service, now_seconds)
        if schedule_of(service.spec.mode) is not None:
            # Commands do not wait for scheduled runs.
            return ConvergenceStatus(service, {}, 0, is_over=service.job_status.HasField("next_run"))
        if service.HasField("job_status") and not service.job_status.HasField("last_execution"):
            # The job's schedule was removed before its first run, so no run will start.
            return ConvergenceStatus(service, {}, 0, is_over=True)
        # A command that finds the update stopped, such as `scale`, waits for the tasks of both revisions.
        status = self._compute_status(
            service, now_seconds, of_all_revisions=is_stopped and not self._has_rolled
        )
        status.is_over = (is_stopped and self._has_rolled) or self._is_over(status, now_seconds)
        if status.is_over:
            check_serving(self._goal, status, self._timeout)
        if status.is_over or not status.total:
            self._await_stopping(status, now_seconds)
        if is_stopped:
            status.gate = _describe_gate(service)
        if 0 < status.left_seconds < REQUEUE_SECONDS:
            status.requeue_after_seconds = status.left_seconds
        if status.stopping:
            self._check_stopping(status, now_seconds)
        elif not status.is_over:
            self._check_given_up(status, now_seconds)
            self._check_progress(status, now_seconds)
        return status

    def _await_stopping(self, status: ConvergenceStatus, now: float) -> None:
        """Keeps the wait going while tasks that should stop have not ended, and lists them in the status.

        Beside replicas that serve, they are awaited only if this change has stopped them, and not for
        long: a worker may have hours to finish its job.
        """
        tasks = (task for task in self._tasks.values() if not status.total or self._goal.precedes(task))
        status.stopping = [task for task in tasks if is_end_awaited(status.service, task, self._nodes)]
        if status.stopping and not self._has_stopped_tasks:
            self._has_stopped_tasks, self._progress_at = True, now
        status.has_stopped_tasks = self._has_stopped_tasks
        seconds_max = self._timeout.seconds if self._timeout.is_for_all else OLD_TASKS_SECONDS
        if status.total and now - self._progress_at >= seconds_max:
            status.still_stopping, status.stopping = list(map(self._name_of, status.stopping)), ()
        status.is_over &= not status.stopping

    def _before_start(self, service: pb.Service, now: float) -> ConvergenceStatus:
        """Returns a status without slots that names the service's running pre_start step.

        The leader limits the time of each step. Raises NotConverged if the user's timeout expires first.
        """
        step = service.update_status.message if service.gate.step_task_id else ""
        if step != self._step:
            self._step, self._progress_at = step, now
        if self._timeout.is_for_all and now - self._progress_at >= self._timeout.seconds:
            reasons = {step or "pre_start has not begun": [f"service {self.name}"]}
            raise GaveUp(self.name, reasons, self._timeout, is_new=not self._offers_rollback(service))
        return ConvergenceStatus(service, {}, 0, gate=step, is_before_start=True)

    def _check_rollout(self, service: pb.Service) -> None:
        """Records the update's progress. Raises NotConverged once it is paused or its rollback has ended."""
        status = service.update_status
        self._has_rolled |= status.state in ROLLING and service.gate.stage != pb.ROLLOUT_STAGE_PRE_START
        is_later = service.spec_version.index > self._change.spec_version.index
        before = self._change.update_status
        is_own = before.state in ROLLED_BACK and before.started_at == status.started_at
        was_rolled_back = status.state in ROLLED_BACK and is_later and not is_own
        if was_rolled_back or status.state in PAUSED:
            message = status.failure if was_rolled_back and status.failure else status.message
            self._cause = self._cause or self._with_name(message)
        if status.state == pb.UPDATE_STATE_PAUSED:
            remedy = "The update is paused" if self._goal.is_undone_on_failure else _remedy_for_pause(service)
            raise NotConverged(f"{self._cause}{_output_suffix(status)}{remedy}")
        if status.state == pb.UPDATE_STATE_ROLLBACK_PAUSED:
            raise NotConverged(
                f"{self._cause}. The rollback is paused too: see `swarmlet service ps {self.name}`, "
                "and fix the service with `swarmlet service update`"
            )
        if was_rolled_back and status.state == pb.UPDATE_STATE_ROLLBACK_COMPLETED:
            raise NotConverged(
                f"{self._cause}{_output_suffix(status)}The update was rolled back: "
                f"service {self.name} runs its last good revision"
            )
        if is_rolling_back(service) and self._is_blocked_by_budget(service):
            cause = f"{self._cause}. " if self._cause else ""
            raise NotConverged(
                f"{cause}The rollback of service {self.name} would have to stop a task first: "
                f"{describe_wait(service.budget_wait)}"
            )
        if self._cause and status.state not in ROLLED_BACK:
            raise NotConverged(f"{self._cause}. Service {self.name} was changed again during its rollback")

    def _is_blocked_by_budget(self, service: pb.Service) -> bool:
        """Whether no replica may be missing, and every new task waits for an old one to stop."""
        is_stalled = allows_no_stop(service.spec) and service.budget_wait.is_stalled
        new = [task for task in self._tasks.values() if task.spec_version == service.spec_version]
        return is_stalled and {bool(task.takes_place_of) for task in new if is_awaited(task)} == {True}

    def _with_name(self, message: str) -> str:
        """Returns the managers' message with the service's name in front, once."""
        has_name = message.startswith((f"{self.name}.", f"{self.name} on ", f"{self.name}: "))
        return message if has_name else f"service {self.name}: {message}"

    def _compute_status(
        self, service: pb.Service, now: float, *, of_all_revisions: bool
    ) -> ConvergenceStatus:
        """Evaluates every slot, and returns the slots with the number that the service should have."""
        mode = service.spec.mode
        by_key = self._current_slots(service, of_all_revisions=of_all_revisions)
        note = outdated = ""
        match mode.WhichOneof("mode"):
            case "global" | "global_job":
                nodes = self._nodes().values()
                eligible = {(0, node.id) for node in nodes if not exclusion_reason(service.spec, node)}
                if is_job(mode) or self._goal.must_complete:
                    eligible |= {key for key, slot in by_key.items() if self._has_begun(slot)}
                by_key = {key: slot for key, slot in by_key.items() if key in eligible}
                total = len(eligible)
                outdated = "" if of_all_revisions or is_job(mode) else self._describe_outdated(service)
                note = "" if total else f"no node can run it: {why_none(service.spec, nodes)}"
                is_due = self._goal.must_complete or (is_job(mode) and has_matching_node(service.spec, nodes))
                if note and (is_due or outdated):
                    # Work that has run nowhere is not complete, nor is a release that has reached no node.
                    total, note = 1, f"{note}; {outdated}" if outdated else note
            case "replicated_job":
                total = mode.replicated_job.total_completions
            case _:
                total = mode.replicated.replicas
        if is_run_finished(service.job_status):
            # The last run of a schedule that has since been removed gets no further tasks.
            total, note = len(by_key), "" if by_key else "its last run is over"
        if not total and not note:
            note = "it has 0 replicas"
        self._stopping = stopping_tasks(self._tasks.values())
        slots = {key: self._slot(service, key, by_key[key], now) for key in sorted(by_key)}
        return ConvergenceStatus(service, slots, total, note=note, outdated=outdated)

    def _describe_outdated(self, service: pb.Service) -> str:
        """Names the paused nodes that keep a global service's earlier revision; empty if there are none."""
        nodes = self._nodes()
        revision = Revision(service, nodes.get)
        paused = {node.id for node in nodes.values() if is_paused_for(service.spec, node)}
        kept = (task for task in self._tasks.values() if task.node_id in paused and is_desired(task))
        names = {self._hostname(task.node_id) for task in kept if not is_up_to_date(service, revision, task)}
        return f"an earlier revision stays on {', '.join(sorted(names))} while paused" if names else ""

    def _has_begun(self, slot: SlotTasks) -> bool:
        """Whether the slot's work is done, or runs on a node that can report its end."""
        return slot.phase is Phase.DONE or (
            slot.phase is Phase.RUNNING and not self._is_on_lost_node(slot.task)
        )

    def _current_slots(self, service: pb.Service, *, of_all_revisions: bool) -> dict[Key, SlotTasks]:
        """Groups the up-to-date tasks by slot, or the tasks of any revision with `of_all_revisions`."""
        revision = Revision(service, lambda node_id: self._nodes().get(node_id))
        slots = group_slots(
            self._tasks.values(),
            lambda task: not (of_all_revisions or is_up_to_date(service, revision, task)),
        )
        own = ([*filter(is_desired, slot.current), *slot.recent] or slot.survivors for slot in slots)
        return {slot_of(tasks[0]): SlotTasks(tasks) for tasks in own if tasks}

    def _slot(self, service: pb.Service, key: Key, slot_tasks: SlotTasks, now: float) -> Slot:
        """Evaluates whether one slot is up, settled, failing or slow, and updates the slot's history."""
        history = self._histories.setdefault(key, SlotHistory())
        task = slot_tasks.task
        hostname = "" if task.slot else self._hostname(task.node_id)
        slot = Slot(self._name_of(task), task, slot_tasks.phase, hostname)
        monitor_seconds = monitor_of(service)
        failed = history.record_failures(slot_tasks)
        self._set_monitor_times(service, slot, failed, now)
        slot.is_between_runs = is_between_runs(slot_tasks, monitor_seconds)
        if is_running(task) and len(lifetimes := early_exits(slot_tasks.tasks, monitor_seconds)) > 1:
            slot.is_looping = slot.running_seconds < max(lifetimes) + monitor_seconds

        is_rolling = service.update_status.state in ROLLING
        awaits_port = is_port_awaited(service, task, slot.running_seconds)
        is_serving = is_running_healthy(task) and not awaits_port
        is_steady = slot.is_done or (is_serving and slot.left_seconds <= 0)
        must_complete = self._goal.must_complete or is_job(service.spec.mode)
        if is_steady:
            history.record_steady(slot, failed)
        elif history.is_recycling(slot, failed) and not must_complete:
            slot.is_up = slot.is_settled = True
            return slot
        else:
            self._set_trouble(slot, failed)
        # Its update is about to fail, or has not begun yet.
        is_failed_server = service.last_good.kind == pb.SERVICE_KIND_SERVER and is_early_exit(service, task)
        is_done = slot.is_done and not (is_failed_server and (is_rolling or not service.update_status.state))
        slot.is_up = is_done or (is_serving and not must_complete and not slot.trouble)
        if history.crashed_after_seconds and is_running(task):
            required_seconds = history.crashed_after_seconds + max(monitor_seconds, 2 * REQUEUE_SECONDS)
            slot.left_seconds = max(0.0, required_seconds - slot.running_seconds)
        slot.is_settled = slot.is_up and is_steady and slot.left_seconds <= 0

        if slot.is_done or is_serving:
            # The monitor time ends by itself, but work that must complete may hang.
            is_limited = self._timeout.is_for_all and not self._timeout.spares_work
            is_troubled = must_complete and not slot.is_done and is_limited
        else:
            is_troubled = bool(slot.trouble) or self._is_too_slow(task)
        history.record_trouble(now, is_troubled=is_troubled, is_failing=bool(failed) and not is_steady)
        if is_troubled and not is_rolling and any(map(has_closed_ports, failed)):
            # The failed task's node has already waited for the port.
            history.troubled_since = history.best_since
        self._track_progress(slot, history, now, awaits_port=awaits_port)
        return slot

    def _set_monitor_times(self, service: pb.Service, slot: Slot, failed: list[pb.Task], now: float) -> None:
        """Sets how long the slot's task has run and must still run, or notes that it has yet to start."""
        task = slot.task
        if is_running(task):
            # A finished rollout has already monitored its tasks, but not added replicas that started later.
            status = service.update_status
            is_later = 0 < status.completed_at.ToNanoseconds() < task.running_since.ToNanoseconds()
            is_watched = self._has_rolled and status.state not in ROLLING and not (failed or is_later)
            slot.running_seconds = self._running_seconds(task, now)
            slot.left_seconds = 0 if is_watched else max(0.0, monitor_of(service) - slot.running_seconds)
        elif not is_terminal(task.status.state):
            self._seen_starting.add(task.id)

    def _set_trouble(self, slot: Slot, failed: list[pb.Task]) -> None:
        """Stores in `slot.trouble` why its task does not run: the last failure, or the current error.

        Adds the node to `slot.name` if that node caused the last failure.
        """
        # Waiting for a dependency explains the slot's state better than its last failure does.
        last_failed = None if awaited_service_of(slot.task) else max(failed, key=slot_order, default=None)
        slot.trouble = _describe_problem(slot, last_failed)
        slot.name = name_with_node(slot.name, last_failed, lambda node_id: self._nodes().get(node_id))

    def _track_progress(self, slot: Slot, history: SlotHistory, now: float, *, awaits_port: bool) -> None:
        """Restarts the wait timeout if the slot has advanced; if stuck, stores why in `slot.slow_step`.

        With `awaits_port` (the task does not listen on its port yet), the slot counts as stuck sooner.
        """
        if history.record_progress(slot, now):
            self._progress_at = now
        slow_seconds = 2 * REQUEUE_SECONDS if awaits_port else SLOW_SECONDS
        if not slot.is_up and now - history.best_since >= slow_seconds:
            slot.slow_step = self._step_of(slot.task)

    def _step_of(self, task: pb.Task) -> str:
        """Describes the task's state and, if it waits on a node, that node and the cause."""
        wait = wait_of(task, self._stopping, self._hostname)
        if wait is None or not wait.hostname:
            return state_of(task)
        word, _, reported = state_of(task).partition(" ")
        step = f"{word} on {wait.hostname} {reported if wait.is_routine else f'({wait.cause})'}".rstrip()
        return f"{step}. {wait.remedy}" if wait.remedy else step

    def _is_too_slow(self, task: pb.Task) -> bool:
        """Whether the wait timeout applies to this task even though it reports no error."""
        return self._timeout.is_for_all or task.status.state < pb.TASK_STATE_PREPARING

    def _running_seconds(self, task: pb.Task, now: float) -> float:
        """How long the task has run, including the time before it was first seen."""
        since = self._up_since.get(task.id)
        if since is None:
            ran = 0.0
            if task.id not in self._seen_starting and task.HasField("running_since"):
                ran = self._wall_clock() - task.running_since.ToMicroseconds() / 1e6
            since = self._up_since[task.id] = now - max(0.0, ran)
        return now - since

    def _name_of(self, task: pb.Task) -> str:
        """Returns the task's display name: "web.1", or "web on node1" for a global service."""
        return f"{self.name}.{task.slot}" if task.slot else f"{self.name} on {self._hostname(task.node_id)}"

    def _hostname(self, node_id: str) -> str:
        """Returns the node's hostname, or its short id if the hostname is not known."""
        return self._nodes().get(node_id, pb.Node()).description.hostname or node_id[:12]

    def _is_over(self, status: ConvergenceStatus, now: float) -> bool:
        """Whether the wait can end: no update is rolling, and each slot's task is stable or complete.

        Slots of a paused update and failures within the update's failure ratio do not count. Nor do slots
        that have had no node since before the command, which it describes in `status.unplaced`.
        """
        service = status.service
        if service.update_status.state in ROLLING or self._cause:
            return False
        awaited = [slot for slot in status.slots.values() if not self._has_paused_revision(service, slot)]
        if not all(slot.is_settled for slot in awaited) or len(status.slots) != status.total:
            status.unplaced = describe_unplaced(status, self._excused(status))
            status.tolerated = "" if status.unplaced else self._describe_tolerated(status)
            return bool(status.unplaced or status.tolerated)
        if not self._goal.is_changed or self._has_rolled or is_job(service.spec.mode):
            return True
        # The cluster may be about to replace these tasks, or to add others.
        return now - (self._known_since or 0) >= SETTLING_SECONDS

    def _has_paused_revision(self, service: pb.Service, slot: Slot) -> bool:
        """Whether the slot runs the revision of a paused update or rollback, which is known to fail."""
        state = service.update_status.state
        if state not in PAUSED or (state in ROLLED_BACK and is_verified(service)):
            return False
        return not Revision(service, lambda node_id: self._nodes().get(node_id)).is_outdated(slot.task)

    def _excused(self, status: ConvergenceStatus) -> set[Key]:
        """Returns the slots that wait for a node through no fault of the command."""
        waiting = {key for key, slot in status.slots.items() if awaits_node(slot)}
        if not waiting or is_job(status.service.spec.mode):
            return waiting
        tasks, version = self._tasks.values(), status.service.spec_version.index
        earlier = [task for task in tasks if task.spec_version.index < version or not self._goal.is_changed]
        # A completed update has cost no slot its node. Without an update, only a Down node excuses a slot.
        excused = {slot_of(task) for task in earlier if self._has_rolled or self._is_on_lost_node(task)}
        return (waiting & (excused | self._lost_before)) - {
            slot_of(task) for task in tasks if is_running(task)
        }

    def _is_on_lost_node(self, task: pb.Task) -> bool:
        """Whether the task's node is known and DOWN."""
        node = self._nodes().get(task.node_id)
        return node is not None and node.status.state == pb.NODE_STATE_DOWN

    def _describe_tolerated(self, status: ConvergenceStatus) -> str:
        """Describes the failing slots if the update's configuration tolerates that many; else returns ""."""
        config = status.service.spec.update_config
        if not (self._has_rolled and config.max_failure_ratio and 0 < status.total <= len(status.slots)):
            return ""
        failing = [(slot.name, slot.trouble) for slot in status.slots.values() if not slot.is_settled]
        if not tolerates(config, len(failing) / status.total) or not all(trouble for _, trouble in failing):
            return ""
        return format_failures(together(failing))

    def _check_given_up(self, status: ConvergenceStatus, now: float) -> None:
        """Raises NotConverged once a task has failed that will not be replaced, or not within the timeout."""
        given_up = [slot for slot in status.slots.values() if slot.phase is Phase.GIVEN_UP]
        unsettled = [slot for slot in status.slots.values() if not slot.is_settled]
        is_timed = now > self._restarted_at and len(status.slots) == status.total
        if is_timed and all(map(self._is_retried_too_late, unsettled)):
            given_up = unsettled
        is_at_work = is_job(status.service.spec.mode) and any(map(is_desired, self._tasks.values()))
        if not given_up or is_at_work or status.service.update_status.state in ROLLING:
            self._given_up_since = None
            return
        if self._given_up_since is None:
            self._given_up_since = now
        if now - self._given_up_since >= SETTLING_SECONDS:
            raise NotConverged(format_failures(together((slot.name, slot.trouble) for slot in given_up)))

    def _is_retried_too_late(self, slot: Slot) -> bool:
        """Whether the slot has failed, and its restart delay outlasts the timeout."""
        # This machine's clock may be behind the leader's.
        now = max(self._wall_clock(), slot.task.created_at.seconds)
        return bool(slot.trouble) and slot.task.start_after.seconds - now > self._timeout.seconds

    def _check_stopping(self, status: ConvergenceStatus, now: float) -> None:
        """Raises GaveUp if a task has not ended within its grace period and the timeout."""
        if late := [
            task
            for task in status.stopping
            if now - self._progress_at >= grace_of(task) + self._timeout.seconds
        ]:
            names = [self._name_of(task) for task in late]
            raise GaveUp(self.name, {"it has not stopped": names}, self._timeout, is_new=True)

    def _check_progress(self, status: ConvergenceStatus, now: float) -> None:
        """Groups the slots' errors in `status.troubles`. Raises GaveUp after too long without progress."""
        pairs = [(slot.name, slot.trouble) for slot in status.slots.values() if slot.trouble]
        if status.total and status.note:
            pairs.append((f"service {self.name}", status.note))
        status.troubles = together(pairs)
        wait = status.service.budget_wait
        if not wait.is_stalled:
            if wait.reason != self._awaited:
                # In a budget group, other services' progress changes the reason, and restarts the timeout.
                self._awaited, self._progress_at = wait.reason, now
            self._stalled_since = None
        elif self._stalled_since is None:
            self._stalled_since = now
        troubled = (self._stalled_since, *self._troubled_since(status))
        since = min((at for at in troubled if at is not None), default=None)
        if since is None and self._lacks_tasks(status):
            since = self._progress_at
        if since is None or now - max(since, self._progress_at, self._restarted_at) < self._timeout.seconds:
            return
        slow = [
            (slot.name, slot.trouble or self._step_of(slot.task))
            for slot in status.slots.values()
            if not slot.is_settled
        ]
        if wait.reason:
            # Blame the disruption budget, not the tasks that are prepared and only wait for it.
            slow = [*pairs, (f"service {self.name}", describe_wait(wait))]
        elif (update_wait := status.service.update_status.wait).is_stall:
            slow = [(f"service {self.name}", " ".join(update_wait.reasons))]
        reasons = together(slow or pairs) or {"its tasks have not been created": [f"service {self.name}"]}
        raise GaveUp(self.name, reasons, self._timeout, is_new=not self._offers_rollback(status.service))

    def _offers_rollback(self, service: pb.Service) -> bool:
        is_left_to_user = self._goal.is_changed and not self._goal.is_undone_on_failure
        return is_left_to_user and service.HasField("previous_spec")

    def _troubled_since(self, status: ConvergenceStatus) -> Iterator[float]:
        """Yields the start of the wait timeout for each slot to which it applies."""
        excused, excused_until = self._excused(status), self._progress_at + excused_seconds(status)
        for key in status.slots:
            if (since := self._histories[key].troubled_since) is not None:
                yield max(since, excused_until) if key in excused else since

    def _lacks_tasks(self, status: ConvergenceStatus) -> bool:
        """Whether the cluster has not created all tasks."""
        if is_job(status.service.spec.mode) and status.slots:
            return False
        serving = {slot_of(task) for task in self._tasks.values() if is_running(task)}
        return bool(status.total and status.note) or len(serving | status.slots.keys()) < status.total


def _has_failed_with_log(task: pb.Task) -> bool:
    """Whether the task failed, was evicted or was not ready in time, so that its log may show why."""
    has_ended = has_failed(task) and not never_started(task)
    return has_ended or task.evicted or task.status.not_ready.is_overdue


def _describe_problem(slot: Slot, failed: pb.Task | None) -> str:
    """Describes how the `failed` task ended, or else any error of the slot's current task."""
    task = slot.task
    if slot.phase is Phase.GIVEN_UP and not has_failed(task):
        return f"was stopped and is not restarted: run `swarmlet service update --force {task.service_name}`"
    if failed is not None:
        return f"{describe_outcome(failed, is_given_up=slot.phase is Phase.GIVEN_UP)}: {reason_of(failed)}"
    return reason_of(task) if task.status.err else task.status.health_error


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
