"""Follows the services after a node's restart or drain, by the state of their slots. It opens no rollout.

It polls instead of watching, because the manager that answers may be the next to restart.
"""

import time
from collections.abc import Callable, Iterator

from swarmlet.api import pb
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import awaits_ports, is_ready
from swarmlet.client.client import Client
from swarmlet.convergence.goal import monitor_of
from swarmlet.convergence.nodes import ListedNodes
from swarmlet.convergence.results import ConvergenceStatus
from swarmlet.convergence.stopwatch import RunningTimes
from swarmlet.rules.rollouts.replicas import ReplicaReader, Slot
from swarmlet.rules.tasks.slot_tasks import Phase, ended_by_itself
from swarmlet.rules.tasks.task_errors import format_failures


class ServiceWatch:
    """The convergence of all services but jobs. Its methods raise CliError."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._nodes: dict[str, pb.Node] = {}
        self._times = RunningTimes()

    def longest_monitor_seconds(self) -> float:
        """Returns the time by which a wait may be longer than the start of the tasks."""
        return max(map(monitor_of, self._client.find(pb.Service)), default=0.0)

    def why_not(self, is_good: Callable[[ConvergenceStatus], bool]) -> str:
        """Names the services that `is_good` rejects now, after their errors; empty if there are none."""
        lacking = [status for status in self.statuses() if not is_good(status)]
        errors = [format_failures(status.troubles) for status in lacking if status.troubles]
        names = ", ".join(sorted(status.service.spec.name for status in lacking))
        return "\n".join([*errors, f"tasks of {names} are not running"]) if lacking else ""

    def statuses(self) -> Iterator[ConvergenceStatus]:
        """Reads the swarm's state, and yields how far each service has converged."""
        self._nodes = {node.id: node for node in self._client.find(pb.Node)}
        tasks: dict[str, list[pb.Task]] = {}
        for task in self._client.find(pb.Task):
            tasks.setdefault(task.service_id, []).append(task)
        for service in self._client.find(pb.Service):
            if not is_job(service.spec.mode):
                yield self._evaluate(service, tasks.get(service.id, []))

    def _evaluate(self, service: pb.Service, tasks: list[pb.Task]) -> ConvergenceStatus:
        now, nodes = time.monotonic(), ListedNodes(lambda: self._nodes)
        for task in tasks:
            self._times.observe(task)
        replicas = ReplicaReader(
            service, None, tasks, nodes, lambda task: self._times.seconds(task, now)
        ).read()
        for slot in replicas.slots.values():
            if awaits_ports(slot.task):
                # As in an update, the monitor time begins when the task listens.
                self._times.restart(slot.task, now)
                slot.is_up = slot.is_settled = False
        return ConvergenceStatus.of(replicas)


def unstable_slots(status: ConvergenceStatus) -> dict[str, Slot]:
    """Returns the slots that have neither served for the monitor time nor completed, by number or node id."""
    return {str(number or node): slot for (number, node), slot in status.slots.items() if not slot.is_stable}


def is_stopped_for_good(slot: Slot) -> bool:
    """Whether a drain or a reboot has ended the slot's task, and its restart policy allows no other."""
    return slot.phase is Phase.GIVEN_UP and not ended_by_itself(slot.task)


def lacks_tasks(status: ConvergenceStatus) -> bool:
    """Whether a replica does not serve at this moment, or only between two crashes."""
    serving = (slot for slot in status.slots.values() if slot.is_up or is_ready(slot.task))
    return sum(not slot.is_looping for slot in serving) < status.total
