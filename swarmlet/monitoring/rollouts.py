"""Keeps the slots of each service, and shows of each rolling update its tasks and what it waits for.

`rules.tasks.slot_tasks` says how a slot stands, `rules.tasks.waits` what a task waits for, and `Revision`
whether it is old. The leader stores what an update waits for.
"""

from collections.abc import Collection, Mapping
from copy import deepcopy
from typing import Final
from weakref import WeakValueDictionary

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired, is_occupying, is_ready
from swarmlet.monitoring.health import failed_tasks, since_of
from swarmlet.monitoring.problems.detection import TaskWait
from swarmlet.monitoring.rows import Row
from swarmlet.rules.nodes.availability import availability_for
from swarmlet.rules.nodes.global_nodes import exclusion_reason
from swarmlet.rules.services.revision import Revision, has_stale_gateway
from swarmlet.rules.tasks.slot_tasks import Key, SlotTasks, is_awaited, slot_of
from swarmlet.rules.tasks.waits import stopping_tasks, wait_of

OLD, NEW = "old", "new"

_PAUSED: Final = ("paused", "rollback_paused")
_UNFINISHED: Final = ("updating", "held", "rollback_started", *_PAUSED)


class _Specs:
    """What `Revision` compares of a task. All tasks that are alike share one."""

    def __init__(self, encoded: bytes) -> None:
        self.task = pb.Task.FromString(encoded)


class Rollouts:
    """Tracks services' slots and tasks' specs, which rows leave out. Call `apply` with every event."""

    def __init__(self) -> None:
        self._services: dict[str, pb.Service] = {}
        self._nodes: dict[str, pb.Node] = {}
        self._drained: set[str] = set()
        """The ids of the drained nodes that are ready. What runs on the others is not known."""
        self._specs: dict[str, _Specs] = {}
        """By task id."""
        self._slots: dict[str, dict[tuple[int, Key], SlotTasks]] = {}
        """By service, and by a job's run and the slot."""
        self._shared: WeakValueDictionary[bytes, _Specs] = WeakValueDictionary()

    def apply(self, event: pb.WatchEvent) -> None:
        """Updates the tracked services, nodes, slots and task specs from a watch event."""
        kind, stored = event.object.WhichOneof("object"), event.object
        if kind == "task" and not stored.task.one_off:
            self._note_task(stored.task, is_gone=event.kind == pb.CHANGE_KIND_DELETE)
        if event.kind == pb.CHANGE_KIND_DELETE:
            self._services.pop(stored.service.id, None)
            self._nodes.pop(stored.node.id, None)
            self._drained.discard(stored.node.id)
            self._specs.pop(stored.task.id, None)
        elif kind == "service":
            # Copies: a part of a message would keep the whole response in memory.
            self._services[stored.service.id] = pb.Service(
                spec=stored.service.spec, has_left_ingress=stored.service.has_left_ingress
            )
        elif kind == "node":
            self._note_node(stored.node)
        elif kind == "task":
            specs = pb.Task(spec=stored.task.spec, endpoint=pb.Endpoint(spec=stored.task.endpoint.spec))
            for attachment in stored.task.networks_attachments:
                specs.networks_attachments.add().network.spec.CopyFrom(attachment.network.spec)
            encoded = specs.SerializeToString(deterministic=True)
            if (shared := self._shared.get(encoded)) is None:
                shared = self._shared[encoded] = _Specs(encoded)
            self._specs[stored.task.id] = shared

    def _note_node(self, node: pb.Node) -> None:
        """Stores a copy of the node, and records whether it is drained and Ready."""
        self._nodes[node.id] = deepcopy(node)
        if node.spec.availability == pb.NODE_AVAILABILITY_DRAIN and node.status.state == pb.NODE_STATE_READY:
            self._drained.add(node.id)
        else:
            self._drained.discard(node.id)

    def _note_task(self, task: pb.Task, *, is_gone: bool) -> None:
        """Adds, replaces or removes the task in its slot, and evaluates the slot again."""
        slots = self._slots.setdefault(task.service_id, {})
        key = (task.job_iteration.index, slot_of(task))
        tasks = [other for other in slots[key].tasks if other.id != task.id] if key in slots else []
        if not is_gone:
            tasks.append(deepcopy(task) if is_awaited(task) else _without_spec(task))
        if tasks:
            slots[key] = SlotTasks(tasks).evaluated()
        else:
            slots.pop(key, None)
        if not slots:
            del self._slots[task.service_id]

    def slots(self, service_id: str) -> Collection[SlotTasks]:
        return self._slots.get(service_id, {}).values()

    def is_eligible(self, service_id: str, node_id: str) -> bool:
        """Whether the node exists, and gets a task of the service if that is global."""
        node = self._nodes.get(node_id)
        return node is not None and not exclusion_reason(self._services[service_id].spec, node)

    def waits(self, service_id: str) -> list[TaskWait]:
        """Returns what the service's tasks wait for, the oldest first."""
        awaited = [(slot.awaited, slot) for slot in self.slots(service_id) if slot.awaited is not None]
        stopping = stopping_tasks(task for _, slot in awaited for task in slot.tasks)
        tasks = sorted((task for task, _ in awaited), key=_creation_order)
        task_waits = ((task, wait_of(task, stopping, self._hostname)) for task in tasks)
        return [
            TaskWait(task.id, wait.sentence(_name(task)), wait)
            for task, wait in task_waits
            if wait is not None
        ]

    def draining_nodes(self, service_id: str) -> list[str]:
        """Returns the hostnames of the drained nodes on which a task of the service has yet to end."""
        if not self._drained:
            return []
        node_ids = {
            task.node_id
            for slot in self.slots(service_id)
            for task in slot.tasks
            if task.node_id in self._drained
            and is_occupying(task)
            and availability_for(self._nodes[task.node_id], task.endpoint.spec) == pb.NODE_AVAILABILITY_DRAIN
        }
        return sorted(map(self._hostname, node_ids))

    def with_stale_gateways(self) -> list[str]:
        """Names the services whose tasks an older leader left a way out of internal networks."""
        return [
            service.spec.name
            for service_id, service in self._services.items()
            if not service.has_left_ingress
            and any(
                is_occupying(task)
                and has_stale_gateway(self._specs[task.id].task, service.spec.endpoint_spec)
                for slot in self.slots(service_id)
                for task in slot.tasks
            )
        ]

    def _hostname(self, node_id: str) -> str:
        node = self._nodes.get(node_id, pb.Node())
        return node.spec.name or node.description.hostname or node_id

    def revisions(self, service: Row, tasks: Collection[Row]) -> dict[str, str]:
        """Returns OLD or NEW by task id; nothing unless an update is under way."""
        if not is_under_way(service):
            return {}
        revision = Revision(self._services[service["id"]], self._nodes.get)
        verdicts: dict[tuple[_Specs, str, bool], bool] = {}
        revision_by_task = {}
        for task in tasks:
            if "oneOff" in task:
                continue
            specs, node_id, runs = self._specs[task["id"]], task.get("node", ""), task["state"] == "running"
            key = specs, node_id, runs
            if key not in verdicts:
                specs.task.node_id = node_id
                specs.task.status.state = pb.TASK_STATE_RUNNING if runs else pb.TASK_STATE_NEW
                verdicts[key] = revision.is_outdated(specs.task)
            revision_by_task[task["id"]] = OLD if verdicts[key] else NEW
        return revision_by_task

    def progress(self, service: Row, tasks: Collection[Row], revisions: Mapping[str, str]) -> Row:
        """Returns an update's counts of old, new, healthy and failed tasks, and what it waits for."""

        def is_old(task: pb.Task) -> bool:
            return revisions[task.id] == OLD

        slots, started = self.slots(service["id"]), service["update"]["started"]
        # What a lost node has last reported is not known to run.
        old = [
            task
            for task in tasks
            if task.get("revision") == OLD and task["state"] == "running" and "lostAt" not in task
        ]
        new = [task for slot in slots for task in slot.current if not is_old(task) and is_desired(task)]
        failed = (task for slot in slots if slot.failures for task in failed_tasks(slot) if not is_old(task))
        return {
            "old": len(old),
            "new": len(new),
            "healthy": sum(map(is_ready, new)),
            "failed": sum(since_of(task) >= started for task in failed),
            "waits": _waits(service),
        }


def is_under_way(service: Row) -> bool:
    """Whether the service has an unfinished update or rollback, even a paused one. Never for a job."""
    return service["iteration"] is None and service["update"]["state"] in _UNFINISHED


def _waits(service: Row) -> list[str]:
    """Returns a sentence for each thing that the update waits for. A budget's wait is shown by itself."""
    update = service["update"]
    if update["state"] in _PAUSED:
        return ["Nothing changes until you deploy again or roll back."]
    if update["state"] == "held" or update["stage"] == "pre_start":
        return [update["message"]]
    budget_reason = (service["budgetWait"] or {}).get("reason")
    return [reason for reason in update["waits"] if reason != f"{budget_reason}."]


def _without_spec(task: pb.Task) -> pb.Task:
    """Returns a small copy of the task: no labels, networks, or spec but restart policy and start period.

    That is enough to evaluate its slot, and there are thousands of tasks.
    """
    copy = deepcopy(task)
    for name in ("spec", "service_labels", "networks_attachments"):
        copy.ClearField(name)
    copy.spec.restart_policy.CopyFrom(task.spec.restart_policy)
    if start_period_ns := task.spec.container_spec.healthcheck.start_period_ns:
        copy.spec.container_spec.healthcheck.start_period_ns = start_period_ns
    # A message does not free the memory of cleared fields.
    return pb.Task.FromString(copy.SerializeToString())


def _creation_order(task: pb.Task) -> tuple[int, int]:
    return task.created_at.ToMilliseconds(), task.slot


def _name(task: pb.Task) -> str:
    return f"{task.service_name}.{task.slot}" if task.slot else task.service_name
