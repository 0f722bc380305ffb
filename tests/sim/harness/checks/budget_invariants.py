"""What `--max-unavailable` promises, judged at every stop by code that shares nothing with the product's."""

import asyncio
from collections.abc import Callable

from swarmlet.api import pb
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange
from tests.sim.harness.world.cluster_hosts import EPOCH

UNKNOWN_SECONDS = 1.0
"""A failure that was stored less than this before a stop was proposed may not have been known yet."""


class BudgetChecker:
    """Checks each planned stop in the committed state against its budget. Needs correct clocks."""

    def __init__(self, view: Tables, violation: Callable[[str], None]) -> None:
        self._view = view
        self._violation = violation
        self._lost: dict[str, tuple[pb.Task, float]] = {}
        """The tasks that have failed or lost their node while they ran, and when that was stored."""
        self._changed_at: dict[str, float] = {}
        """When a service's spec was last changed."""
        self.stops = 0
        """How many planned stops were judged."""

    def hear(self, change: ObjectChange) -> bool:
        now = EPOCH.timestamp() + asyncio.get_running_loop().time()
        match change.old, change.new:
            case pb.Task() as old, pb.Task() as new if _runs(old) and not _runs(new):
                if new.status.state != pb.TASK_STATE_RUNNING or new.may_return:
                    self._lost.setdefault(old.id, (old, now))
                elif new.desired_state == pb.TASK_STATE_SHUTDOWN and not self._is_down(new.node_id):
                    self._check_stop(new, change.time.ToNanoseconds() / 1e9)
            case pb.Task() as old, pb.Task() as new if _runs(new) and not _runs(old):
                self._lost.pop(new.id, None)
            case pb.Node() as old, pb.Node() as new if old.status.state != new.status.state:
                for task in filter(_runs, self._view.tasks.find("node", new.id)):
                    if self._is_down(new.id):
                        self._lost[task.id] = (task, now)
                    else:
                        self._lost.pop(task.id, None)
            case before, pb.Service() as service if before is None or before.spec != service.spec:
                self._changed_at[service.id] = now
        return False

    def _check_stop(self, stopped: pb.Task, proposed_at: float) -> None:
        service = self._view.services.get(stopped.service_id)
        if service is None or not service.spec.HasField("disruption_budget"):
            return
        known_until = proposed_at - UNKNOWN_SECONDS
        if stopped.id in self._lost or stopped.slot in self._serving_slots(service, proposed_at):
            return
        self.stops += 1
        budget = service.spec.disruption_budget
        group = [member for member in self._view.services if _group(member) == _group(service)]
        missing = {}
        for member in group:
            # While a service is scaled down, it has more slots than replicas.
            count = member.spec.mode.replicated.replicas - len(self._serving_slots(member, proposed_at))
            is_known = member.id == service.id or self._changed_at[member.id] < known_until
            missing[member.spec.name] = max(count, 0) if is_known else min(max(count, 0), 1)
        if sum(missing.values()) > budget.max_unavailable:
            self._violation(
                f"a planned stop exceeds the budget ({stopped.name}: {missing} are missing, "
                f"and {budget.max_unavailable} may be)"
            )

    def _serving_slots(self, service: pb.Service, at: float) -> set[int]:
        tasks = [
            t for t in self._view.tasks.find("service", service.id) if _runs(t) and t.id not in self._lost
        ]
        just_lost = (task for task, lost_at in self._lost.values() if lost_at > at - UNKNOWN_SECONDS)
        tasks += (task for task in just_lost if task.service_id == service.id)
        config = service.spec.update_config
        monitor_seconds = config.monitor_ns / 1e9 if config.HasField("monitor_ns") else 5.0
        return {
            t.slot for t in tasks if at - t.running_since.ToNanoseconds() / 1e9 >= monitor_seconds - 0.001
        }

    def _is_down(self, node_id: str) -> bool:
        node = self._view.nodes.get(node_id)
        return node is None or node.status.state == pb.NODE_STATE_DOWN


def _runs(task: pb.Task) -> bool:
    return task.status.state == task.desired_state == pb.TASK_STATE_RUNNING


def _group(service: pb.Service) -> object:
    name = service.spec.disruption_budget.group
    return (service.spec.labels.get("com.docker.stack.namespace"), name) if name else service.id
