"""The problems of nodes whose memory is nearly full, and of services whose processes were OOM-killed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from copy import deepcopy
from dataclasses import replace
from typing import Final, NamedTuple

from swarmlet.api import pb
from swarmlet.api.taskstate import ended_at, is_desired
from swarmlet.monitoring.problems.detection import WARNING, Fault, Problem, memory_advice
from swarmlet.monitoring.rows import Row, seconds
from swarmlet.rules.memory import is_oom_error, oom_kill_count
from swarmlet.rules.revision import Revision

KILL_SECONDS: Final = 24 * 3600.0
"""How long a kill is listed, unless another release replaces its task."""
EFFECT_SECONDS: Final = 600.0
"""How long a kill explains its node's elections and slow syncs, which are listed for as long."""
_LINES_MAX: Final = 3


def memory_problem(node: Row) -> Problem | None:
    pressure = node["memoryPressure"]
    if node["state"] != "ready" or not pressure:
        return None
    reason = f"Only {_mib(pressure['available'])} of {_mib(pressure['total'])} were left."
    if largest := ", ".join(f"{task['name']} ({_mib(task['size'])})" for task in pressure["tasks"]):
        reason += f" Its largest tasks: {largest}."
    return Problem(
        WARNING,
        "memory",
        node["id"],
        f"The memory of {node['name']} is nearly full",
        reason,
        advice='"swarmlet service stats" shows which task grows. Give its service a memory limit, run fewer '
        "tasks there, or add memory.",
        blames={node["id"]: Fault.MEMORY},
    )


class _Kills(NamedTuple):
    """The OOM kills in one task."""

    last_at: float
    processes: int
    has_ended_task: bool
    task: pb.Task

    @property
    def limit_bytes(self) -> int:
        return self.task.spec.resources.limits.memory_bytes


class OomProblems:
    """Keeps the few tasks with kills apart, so that finding the problems does not read all tasks."""

    def __init__(self) -> None:
        self._kills: dict[str, _Kills] = {}
        self._revisions: dict[str, Revision] = {}

    def apply(self, event: pb.WatchEvent) -> None:
        is_deleted = event.kind == pb.CHANGE_KIND_DELETE
        if event.object.HasField("task"):
            self._apply_task(event.object.task, is_deleted=is_deleted)
        elif event.object.HasField("service") and is_deleted:
            self._revisions.pop(event.object.service.id, None)
        elif event.object.HasField("service"):
            # A copy, so that the event and the rest of the service can be freed.
            service = pb.Service(spec=pb.ServiceSpec(task_template=event.object.service.spec.task_template))
            self._revisions[event.object.service.id] = Revision(service, node_of=lambda _: None)

    def _apply_task(self, task: pb.Task, *, is_deleted: bool) -> None:
        count = oom_kill_count(task)
        if not count or task.one_off or is_deleted:
            self._kills.pop(task.id, None)
            return
        has_ended = is_oom_error(task.status.err)
        last_at = seconds(task.status.container_status.oom_kills.last_at)
        self._kills[task.id] = _Kills(
            ended_at(task).timestamp() if has_ended else last_at,
            count,
            has_ended,
            deepcopy(task),
        )

    def added_to(
        self,
        problems: Mapping[str, Problem],
        services: Mapping[str, Row],
        names: Mapping[str, str],
        now: float,
    ) -> Iterable[Problem]:
        """Returns the services' problems with their kills, still one for each. `names` are those of nodes."""
        by_service: defaultdict[str, list[_Kills]] = defaultdict(list)
        for kills in sorted(self._kills.values(), key=lambda kills: kills.last_at, reverse=True):
            if kills.last_at > now - KILL_SECONDS and self._is_current(kills.task):
                by_service[kills.task.service_id].append(kills)
        merged = dict(problems)
        for service_id, tasks in by_service.items():
            found = _kills_problem(services[service_id], tasks, names, now)
            if (worse := problems.get(service_id)) is not None:
                is_cause = any(map(is_oom_error, worse.reason.splitlines()))
                added = found.reason if is_cause else f"Also in the last day: {found.reason}"
                found = replace(worse, reason=f"{worse.reason}\n{added}".strip(), blames=found.blames)
            merged[service_id] = found
        return merged.values()

    def _is_current(self, task: pb.Task) -> bool:
        """Whether the task is of its service's present release, or still runs beside that."""
        revision = self._revisions.get(task.service_id)
        return revision is not None and (is_desired(task) or revision.is_same_release(task))


def _kills_problem(service: Row, tasks: list[_Kills], names: Mapping[str, str], now: float) -> Problem:
    """Returns the problem of a service's kills, which are sorted newest first."""
    lines = dict.fromkeys(
        _describe(kills, names.get(kills.task.node_id, "a removed node")) for kills in tasks
    )
    recent = (kills for kills in tasks if now - kills.last_at < EFFECT_SECONDS)
    return Problem(
        WARNING,
        "service",
        service["id"],
        f"{service['name']} has run out of memory",
        "\n".join(list(lines)[:_LINES_MAX]),
        tasks[-1].last_at,
        f"{memory_advice(service['name'])} This is listed for a day, or until an update replaces the tasks.",
        cause_id="memory",
        blames={kills.task.node_id: Fault.MEMORY for kills in recent if not kills.limit_bytes},
    )


def _describe(kills: _Kills, node_name: str) -> str:
    victim = "a task" if kills.has_ended_task else f"at least {kills.processes} of a task's processes"
    limit = f"Its limit is {_mib(kills.limit_bytes)}." if kills.limit_bytes else "It has no limit."
    return f"The kernel of {node_name} has killed {victim} for lack of memory. {limit}"


def _mib(size_bytes: int) -> str:
    return f"{size_bytes / (1 << 20):,.0f} MiB"
