"""The problems of nodes whose memory is nearly full or cannot be limited, and of OOM-killed services."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from copy import deepcopy
from dataclasses import replace
from typing import Final, NamedTuple

from swarmlet.api import pb
from swarmlet.api.taskstate import ended_at, is_desired
from swarmlet.monitoring.problems.detection import STATS_ADVICE, WARNING, Fault, Problem
from swarmlet.monitoring.rows import Row, seconds
from swarmlet.rules.nodes.memory import ENABLE_LIMITS_ADVICE, is_node_oom_error, is_oom_error, oom_kill_count
from swarmlet.rules.services.revision import Revision
from swarmlet.util.plurals import first_few

KILL_SECONDS: Final = 24 * 3600.0
"""How long a kill is listed, unless another release replaces its task."""
EFFECT_SECONDS: Final = 600.0
"""How long a kill explains its node's elections and slow syncs, which are listed for as long."""
SMALL_SHARE: Final = 0.05
SMALL_BYTES_MAX: Final = 256 << 20
"""A task below this size and that share of its node's memory is not what has filled the node."""
_LINES_MAX: Final = 3
_NAMES_MAX: Final = 5
_REMOVED_NODE: Final[Row] = {"name": "a removed node", "memory": 0, "ignoresMemoryLimits": False}


def memory_problem(node: Row) -> Problem | None:
    """Returns a warning if a Ready node's memory is nearly full."""
    pressure = node["memoryPressure"]
    if node["state"] != "ready" or not pressure:
        return None
    reason = f"Only {_mib(pressure['available'])} of {_mib(pressure['total'])} were left."
    if largest := ", ".join(f"{task['name']} ({_mib(task['size'])})" for task in pressure["tasks"]):
        reason += f" Its largest tasks: {largest}."
    remedy = "Run" if node["ignoresMemoryLimits"] else "Give its service a memory limit, run"
    return Problem(
        WARNING,
        "memory",
        node["id"],
        f"The memory of {node['name']} is nearly full",
        reason,
        advice=f'"swarmlet service stats" shows which task grows. {remedy} fewer tasks there, or add memory.',
        blames={node["id"]: Fault.MEMORY},
    )


def ignored_limits_problems(
    nodes: Mapping[str, Row], services: Iterable[Row], tasks_of: Mapping[str, Mapping[str, Row]]
) -> Iterator[Problem]:
    """Yields a problem for each node that runs a task with a memory limit, and cannot enforce it."""
    ignored: dict[str, set[str]] = {
        node["id"]: set() for node in nodes.values() if _ignores_memory_limits(node)
    }
    if not ignored:
        return
    for service in services:
        tasks = tasks_of.get(service["id"], {}).values() if service["memoryLimit"] else ()
        for task in tasks:
            if task["state"] == "running" and task.get("node") in ignored:
                ignored[task["node"]].add(service["name"])
    for node_id, names in ignored.items():
        if names:
            yield Problem(
                WARNING,
                "node",
                _limits_problem_id(node_id),
                f"Memory limits are ignored on {nodes[node_id]['name']}",
                f"Its engine cannot limit memory, so {_first_few_sorted(names)} can take all of it.",
                advice=f"{ENABLE_LIMITS_ADVICE} Or remove the limits.",
            )


def limits_notes(nodes: Iterable[Row], problems: Iterable[Problem]) -> list[str]:
    """Returns a note on the nodes that cannot limit memory, unless a problem says so already."""
    reported = {problem.id for problem in problems}
    names = [
        node["name"]
        for node in nodes
        if _ignores_memory_limits(node) and _limits_problem_id(node["id"]) not in reported
    ]
    return (
        [f"Memory cannot be limited on {_first_few_sorted(names)}. {ENABLE_LIMITS_ADVICE}"] if names else []
    )


def _ignores_memory_limits(node: Row) -> bool:
    return bool(node["state"] == "ready" and node["ignoresMemoryLimits"])


def _limits_problem_id(node_id: str) -> str:
    return f"memory-limits-of-{node_id}"


def _first_few_sorted(names: Collection[str]) -> str:
    return first_few(sorted(names), _NAMES_MAX)


class _Kills(NamedTuple):
    """The OOM kills in one task."""

    last_at: float
    processes: int
    has_ended_task: bool
    task: pb.Task

    @property
    def limit_bytes(self) -> int:
        return self.task.spec.resources.limits.memory_bytes

    @property
    def used_bytes(self) -> int:
        """The task's memory usage shortly before the kill; 0 if unknown, as from nodes of 0.8."""
        return self.task.status.container_status.oom_kills.used_bytes

    @property
    def is_for_node(self) -> bool:
        """Whether the node has run out of memory, as opposed to the task at its own limit."""
        return not self.limit_bytes or is_node_oom_error(self.task.status.err)

    def is_bystander(self, node: Row) -> bool:
        """Whether the task was killed for memory that something else has taken."""
        return self.is_for_node and 0 < self.used_bytes < min(SMALL_SHARE * node["memory"], SMALL_BYTES_MAX)


class OomProblems:
    """Keeps the few tasks with kills apart, so that finding the problems does not read all tasks."""

    def __init__(self) -> None:
        self._kills: dict[str, _Kills] = {}
        self._revisions: dict[str, Revision] = {}

    def apply(self, event: pb.WatchEvent) -> None:
        """Updates the tracked OOM kills and service revisions from a watch event."""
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
        """Records the task's OOM kills. Forgets a task that has none, is deleted, or is one-off."""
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
        nodes: Mapping[str, Row],
        now: float,
    ) -> Iterable[Problem]:
        """Returns the services' problems with the last day's OOM kills merged in, still one per service."""
        by_service: defaultdict[str, list[_Kills]] = defaultdict(list)
        for kills in sorted(self._kills.values(), key=lambda kills: kills.last_at, reverse=True):
            if kills.last_at > now - KILL_SECONDS and self._is_current(kills.task):
                by_service[kills.task.service_id].append(kills)
        merged = dict(problems)
        for service_id, tasks in by_service.items():
            oom_problem = _kills_problem(services[service_id], tasks, nodes, now)
            if (worse := problems.get(service_id)) is not None:
                is_cause = any(map(is_oom_error, worse.reason.splitlines()))
                added = oom_problem.reason if is_cause else f"Also in the last day: {oom_problem.reason}"
                remedy = worse.advice.replace(STATS_ADVICE, _advice(services[service_id], tasks, nodes))
                reason = f"{worse.reason}\n{added}".strip()
                oom_problem = replace(worse, reason=reason, advice=remedy, blames=oom_problem.blames)
                if is_cause:
                    # Its remedy has the figures of this service.
                    oom_problem = replace(oom_problem, group=None)
            merged[service_id] = oom_problem
        return merged.values()

    def _is_current(self, task: pb.Task) -> bool:
        """Whether the task is of its service's present release, or still runs beside that."""
        revision = self._revisions.get(task.service_id)
        return revision is not None and (is_desired(task) or revision.is_same_release(task))


def _kills_problem(service: Row, tasks: list[_Kills], nodes: Mapping[str, Row], now: float) -> Problem:
    """Returns the problem of a service's kills, which are sorted newest first."""
    lines = dict.fromkeys(_describe_kills(kills, _node_of(kills, nodes)) for kills in tasks)
    recent = (kills for kills in tasks if now - kills.last_at < EFFECT_SECONDS)
    is_bystander = _suspect(tasks, nodes) is None
    what = "was killed because its node ran out of memory" if is_bystander else "has run out of memory"
    return Problem(
        WARNING,
        "service",
        service["id"],
        f"{service['name']} {what}",
        "\n".join(list(lines)[:_LINES_MAX]),
        tasks[-1].last_at,
        f"{_advice(service, tasks, nodes)} This is listed for a day, or until an update replaces the tasks.",
        cause_id="memory",
        blames={kills.task.node_id: Fault.MEMORY for kills in recent if kills.is_for_node},
    )


def _suspect(tasks: list[_Kills], nodes: Mapping[str, Row]) -> _Kills | None:
    """Returns the newest kills of a task that may have taken the memory itself."""
    return next((kills for kills in tasks if not kills.is_bystander(_node_of(kills, nodes))), None)


def _advice(service: Row, tasks: list[_Kills], nodes: Mapping[str, Row]) -> str:
    """Returns the remedy for a service's OOM kills, depending on whether it or its node is at fault."""
    name, suspect = service["name"], _suspect(tasks, nodes)
    node = _node_of(suspect or tasks[0], nodes)
    if suspect is None:
        return (
            f'Find what has taken the memory of {node["name"]}: "journalctl -k" there lists all programs '
            f"at the time of the kill. {STATS_ADVICE} Run less on that node, or add memory."
        )
    if node["ignoresMemoryLimits"]:
        return f"{STATS_ADVICE} Memory cannot be limited on {node['name']}. {ENABLE_LIMITS_ADVICE}"
    if suspect.limit_bytes and suspect.is_for_node:
        return f"{STATS_ADVICE} {name} had not reached its limit. Run less on {node['name']}, or add memory."
    command = f"swarmlet service update --limit-memory SIZE {name}"
    return f'{STATS_ADVICE} If {name} leaks, or its limit is too low, run "{command}".'


def _node_of(kills: _Kills, nodes: Mapping[str, Row]) -> Row:
    return nodes.get(kills.task.node_id, _REMOVED_NODE)


def _describe_kills(kills: _Kills, node: Row) -> str:
    victim = "a task" if kills.has_ended_task else f"at least {kills.processes} of a task's processes"
    detail = f"Its limit is {_mib(kills.limit_bytes)}." if kills.limit_bytes else "It has no limit."
    if kills.is_bystander(node):
        detail = f"It used only {_mib(max(kills.used_bytes, 1 << 20))} a few seconds before."
    return f"The kernel of {node['name']} has killed {victim} for lack of memory. {detail}"


def _mib(size_bytes: int) -> str:
    return f"{size_bytes / (1 << 20):,.0f} MiB"
