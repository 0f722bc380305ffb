"""One cause makes one entry: the problems that a node's fault explains are listed inside its problem. Pure.

A problem is folded only if the faults of nodes explain all of it. A service that would lack a task anyway
keeps its own entry, because fixing the node would not be its remedy.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace

from swarmlet.monitoring.health import FAILURE_SECONDS, failed_tasks, since_of
from swarmlet.monitoring.problems.detection import CRITICAL, Evidence, Fault, Problem, sorted_problems
from swarmlet.monitoring.problems.managers import NO_MARGIN
from swarmlet.monitoring.rows import Row
from swarmlet.placement.filters import VOLUME
from swarmlet.rules.data.storage import claimable_names
from swarmlet.rules.tasks.slot_tasks import SlotTasks

type Holders = Mapping[str, Collection[str]]
"""The ids of the nodes with a claim, by the name of the volume or path."""

type _Suspect = tuple[str, Fault]
"""A node's id, which is empty if no node can be the cause, and the faults that would make it the cause."""


def folded(problems: Collection[Problem]) -> list[Problem]:
    """Returns the list as users see it: sorted, and with each consequence inside its causes."""
    blaming: defaultdict[str, list[Problem]] = defaultdict(list)
    for problem in problems:
        for node_id in problem.blames:
            blaming[node_id].append(problem)
    consequences: defaultdict[tuple[str, str], list[Problem]] = defaultdict(list)
    top_problems = []
    for problem in problems:
        causes = [
            next((cause for cause in blaming.get(node_id, ()) if cause.blames[node_id] & faults), None)
            for node_id, faults in problem.follows.items()
        ]
        if problem.blames or not causes or None in causes:
            top_problems.append(problem)
            continue
        for key in {(cause.kind, cause.id) for cause in causes if cause is not None}:
            consequences[key].append(_as_consequence(problem))
    return sorted_problems(
        _with_consequences(cause, consequences.get((cause.kind, cause.id), ())) for cause in top_problems
    )


def _as_consequence(problem: Problem) -> Problem:
    """Takes the problem's own remedies away, such as a rollback: that of its cause is the one to follow."""
    facts = {**problem.facts, "undo": False} if problem.facts else {}
    remedy = problem.advice_as_consequence
    group = problem.group._replace(advice=remedy) if problem.group else None
    return replace(problem, advice=remedy, facts=facts, group=group)


def _with_consequences(cause: Problem, consequences: Collection[Problem]) -> Problem:
    """Returns the cause with its consequences attached; they may make it critical."""
    if not consequences:
        return cause
    is_critical = any(effect.severity == CRITICAL for effect in consequences)
    if cause.is_planned:
        is_critical |= any(effect.kind == "service" or effect.id == NO_MARGIN for effect in consequences)
    severity = CRITICAL if is_critical else cause.severity
    return replace(cause, severity=severity, consequences=tuple(sorted_problems(consequences)))


def claim_holders(claims: Iterable[Row]) -> Holders:
    """Returns the ids of the nodes with an unreleased claim, by the name of the volume or path."""
    holders: defaultdict[str, set[str]] = defaultdict(set)
    for claim in claims:
        if not claim["released"]:
            holders[claim["name"]].add(claim["node"])
    return holders


def with_suspects(
    problem: Problem, service: Row, slots: Collection[SlotTasks], holders: Holders, now: float
) -> Problem:
    """Adds to the problem of a service or job the nodes whose faults would explain it."""
    if problem.evidence is None:
        return problem
    failed = [
        task for slot in slots for task in failed_tasks(slot) if task.spec_version.index == service["version"]
    ]
    suspects = list(_missing_task_suspects(slots, holders))
    if problem.evidence is Evidence.FAILED:
        # It outlasts the tasks that are missing now. A node that is down has made no task fail.
        suspects += [(task.node_id, Fault.DISK) for task in failed] or [("", Fault.DISK)]
    elif not any(Fault.DOWN in faults for _, faults in suspects):
        recent = (task for task in failed if now - since_of(task) < FAILURE_SECONDS)
        suspects += [(task.node_id, Fault.DISK) for task in recent]
    follows: dict[str, Fault] = {}
    for node_id, faults in suspects:
        follows[node_id] = follows.get(node_id, faults) & faults
    return replace(problem, follows=follows)


def _missing_task_suspects(slots: Iterable[SlotTasks], holders: Holders) -> Iterator[_Suspect]:
    """Yields, for each task that should run and does not, the node and the faults that could explain it."""
    for slot in slots:
        if (task := slot.awaited) is None:
            continue
        if task.node_id:
            yield task.node_id, Fault.DISK
            continue
        node_id = next((earlier.node_id for earlier in reversed(slot.tasks) if earlier.node_id), "")
        if task.status.pending_reason == VOLUME:
            claimed = {holder for name in claimable_names(task) for holder in holders.get(name, ())}
            # Where replicas have a claim each, the slot's is on the node that it last ran on.
            node_id = claimed.pop() if len(claimed) == 1 else node_id
        yield node_id, Fault.DOWN | Fault.DISK
