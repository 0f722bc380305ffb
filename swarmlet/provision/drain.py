"""Waits for the drain of a node, for `node update`, `node upgrade`, `node reboot` and `node rm`."""

import math
from collections.abc import Callable

from swarmlet.api import pb
from swarmlet.api.taskstate import is_occupying, is_running
from swarmlet.client.client import Client
from swarmlet.client.errors import CliError, fail_with
from swarmlet.client.options import GlobalOptions
from swarmlet.client.requests import warn
from swarmlet.provision.removal_checks import is_reachable_manager
from swarmlet.provision.waiting import connect_patiently, reporter, wait_until
from swarmlet.rules.routes.router import is_router
from swarmlet.rules.services.budget import describe_wait
from swarmlet.rules.tasks.slot_tasks import (
    Phase,
    SlotTasks,
    awaited_phase,
    group_slots,
    has_failed,
    is_awaited,
    slot_order,
    successors_of,
)
from swarmlet.rules.tasks.waits import wait_of
from swarmlet.util.plurals import counted

_NAMES_MAX = 3


def follow_drain(options: GlobalOptions, reference: str) -> None:
    """Shows a drain's progress, and returns when the node's host can be switched off. Raises CliError."""
    client = connect_patiently(options)
    node = client.get(pb.Node, reference)
    name = node.description.hostname or node.id
    try:
        DrainProgress(client, node.id, lambda text: warn([f"{name}: {text}"])).follow()
    except KeyboardInterrupt:
        warn([f'The drain continues. To cancel it, run "swarmlet node update --availability active {name}".'])
        raise
    voters = [other for other in client.find(pb.Node) if other.HasField("manager_status")]
    remaining = sum(other.id != node.id and is_reachable_manager(other) for other in voters)
    warn([f"{name} is drained, and can be switched off."])
    if node.HasField("manager_status") and remaining * 2 <= len(voters):
        warn([f"WARNING: while {name} is off, the managers have no majority, and nothing can be changed"])


class DrainProgress:
    """Follows the tasks of a drained node, and says how many are left and what they wait for."""

    def __init__(self, client: Client, node_id: str, say: Callable[[str], None]) -> None:
        self._client = client
        self._node_id = node_id
        self._say = say
        self._report = reporter(say)
        self._moved: dict[tuple[str, int], pb.Task] = {}
        """The replicas that have to leave the node, or have left it, by service id and slot."""
        self._remaining: list[pb.Task] = []
        self._last_progress = ""

    def tasks_left(self) -> int:
        """Returns how many tasks `why_not_empty` last found."""
        return len(self._remaining)

    def why_not_empty(self) -> str:
        """Returns why the node is not drained yet; empty if all of its tasks but the router have ended."""
        tasks = self._client.find(pb.Task, pb.Filter(key="node", values=[self._node_id]))
        self._remaining = [task for task in tasks if is_occupying(task) and not is_router(task)]
        for task in sorted(tasks, key=slot_order):
            is_replica = task.slot and not task.one_off and not task.HasField("job_iteration")
            if is_replica and (is_occupying(task) or task.HasField("drain")):
                self._moved[task.service_id, task.slot] = task
        if not self._remaining:
            return ""
        running_service_ids = {task.service_id for task in self._remaining if is_running(task)}
        services = (
            [service for service in self._client.find(pb.Service) if service.id in running_service_ids]
            if running_service_ids
            else []
        )
        waits = [
            describe_wait(service.budget_wait) for service in services if service.HasField("budget_wait")
        ]
        self._report(waits)
        return "\n".join([*waits, f"{len(self._remaining)} of its tasks have not ended"])

    def follow(self) -> None:
        """Returns when the node is empty, and each successor is ready or waits for a node or a dependency.

        Raises CliError if the drain is cancelled, the node is Down before it is empty, or a successor fails.
        """
        wait_until(self._show_progress, math.inf)
        slots = self._unready_slots()
        for task in filter(None, (slot.awaited for slot in slots)):
            if (wait := wait_of(task, {}, lambda _: "")) is not None and not wait.is_routine:
                self._say(wait.sentence(task.name))
        failures = map(self._failure, slots)
        fail_with(
            [
                f"the node is empty, but {task.name} has not started elsewhere: "
                f"{task.status.err or task.status.not_ready.reason or 'it has ended'}. "
                f'See "swarmlet service ps {task.service_name}"'
                for task in filter(None, failures)
            ]
        )

    def _show_progress(self) -> str:
        """Returns what is left of the drain, and says it if it has changed; empty if nothing is."""
        self.why_not_empty()
        self._check_node()
        # Listing all tasks would burden the managers while they are busiest.
        starting = self._starting() if len(self._remaining) <= _NAMES_MAX else []
        if self._remaining:
            text = f"{counted(len(self._remaining), 'task')} left{_service_names_suffix(self._remaining)}"
        else:
            text = (
                f"{counted(len(starting), 'task')} starting elsewhere{_service_names_suffix(starting)}"
                if starting
                else ""
            )
        if text not in ("", self._last_progress):
            self._say(text)
            self._last_progress = text
        return text

    def _check_node(self) -> None:
        """Raises CliError if the drain was cancelled, or the node is Down with tasks left."""
        node = self._client.get(pb.Node, self._node_id)
        name = node.description.hostname or node.id
        if node.spec.availability != pb.NODE_AVAILABILITY_DRAIN:
            raise CliError(f"the drain of {name} was cancelled: its availability has been changed")
        if node.status.state == pb.NODE_STATE_DOWN and self._remaining:
            raise CliError(
                f"{name} is Down, so it is not known whether its tasks have ended. "
                'It stays drained, and "swarmlet status" shows what is missing'
            )

    def _starting(self) -> list[pb.Task]:
        """Returns the successors that are on their way to being ready, and reports unusual waits."""
        starting = []
        for slot in self._unready_slots():
            task = slot.awaited
            if task is None or self._failure(slot):
                continue
            wait = wait_of(task, {}, lambda _: "")
            if wait is not None and (wait.remedy or task.status.wait_reason):
                self._report([wait.sentence(task.name)])
            if awaited_phase(task) is Phase.STARTING and not task.HasField("start_after"):
                starting.append(task)
        return starting

    def _unready_slots(self) -> list[SlotTasks]:
        """Returns the slots of moved replicas, except those whose last task runs and has been ready."""
        slots = (slot for slot in group_slots(self._client.find(pb.Task)) if self._old_task(slot))
        return [slot for slot in slots if is_awaited(slot.last) or not is_running(slot.last)]

    def _old_task(self, slot: SlotTasks) -> pb.Task | None:
        """Returns the slot's task on the drained node; None if the drain does not concern the slot."""
        return self._moved.get((slot.last.service_id, slot.number))

    def _failure(self, slot: SlotTasks) -> pb.Task | None:
        """Returns the slot's last successor that has failed, or has not become ready in time."""
        old = self._old_task(slot) or slot.last
        later = reversed(successors_of(old, slot.tasks))
        return next((task for task in later if has_failed(task) or task.status.not_ready.is_overdue), None)


def _service_names_suffix(tasks: list[pb.Task]) -> str:
    """Returns a text like ": db, web" with the tasks' services; empty if these are many."""
    names = sorted({task.service_name + (" (a one-off task)" if task.one_off else "") for task in tasks})
    return f": {', '.join(names)}" if len(names) <= _NAMES_MAX else ""
