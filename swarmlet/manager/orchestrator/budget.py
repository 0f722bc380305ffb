"""The disruption budget (`--max-unavailable`): the one place that allows a planned stop of a running replica.

A replica is missing unless a task of its slot has run for the monitor time. A running task is stopped only
if fewer replicas than the limit are missing besides its own. A task that is not running may always be
replaced. Services of one group count each other's replicas. The model is Kubernetes' PodDisruptionBudget,
which however does not cover updates and has no monitor time.

Everything is read from the tasks, so a new leader continues where the old one stopped.
"""

from collections.abc import Collection, Iterable, Sequence
from datetime import datetime, timedelta
from functools import cached_property
from typing import NamedTuple

from swarmlet.api import pb
from swarmlet.api.defaults import monitor_ns_of
from swarmlet.api.taskstate import awaits_ports, is_desired, is_ready, is_running, is_terminal, ready_since
from swarmlet.manager.heartbeats import MISSED_PERIODS, heartbeat_period_seconds
from swarmlet.manager.orchestrator.tasks import is_down, is_over, time_of
from swarmlet.rules.nodes.departure import REPORT_DELAY, takes_tasks
from swarmlet.rules.services.budget import budget_group
from swarmlet.rules.tasks.restart_policy import timedelta_from_ns
from swarmlet.rules.tasks.slot_tasks import ended_by_itself, slot_order, waits_for_node
from swarmlet.store.clock_steps import ClockSteps
from swarmlet.store.tables import SlotKey, Tables, slot_key
from swarmlet.store.transaction import Transaction
from swarmlet.util.plurals import counted
from swarmlet.util.quantities import format_duration

POLL_INTERVAL = timedelta(seconds=1)
"""How often a service is planned again while a stop waits, perhaps for a node or another service."""
_NAMES_MAX = 3


class Missing(NamedTuple):
    """A replica that the budget counts as unavailable."""

    awaited: str
    """What has to happen, such as "etcd.1 is back"."""
    is_stalled: bool = False
    """Whether the replica has failed or has no node, so that it may never become available."""
    is_running: bool = False
    needs_room: bool = False
    """Whether the scheduler has found no node for it."""


class Budget:
    """The budget of one service in one plan. Without `--max-unavailable` it allows everything."""

    def __init__(self, view: Tables, service: pb.Service, now: datetime) -> None:
        self._view = view
        self._service = service
        self._now = now
        self._clock = ClockSteps(view)
        self.is_set = service.spec.HasField("disruption_budget")
        self.limit = service.spec.disruption_budget.max_unavailable

    def lacks_room_besides(self, task: pb.Task) -> bool:
        """Whether a replica in another slot than the task's is missing because it finds no node."""
        return self.is_set and any(missing.needs_room for missing in self.missing_besides([slot_key(task)]))

    def missing_besides(self, slots: Collection[SlotKey]) -> list[Missing]:
        """The missing replicas of the service or its group, apart from those of these slots."""
        return [missing for key, missing in self._missing if key not in slots]

    @cached_property
    def members(self) -> list[pb.Service]:
        """The services that share the budget, among them this one."""
        group = budget_group(self._service.spec)
        sharing = self._view.services.find("budget_group", group) if group else ()
        others = (service for service in sharing if service.id != self._service.id)
        return sorted((self._service, *others), key=lambda service: service.spec.name)

    def describe_limit(self) -> str:
        """Returns a text like "at most 1 replica of group etcd may be missing"."""
        group = self._service.spec.disruption_budget.group
        most = f"at most {counted(self.limit, 'replica')}" if self.limit else "no replica"
        return f"{most}{f' of group {group}' if group else ''} may be missing"

    def remedy(self, limit: int) -> str:
        """Returns the command that raises the limit."""
        return f"swarmlet service update --detach --max-unavailable {limit} {self._service.spec.name}"

    def why_wait(self, task: pb.Task) -> pb.BudgetWait | None:
        """Returns why the budget forbids stopping the task now; None if the task may stop."""
        if not self.is_set or not is_running(task) or is_down(self._view.nodes.get(task.node_id)):
            return None
        if awaits_ports(task):
            # Like a task that has not passed its health check yet, this task has never counted as available.
            return None
        others = self.missing_besides([slot_key(task)])
        if len(others) < self.limit:
            return self._why_unsure(task)
        successors = [other for other in self._view.tasks.find("slot", slot_key(task)) if other.id != task.id]
        missing_successor = self._why_missing("its successor", successors, _monitor_ns(self._service))
        if missing_successor is None:
            return None
        if missing_successor.is_running:
            awaited = [missing_successor]
        elif self.limit:
            stalled_last = sorted(others, key=lambda missing: missing.is_stalled)
            awaited = stalled_last[: len(others) - self.limit + 1]
        else:
            awaited = []
        return pb.BudgetWait(
            reason=f"{task.name} keeps running{until(awaited)}, as {self.describe_limit()}",
            remedy=self.remedy(len(others) + 1),
            is_stalled=not awaited or any(missing.is_stalled for missing in awaited),
        )

    def _why_unsure(self, task: pb.Task) -> pb.BudgetWait | None:
        """Returns why the task must keep running while another node's loss may be undetected; else None.

        A node may have failed just before the update or drain began. The stop is delayed until such a node
        would have been marked Down.
        """
        replicas = sum(member.spec.mode.replicated.replicas for member in self.members)
        if replicas <= self.limit:
            return None
        period_seconds = heartbeat_period_seconds(self._view.cluster(), len(self._view.nodes))
        # One more period allows for heartbeat jitter, and for storing the node's state.
        detection = timedelta(seconds=(MISSED_PERIODS + 1) * period_seconds)
        node = self._view.nodes.get(task.node_id) or pb.Node()
        began = [self._clock.time_of(self._service, self._service.update_status.started_at)]
        if not takes_tasks(node):
            began.append(self._clock.time_of(node, node.updated_at))
        if all(is_over(at + detection, detection, self._now) for at in began):
            return None
        return pb.BudgetWait(
            reason=f"{task.name} keeps running until the nodes of the others have proved alive",
            remedy=self.remedy(replicas),
        )

    @cached_property
    def _missing(self) -> list[tuple[SlotKey | None, Missing]]:
        """The missing replicas of all members, each with its slot's key, or None for an unfilled slot."""
        missing_replicas: list[tuple[SlotKey | None, Missing]] = []
        for service in self.members:
            name, monitor_ns = service.spec.name, _monitor_ns(service)
            slots: dict[int, list[pb.Task]] = {}
            for task in self._view.tasks.find("service", service.id):
                if task.desired_state != pb.TASK_STATE_REMOVE:
                    slots.setdefault(task.slot, []).append(task)
            for number, tasks in sorted(slots.items()):
                if (missing := self._why_missing(f"{name}.{number}", tasks, monitor_ns)) is not None:
                    missing_replicas.append((slot_key(tasks[0]), missing))
            unfilled = service.spec.mode.replicated.replicas - len(slots)
            missing_replicas += [(None, Missing(f"the new replicas of {name} run"))] * unfilled
        return missing_replicas

    def _why_missing(self, name: str, tasks: Sequence[pb.Task], monitor_ns: int) -> Missing | None:
        """Returns why a slot's replica is missing; None if a task has been ready for the monitor time."""
        monitor = timedelta_from_ns(monitor_ns)
        running = [task for task in tasks if is_running(task) and self._is_confirmed(task)]
        ready = list(filter(is_ready, running))
        starts = (self._clock.time_of(task, ready_since(task)) for task in ready)
        if any(is_over(at + monitor, monitor, self._now) for at in starts):
            return None
        if running and not ready:
            is_on_time = any(awaits_ports(task) and not task.status.not_ready.is_overdue for task in running)
            return Missing(f"{name} is ready", _has_failed(tasks) or not is_on_time, True)
        if running:
            return Missing(f"{name} has run for {format_duration(monitor_ns)}", _has_failed(tasks), True)
        desired = list(filter(is_desired, tasks))
        needs_room = any(map(waits_for_node, desired))
        is_stalled = needs_room or not desired or _has_failed(tasks)
        return Missing(f"{name} is back", is_stalled, needs_room=needs_room)

    def _is_confirmed(self, task: pb.Task) -> bool:
        """Whether the task's node is Ready, and has had the time to report its tasks' states.

        Until then the stored state may be stale: after a reboot, it still says Running.
        """
        node = self._view.nodes.get(task.node_id)
        if node is None or node.status.state != pb.NODE_STATE_READY:
            return False
        return is_over(time_of(node.status.reports_due_at), REPORT_DELAY, self._now)


def spend(tx: Transaction, task: pb.Task, now: datetime) -> bool:
    """Takes one stop from the task's disruption budget. Returns whether the task may be stopped.

    The transaction writes all services that share the budget. Of two transactions that have counted the same
    replicas, even on two leaders, the store therefore refuses the second, which then counts again.
    """
    service = tx.get(pb.Service, task.service_id)
    if service is None or not service.spec.HasField("disruption_budget"):
        return True
    if not is_running(task) or is_down(tx.view.nodes.get(task.node_id)):
        return True
    budget = Budget(tx.view, service, now)
    # The budget counts replicas as they were before this transaction, so it can allow only one stop in it.
    is_spent = any(
        tx.get(pb.Service, member.id) is not tx.view.services.get(member.id) for member in budget.members
    )
    if is_spent or budget.why_wait(task) is not None:
        return False
    for member in budget.members:
        tx.update(member)
    return True


def until(awaited: Iterable[Missing]) -> str:
    """Returns a text like " until etcd.1 is back"; empty if nothing is awaited."""
    texts = list(dict.fromkeys(missing.awaited for missing in awaited))
    if len(texts) > _NAMES_MAX:
        texts[_NAMES_MAX - 1 :] = [f"{len(texts) - _NAMES_MAX + 1} more are back"]
    return f" until {' and '.join(texts)}" if texts else ""


def _monitor_ns(service: pb.Service) -> int:
    """Returns how long a task of the service has to be ready before it counts as available.

    A rollback does not shorten this time. Otherwise a task of the failed release could count as available
    between its crashes.
    """
    configs = [service.spec.update_config]
    if service.update_status.state == pb.UPDATE_STATE_ROLLBACK_STARTED:
        configs += [service.spec.rollback_config, service.previous_spec.update_config]
    return max(map(monitor_ns_of, configs))


def _has_failed(tasks: Sequence[pb.Task]) -> bool:
    """Whether the slot's last ended task ended without being stopped, and no other revision has followed."""
    ended_task = max((task for task in tasks if is_terminal(task.status.state)), key=slot_order, default=None)
    return (
        ended_task is not None
        and ended_by_itself(ended_task)
        and ended_task.spec == max(tasks, key=slot_order).spec
    )
