"""How far each rolling update is: its old, new and healthy tasks, and what it waits for.

Whether a task is old is decided by the orchestrator's own rule, `Revision`, and what it waits for by
`rules.convergence.waits`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from copy import deepcopy
from typing import Final
from weakref import WeakValueDictionary

from swarmlet.api import pb
from swarmlet.api.defaults import UPDATE_MONITOR_NS
from swarmlet.monitoring.problems.detection import FAILED, WAITS_MAX, TaskWait, is_wanted, slot_of
from swarmlet.monitoring.rows import Row
from swarmlet.rules.convergence.slot_tasks import is_awaited
from swarmlet.rules.convergence.waits import is_stopping, stopping_tasks, wait_of
from swarmlet.rules.revision import Revision
from swarmlet.util.plurals import counted
from swarmlet.util.quantities import format_duration

OLD, NEW = "old", "new"

_PAUSED: Final = ("paused", "rollback_paused")
_UNFINISHED: Final = ("updating", "held", "rollback_started", *_PAUSED)


class _Specs:
    """What `Revision` compares of a task. All tasks that are alike share one."""

    def __init__(self, encoded: bytes) -> None:
        self.task = pb.Task.FromString(encoded)


class Rollouts:
    """Keeps the specs that rows leave out. Call `apply` with every event."""

    def __init__(self) -> None:
        self._services: dict[str, pb.Service] = {}
        self._nodes: dict[str, pb.Node] = {}
        self._specs: dict[str, _Specs] = {}
        """By task id."""
        self._changing: dict[str, dict[str, pb.Task]] = {}
        """By service and id: the tasks that are yet to start or to stop."""
        self._shared: WeakValueDictionary[bytes, _Specs] = WeakValueDictionary()

    def apply(self, event: pb.WatchEvent) -> None:
        kind, stored = event.object.WhichOneof("object"), event.object
        if kind == "task":
            self._note_progress(stored.task, is_gone=event.kind == pb.CHANGE_KIND_DELETE)
        if event.kind == pb.CHANGE_KIND_DELETE:
            self._services.pop(stored.service.id, None)
            self._nodes.pop(stored.node.id, None)
            self._specs.pop(stored.task.id, None)
        elif kind == "service":
            # Copies: a part of a message would keep the whole response in memory.
            self._services[stored.service.id] = pb.Service(spec=stored.service.spec)
        elif kind == "node":
            self._nodes[stored.node.id] = deepcopy(stored.node)
        elif kind == "task":
            specs = pb.Task(spec=stored.task.spec, endpoint=pb.Endpoint(spec=stored.task.endpoint.spec))
            encoded = specs.SerializeToString(deterministic=True)
            if (shared := self._shared.get(encoded)) is None:
                shared = self._shared[encoded] = _Specs(encoded)
            self._specs[stored.task.id] = shared

    def _note_progress(self, task: pb.Task, *, is_gone: bool) -> None:
        changing = self._changing.setdefault(task.service_id, {})
        changing.pop(task.id, None)
        if not (is_gone or task.one_off) and (is_awaited(task) or is_stopping(task)):
            changing[task.id] = deepcopy(task)
            changing[task.id].ClearField("spec")
        if not changing:
            del self._changing[task.service_id]

    def waits(self, service_id: str) -> list[TaskWait]:
        """Returns what the service's tasks wait for, the oldest first."""
        tasks = sorted(self._changing.get(service_id, {}).values(), key=_age)
        stopping = stopping_tasks(tasks)
        found = ((task, wait_of(task, stopping, self._hostname)) for task in tasks)
        return [
            TaskWait(task.id, wait.sentence(_name(task)), wait) for task, wait in found if wait is not None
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
        found = {}
        for task in tasks:
            if "oneOff" in task:
                continue
            specs, node_id, runs = self._specs[task["id"]], task.get("node", ""), task["state"] == "running"
            key = specs, node_id, runs
            if key not in verdicts:
                specs.task.node_id = node_id
                specs.task.status.state = pb.TASK_STATE_RUNNING if runs else pb.TASK_STATE_NEW
                verdicts[key] = revision.is_outdated(specs.task)
            found[task["id"]] = OLD if verdicts[key] else NEW
        return found

    def progress(self, service: Row, tasks: Collection[Row]) -> Row:
        """Returns what the page shows of an update under way. The tasks have their `revision`."""
        # What a lost node has last reported is not known to run.
        old = [t for t in tasks if t.get("revision") == OLD and t["state"] == "running" and "lostAt" not in t]
        tried = [task for task in tasks if task.get("revision") == NEW]
        new = [task for task in tried if is_wanted(task) and task["state"] not in FAILED]
        failed = [t for t in tried if t["state"] in FAILED and t["since"] >= service["update"]["started"]]
        spec, waits = self._services[service["id"]].spec, self.waits(service["id"])
        return {
            "old": len(old),
            "new": len(new),
            "healthy": sum(task["state"] == "running" for task in new),
            "failed": len(failed),
            "waits": list(_waits(service, spec, old, new, waits)),
        }


def is_under_way(service: Row) -> bool:
    return service["iteration"] is None and service["update"]["state"] in _UNFINISHED


def _waits(
    service: Row, spec: pb.ServiceSpec, old: list[Row], new: list[Row], waits: list[TaskWait]
) -> Iterator[str]:
    """Yields a sentence for each thing that the update waits for."""
    update = service["update"]
    if update["state"] in _PAUSED:
        yield "Nothing changes until you deploy again or roll back."
        return
    if update["state"] == "held" or update["stage"] == "pre_start":
        yield update["message"]
        return
    # The new tasks that a budget holds back are ready, and wait for nothing else.
    awaited = {task["id"] for task in new if task["state"] != "ready" or not service["budgetWait"]}
    starting = [each.sentence for each in waits if each.task_id in awaited]
    yield from starting[:WAITS_MAX]
    if len(starting) > WAITS_MAX:
        yield f"{counted(len(starting) - WAITS_MAX, 'more task')} must start."
    if starting or service["budgetWait"]:
        return
    config = spec.rollback_config if update["state"] == "rollback_started" else spec.update_config
    replaced = {slot_of(task) for task in new}
    has_next = update["stage"] != "canary" and not set(map(slot_of, old)) <= replaced
    if has_next and config.delay_ns:
        yield f"The next task follows after a delay of {format_duration(config.delay_ns)}."
    elif has_next:
        yield "The next task is about to be replaced."
    else:
        monitor_ns = config.monitor_ns if config.HasField("monitor_ns") else UPDATE_MONITOR_NS
        yield f"The new tasks must keep running for {format_duration(monitor_ns)}."


def _age(task: pb.Task) -> tuple[int, int]:
    return task.created_at.ToMilliseconds(), task.slot


def _name(task: pb.Task) -> str:
    return f"{task.service_name}.{task.slot}" if task.slot else task.service_name
