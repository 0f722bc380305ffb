"""The problems of nodes whose memory is nearly full, and of services whose processes were OOM-killed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from swarmlet.api import pb
from swarmlet.api.taskstate import ended_at
from swarmlet.monitoring.problems.detection import WARNING, Fault, Problem, memory_advice
from swarmlet.monitoring.rows import Row, seconds
from swarmlet.rules.memory import is_oom_error, oom_kill_count

KILL_SECONDS: Final = 24 * 3600.0
"""How long a kill is listed, unless its service is updated."""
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
    service_id: str
    node_id: str
    processes: int
    limit_bytes: int
    has_ended_task: bool


class OomProblems:
    """Keeps the few tasks with kills apart, so that finding the problems does not read all tasks."""

    def __init__(self) -> None:
        self._kills: dict[str, _Kills] = {}

    def apply(self, event: pb.WatchEvent) -> None:
        task = event.object.task
        count = oom_kill_count(task)
        if not count or task.one_off or event.kind == pb.CHANGE_KIND_DELETE:
            self._kills.pop(task.id, None)
            return
        has_ended = is_oom_error(task.status.err)
        last_at = seconds(task.status.container_status.oom_kills.last_at)
        self._kills[task.id] = _Kills(
            ended_at(task).timestamp() if has_ended else last_at,
            task.service_id,
            task.node_id,
            count,
            task.spec.resources.limits.memory_bytes,
            has_ended,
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
        for kills in sorted(self._kills.values(), reverse=True):
            service = services.get(kills.service_id)
            if service is not None and kills.last_at > max(now - KILL_SECONDS, _replaced_at(service)):
                by_service[kills.service_id].append(kills)
        merged = dict(problems)
        for service_id, tasks in by_service.items():
            found = _kills_problem(services[service_id], tasks, names, now)
            if (worse := problems.get(service_id)) is not None:
                is_cause = any(map(is_oom_error, worse.reason.splitlines()))
                added = found.reason if is_cause else f"Also in the last day: {found.reason}"
                found = replace(worse, reason=f"{worse.reason}\n{added}".strip(), blames=found.blames)
            merged[service_id] = found
        return merged.values()


def _replaced_at(service: Row) -> float:
    """Returns the time until which kills belong to an earlier revision: for a rollback, that is its end."""
    update = service["update"]
    return float(update["completed" if update["state"] == "rollback_completed" else "started"])


def _kills_problem(service: Row, tasks: list[_Kills], names: Mapping[str, str], now: float) -> Problem:
    """Returns the problem of a service's kills, which are sorted newest first."""
    lines = dict.fromkeys(_describe(kills, names.get(kills.node_id, kills.node_id)) for kills in tasks)
    recent = (kills for kills in tasks if now - kills.last_at < EFFECT_SECONDS)
    return Problem(
        WARNING,
        "service",
        service["id"],
        f"{service['name']} has run out of memory",
        "\n".join(list(lines)[:_LINES_MAX]),
        tasks[-1].last_at,
        f"{memory_advice(service['name'])} This is listed for a day, or until the service's next update.",
        cause_id="memory",
        blames={kills.node_id: Fault.MEMORY for kills in recent if not kills.limit_bytes},
    )


def _describe(kills: _Kills, node_name: str) -> str:
    victim = "a task" if kills.has_ended_task else f"at least {kills.processes} of a task's processes"
    limit = f"Its limit is {_mib(kills.limit_bytes)}." if kills.limit_bytes else "It has no limit."
    return f"The kernel of {node_name} has killed {victim} for lack of memory. {limit}"


def _mib(size_bytes: int) -> str:
    return f"{size_bytes / (1 << 20):,.0f} MiB"
