"""What each slot of a service is doing, as far as a rollout cares: whether it serves, and since when. Pure.

The leader judges a rollout by this (`outcome`). Commands show it, and apply their timeout to it.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from swarmlet.api import pb
from swarmlet.api.defaults import monitor_ns_of
from swarmlet.api.jobs import is_run_finished
from swarmlet.api.modes import is_global, is_job
from swarmlet.api.taskstate import (
    has_closed_port,
    is_desired,
    is_occupying,
    is_running,
    is_running_healthy,
    is_to_run,
)
from swarmlet.rules.nodes.global_nodes import exclusion_reason, has_matching_node, is_paused_for, why_none
from swarmlet.rules.rollouts.records import ROLLBACKS, first_continued
from swarmlet.rules.services.dependencies import awaited_service_of
from swarmlet.rules.services.revision import Revision
from swarmlet.rules.tasks.crash_loops import CRASH_LOOP_SECONDS, early_exits, is_between_runs
from swarmlet.rules.tasks.service_kind import is_early_exit
from swarmlet.rules.tasks.slot_tasks import (
    Key,
    Phase,
    SlotTasks,
    group_slots,
    has_failed,
    is_lost,
    slot_of,
    slot_order,
    waits_for_node,
)
from swarmlet.rules.tasks.task_errors import describe_outcome, name_with_node, reason_of

READY_SECONDS: Final = 30.0
"""How long a task that belongs to no update may take to be ready. After that, the command only warns."""
ROLLING: Final = (pb.UPDATE_STATE_UPDATING, pb.UPDATE_STATE_ROLLBACK_STARTED)
_CRASH_MARGIN_SECONDS_MIN: Final = 2.0

type NodeOf = Callable[[str], pb.Node | None]


class Nodes(Protocol):
    """The swarm's nodes. A client reads them only when one is asked for."""

    def get(self, node_id: str, /) -> pb.Node | None: ...

    def __iter__(self) -> Iterator[pb.Node]: ...


@dataclass
class Slot:
    """A replica, or a node of a global service, with the state of its current task."""

    name: str
    """"web.1", or "web on node1"."""
    task: pb.Task
    phase: Phase
    hostname: str = ""
    """Where a global service's task is."""
    failures: Sequence[pb.Task] = ()
    """The failed tasks, unless the current one has served for the monitor time or has completed."""
    is_serving: bool = False
    """Whether the task runs, is healthy, and is not awaited to listen."""
    is_up: bool = False
    """Whether the task has completed, or serves and has not failed before."""
    is_settled: bool = False
    is_looping: bool = False
    """Whether two tasks in a row have ended too early, and the running one has not outlasted them."""
    is_between_runs: bool = False
    """Whether the last task has done its work and exited with 0, and another follows."""
    is_excused: bool = False
    """Whether it waits for a node through no fault of the rollout."""
    trouble: str = ""
    """Why the task does not run, unless it is only about to start."""
    running_seconds: float = 0
    """How long the task has been running; 0 when it does not run."""
    left_seconds: float = 0
    """How long a running task must keep running to count as stable."""
    slow_step: str = ""
    """The task's state and what it waits for, if a command sees no progress, but no error either."""

    @property
    def is_stable(self) -> bool:
        return self.is_settled and not self.is_looping

    @property
    def is_done(self) -> bool:
        """Whether the slot's task has completed successfully, and no other is to follow it soon."""
        return self.phase is Phase.DONE

    @property
    def awaits_node(self) -> bool:
        """Whether the scheduler has found no node for the slot's task."""
        return waits_for_node(self.task)


@dataclass
class Replicas:
    """The slots of a service that have a task, and how many it should have."""

    service: pb.Service
    slots: Mapping[Key, Slot] = field(default_factory=dict)
    total: int = 0
    note: str = ""
    """Why the service gets no task."""
    outdated: str = ""
    """Which paused nodes keep an earlier revision of a global service."""

    @property
    def is_global(self) -> bool:
        """Whether the service or job runs one task per node, rather than a number of replicas."""
        return is_global(self.service.spec.mode)

    @property
    def up(self) -> int:
        """The number of slots whose task has completed, or is healthy and need not run to completion.

        A slot with a current error or an unresolved failure does not count.
        """
        return sum(slot.is_up for slot in self.slots.values())

    @property
    def running_seconds(self) -> float:
        """How long all tasks have been running: the time of the youngest."""
        return min((slot.running_seconds for slot in self.slots.values() if not slot.is_done), default=0)

    @property
    def left_seconds(self) -> float:
        """How long all tasks must keep running to count as stable."""
        return max((slot.left_seconds for slot in self.slots.values()), default=0)


class ReplicaReader:
    """Reads a service's `Replicas` from its tasks at one moment.

    `running_seconds` says how long a running task has run, by the caller's clock. Tasks of all revisions
    count beside an update that waits for a user, and without a `rollout`, as after a node's restart.
    """

    def __init__(
        self,
        service: pb.Service,
        rollout: pb.Rollout | None,
        tasks: Iterable[pb.Task],
        nodes: Nodes,
        running_seconds: Callable[[pb.Task], float],
    ) -> None:
        self._service = service
        self._rollout = rollout or pb.Rollout()
        self._tasks = list(tasks)
        self._nodes = nodes
        self._running_seconds = running_seconds
        self._revision = Revision(service, nodes.get)
        self._counts_all_revisions = rollout is None or waits_for_user(service)
        self._is_job = is_job(service.spec.mode)
        self._is_awaited = rollout is not None and service.dependencies.must_complete
        self.must_complete = self._is_job or self._is_awaited
        spec = service.spec
        is_rollback = self._rollout.cause in ROLLBACKS
        self._monitor_seconds = (
            monitor_ns_of(spec.rollback_config if is_rollback else spec.update_config) / 1e9
        )
        self._slots: dict[Key, Slot] = {}
        self.replicas = Replicas(service, self._slots)

    def read(self) -> Replicas:
        for _ in self.steps():
            pass
        return self.replicas

    def steps(self) -> Iterator[None]:
        """Fills in `replicas`, and yields after each slot."""
        for key, slot_tasks in sorted(self._wanted_slots().items()):
            self._slots[key] = self._slot(slot_tasks)
            yield
        waiting = {key for key, slot in self._slots.items() if slot.awaits_node}
        for key in waiting if self._is_job or not waiting else waiting & self._excusable():
            self._slots[key].is_excused = True

    def _wanted_slots(self) -> dict[Key, SlotTasks]:
        """Returns the tasks that count, by slot, and stores how many slots the service should have."""
        service, replicas, mode = self._service, self.replicas, self._service.spec.mode
        slots = group_slots(self._tasks, lambda task: not self._counts(task))
        own = ([*filter(is_desired, slot.current), *slot.recent] or slot.survivors for slot in slots)
        by_key = {slot_of(tasks[0]): SlotTasks(tasks) for tasks in own if tasks}
        replicas.total = mode.replicated_job.total_completions or mode.replicated.replicas
        replicas.note = "" if replicas.total else "it has 0 replicas"
        if is_global(mode):
            by_key = self._on_eligible_nodes(by_key)
        if is_run_finished(service.job_status):
            # The last run of a schedule that has since been removed gets no further tasks.
            replicas.total, replicas.note = len(by_key), "" if by_key else "its last run is over"
        return by_key

    def _counts(self, task: pb.Task) -> bool:
        return self._counts_all_revisions or is_up_to_date(self._service, self._revision, task)

    def _on_eligible_nodes(self, by_key: dict[Key, SlotTasks]) -> dict[Key, SlotTasks]:
        """Returns the slots of a global service on the nodes that should have one, and counts these nodes."""
        spec, replicas, nodes = self._service.spec, self.replicas, list(self._nodes)
        eligible = {(0, node.id) for node in nodes if not exclusion_reason(spec, node)}
        if self.must_complete:
            eligible |= {key for key, slot in by_key.items() if self._has_begun(slot)}
        replicas.outdated = "" if self._is_job else self._describe_outdated(nodes)
        replicas.total, replicas.note = len(eligible), ""
        if not eligible:
            replicas.note = "; ".join(
                filter(None, (f"no node can run it: {why_none(spec, nodes)}", replicas.outdated))
            )
            is_due = self._is_awaited or (self._is_job and has_matching_node(spec, nodes))
            # Work that has run nowhere is not complete, nor is a release that has reached no node.
            replicas.total = int(is_due or bool(replicas.outdated))
        return {key: slot for key, slot in by_key.items() if key in eligible}

    def _describe_outdated(self, nodes: Iterable[pb.Node]) -> str:
        """Names the paused nodes that keep a global service's earlier revision; empty if there are none."""
        paused = {node.id for node in nodes if is_paused_for(self._service.spec, node)}
        kept = (task for task in self._tasks if task.node_id in paused and is_desired(task))
        names = {hostname_of(self._nodes.get, task.node_id) for task in kept if not self._counts(task)}
        return f"an earlier revision stays on {', '.join(sorted(names))} while paused" if names else ""

    def _has_begun(self, slot: SlotTasks) -> bool:
        """Whether the slot's work is done, or runs on a node that can report its end."""
        return slot.phase is Phase.DONE or (
            slot.phase is Phase.RUNNING and not self._is_on_lost_node(slot.task)
        )

    def _is_on_lost_node(self, task: pb.Task) -> bool:
        node = self._nodes.get(task.node_id)
        return node is not None and node.status.state == pb.NODE_STATE_DOWN

    def _excusable(self) -> set[Key]:
        """Returns the slots whose lack of a node the rollout cannot have caused.

        A completed update has cost no slot its node. Without an update, only a Down node excuses a slot.
        """
        rollout = self._rollout
        earlier = (task for task in self._tasks if task.rollout < rollout.number)
        excused = [task for task in earlier if rollout.has_updated or self._is_on_lost_node(task)]
        serving = set(map(slot_of, filter(is_running, self._tasks)))
        return set(map(slot_of, (*excused, *filter(is_lost, self._tasks)))) - serving

    def _slot(self, slot_tasks: SlotTasks) -> Slot:
        """Decides whether one slot is up, settled or failing."""
        service, task, monitor_seconds = self._service, slot_tasks.task, self._monitor_seconds
        hostname = "" if task.slot else hostname_of(self._nodes.get, task.node_id)
        slot = Slot(name_of(service, task, self._nodes.get), task, slot_tasks.phase, hostname)
        failures = sorted(slot_tasks.failures, key=slot_order)
        failures = [failed for failed in failures if failed.id not in slot_tasks.overcome]
        slot.is_between_runs = bool(slot_tasks.failures) and is_between_runs(slot_tasks, monitor_seconds)
        if is_running(task):
            slot.running_seconds = self._running_seconds(task)
            if task.verdict != pb.VERDICT_HEALTHY:
                slot.left_seconds = max(0.0, monitor_seconds - slot.running_seconds)
            lifetimes = early_exits(slot_tasks.tasks, monitor_seconds) if slot_tasks.failures else []
            slot.is_looping = len(lifetimes) > 1 and slot.running_seconds < max(lifetimes) + monitor_seconds
        slot.is_serving = is_running_healthy(task) and not is_port_awaited(
            service, task, slot.running_seconds
        )
        is_steady = slot.is_done or (slot.is_serving and not slot.left_seconds)
        if not is_steady and self._is_recycling(slot, failures):
            slot.is_up = slot.is_settled = True
            return slot
        if not is_steady:
            self._set_trouble(slot, failures)
        is_done = slot.is_done and not self._is_failed_server(task)
        slot.is_up = is_done or (slot.is_serving and not self.must_complete and not slot.trouble)
        if is_running(task) and failures:
            slot.left_seconds = max(
                slot.left_seconds, self._seconds_to_outlast(failures[-1]) - slot.running_seconds
            )
        slot.is_settled = slot.is_up and is_steady and not slot.left_seconds
        return slot

    def _is_failed_server(self, completed: pb.Task) -> bool:
        """Whether the task's exit with 0 fails an update that is running, or has yet to begin."""
        service = self._service
        is_server = service.last_good.kind == pb.SERVICE_KIND_SERVER and is_early_exit(service, completed)
        return is_server and service.update_status.state in (pb.UPDATE_STATE_NONE, *ROLLING)

    def _is_recycling(self, slot: Slot, failures: Sequence[pb.Task]) -> bool:
        """Whether the slot's last two tasks have exited with 0 after the monitor time, and another follows.

        Queue workers exit after a number of jobs. Several of them may never be steady at the same time.
        """
        runs = [task for task in failures[-2:] if task.status.state == pb.TASK_STATE_COMPLETE]
        has_recycled = sum(_lifetime_seconds(run) >= self._monitor_seconds for run in runs) == 2
        is_restarted = slot.phase is not Phase.GIVEN_UP and not slot.task.status.err
        return has_recycled and is_restarted and not self.must_complete

    def _seconds_to_outlast(self, failed: pb.Task) -> float:
        """Returns how long the next task must run, if this one has crashed soon after the monitor time.

        Only the rollout's own tasks count, since a program that has always exited like that is not its fault.
        """
        seconds = _lifetime_seconds(failed)
        first = first_continued(self._service) if self._rollout.number else 0
        is_final = any(
            rollout.is_final_check for rollout in self._service.rollouts if rollout.number >= first
        )
        if failed.rollout < first and not is_final:
            return 0
        if (
            failed.status.state == pb.TASK_STATE_COMPLETE
            or not self._monitor_seconds <= seconds < CRASH_LOOP_SECONDS
        ):
            return 0
        return seconds + max(self._monitor_seconds, _CRASH_MARGIN_SECONDS_MIN)

    def _set_trouble(self, slot: Slot, failures: Sequence[pb.Task]) -> None:
        """Stores why the slot's task does not run: the last failure, or the current error.

        Adds the node to `slot.name` if that node caused the last failure.
        """
        task, is_given_up = slot.task, slot.phase is Phase.GIVEN_UP
        # Waiting for a dependency explains the slot's state better than its last failure does.
        failed = failures[-1] if failures and not awaited_service_of(task) else None
        slot.failures, slot.name = failures, name_with_node(slot.name, failed, self._nodes.get)
        if is_given_up and not has_failed(task):
            restart = f"swarmlet service update --force {task.service_name}"
            slot.trouble = f"was stopped and is not restarted: run `{restart}`"
        elif failed is not None:
            slot.trouble = f"{describe_outcome(failed, is_given_up=is_given_up)}: {reason_of(failed)}"
        else:
            slot.trouble = reason_of(task) if task.status.err else task.status.health_error


def waits_for_user(service: pb.Service) -> bool:
    """Whether the service's update is paused, or held at its canaries."""
    states = (pb.UPDATE_STATE_HELD, pb.UPDATE_STATE_PAUSED, pb.UPDATE_STATE_ROLLBACK_PAUSED)
    return service.update_status.state in states


def is_up_to_date(service: pb.Service, revision: Revision, task: pb.Task) -> bool:
    """Whether the task counts towards the service's current `revision`, or towards a job's current run."""
    if is_job(service.spec.mode):
        return task.job_iteration == service.job_status.job_iteration
    return task.spec_version == service.spec_version or not revision.is_outdated(task)


def is_port_awaited(service: pb.Service, task: pb.Task, running_seconds: float) -> bool:
    """Whether a rollout still waits for a running task to listen. An update has its own time limit."""
    is_rolling = service.update_status.state in ROLLING
    return has_closed_port(task) and (is_rolling or running_seconds < READY_SECONDS)


def is_end_awaited(service: pb.Service, task: pb.Task, node_of: NodeOf) -> bool:
    """Whether the task should stop and has not ended, on a node that can report its end."""
    mode = service.spec.mode
    is_scaled_to_zero = mode.HasField("replicated") and not mode.replicated.replicas
    if not is_occupying(task) or (is_to_run(task.desired_state) and not is_scaled_to_zero):
        return False
    node = node_of(task.node_id)
    return node is not None and node.status.state != pb.NODE_STATE_DOWN


def name_of(service: pb.Service, task: pb.Task, node_of: NodeOf) -> str:
    """Returns the task's display name: "web.1", or "web on node1" for a global service."""
    name = service.spec.name
    return f"{name}.{task.slot}" if task.slot else f"{name} on {hostname_of(node_of, task.node_id)}"


def hostname_of(node_of: NodeOf, node_id: str) -> str:
    """Returns the node's hostname, or its short id if the hostname is not known."""
    return (node_of(node_id) or pb.Node()).description.hostname or node_id[:12]


def _lifetime_seconds(ended: pb.Task) -> float:
    """Returns how long an ended task has run, by the leader's clock alone: its node's may be wrong."""
    if not ended.HasField("running_since"):
        return 0
    return (ended.updated_at.ToNanoseconds() - ended.running_since.ToNanoseconds()) / 1e9
