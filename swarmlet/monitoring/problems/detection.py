"""Problems that need a person's attention now, worst first. Pure: from rows and the time to problems.

A service or node has one problem at a time, the worst, with the whole reason and a remedy: the list must be
short enough to read without filters. Normal activity of a cluster, such as starting tasks, is not a
problem. `folding` puts the problems that a node's fault explains into that node's problem.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from enum import Enum, Flag, auto
from typing import Final, NamedTuple

from swarmlet.monitoring.rows import Row
from swarmlet.rules.convergence.waits import Wait
from swarmlet.rules.copies import REMEDY

CRITICAL, WARNING = "critical", "warning"
_SEVERITIES: Final = (CRITICAL, WARNING)
_KINDS: Final = (
    "majority",
    "node",
    "manager",
    "network",
    "disk",
    "volume",
    "route",
    "service",
    "image",
    "certificate",
    "backup",
    "work",
)
"""In the order in which problems of one severity are listed."""

START_SECONDS: Final = 30.0
"""How long a task may take to start before that counts as a problem."""
FAILURE_SECONDS: Final = 300.0
"""How long a task's failure counts as a problem of a service that runs again."""
ROLLBACK_SECONDS: Final = 24 * 3600.0
"""How long a rolled-back update counts as a problem."""
SUSPECT_SECONDS: Final = 3600.0
"""How long after its end an update is blamed for tasks that fail."""
ISSUE_SECONDS: Final = 60.0
"""How long a name's first certificate may take: the routers have to start first."""
WAITS_MAX: Final = 3
"""How many of the tasks that wait are named."""
_FAILURES_MIN: Final = 3

_ENDED: Final = frozenset({"complete", "shutdown", "failed", "rejected", "remove", "orphaned"})
FAILED: Final = frozenset({"failed", "rejected"})
_TO_GO: Final = frozenset({"shutdown", "remove", "failed", "rejected", "orphaned"})
"""As a desired state: the task is not wanted any more."""


REPLACE_ADVICE: Final = (
    '"swarmlet node add USER@HOST" replaces it by a host with its name or address, and '
    '"swarmlet node rm --uninstall NODE" removes it'
)
LATE_REASON: Final = f"A task has not started within {START_SECONDS:.0f} s, and reports no error."
_DEPLOY_ADVICE: Final = "Deploy a version that works."
_RESTORE_ADVICE: Final = (
    "If only the node's daemon is silent, its old task may still serve. "
    'If the node is lost for good, "swarmlet volume restore" brings a backup to another one.'
)


class Fault(Flag):
    """What is wrong with a node, as far as it explains other problems."""

    DOWN = auto()
    DISK = auto()
    """It is Ready, but its disk is full or read-only."""


class Evidence(Enum):
    """The tasks that make up the problem of a service or job. `folding` looks at their nodes."""

    PRESENT = auto()
    """Those that are missing, or have just failed."""
    FAILED = auto()
    """All that have failed, however long ago."""


class TaskWait(NamedTuple):
    task_id: str
    sentence: str
    wait: Wait


@dataclass
class Health:
    """A service's tasks, counted; part of its row."""

    wanted: int = 0
    running: int = 0
    completed: int = 0
    """Slots that are done: of a job, of a service that runs once, or of a periodic command for now."""
    starting: int = 0
    failed: int = 0
    """Failures within FAILURE_SECONDS of tasks with the present spec. A power loss is none of a service."""
    reason: str = ""
    """The full reason why the last task that should run does not."""
    reason_task: str = ""
    reason_state: str = ""
    """The state of that task."""
    reason_at: float = 0
    failing_since: float = 0
    """The first of the failures that have followed each other until now, as far as tasks are remembered."""
    waiting_since: float = 0
    """When the oldest task that does not run yet was created; 0 if there is none."""
    unplaced: int = 0
    """Tasks that wait for a node."""
    placed_since_update: bool = False
    """Whether a task that was created since the last update began has got a node."""
    left_on: set[str] = field(default_factory=set)
    """Nodes that have not reported the end of a task that was replaced."""
    waits_for_data: bool = False
    """Whether a task waits because of its volumes."""
    inactive_nodes: set[str] = field(default_factory=set)
    """The hostnames of the drained or paused nodes that such tasks wait for."""

    def row(self) -> Row:
        return {
            "wanted": self.wanted,
            "running": self.running,
            "completed": self.completed,
            "starting": self.starting,
            "failed": self.failed,
            "reason": self.reason,
            "reasonTask": self.reason_task,
            "reasonAt": self.reason_at,
        }


@dataclass(frozen=True)
class Problem:
    severity: str
    kind: str
    """One of `_KINDS`."""
    id: str
    title: str
    reason: str = ""
    """The cause."""
    since: float = 0
    advice: str = ""
    """The remedy."""
    facts: Row = field(default_factory=dict)
    cause_id: str = ""
    """Tells the causes of one kind and id apart, so that each is posted. Unlike the texts, it is stable."""
    blames: Mapping[str, Fault] = field(default_factory=dict)
    """The faults that this problem reports, by node id."""
    follows: Mapping[str, Fault] = field(default_factory=dict)
    """By node id: it is only a consequence if each of these nodes is blamed for one of these faults."""
    evidence: Evidence | None = None
    advice_as_consequence: str = ""
    """What is left of `advice` then, beside the remedy of its cause."""
    consequences: tuple[Problem, ...] = ()

    def row(self) -> Row:
        shown = ("severity", "kind", "id", "title", "reason", "since", "advice", "facts")
        row = {key: getattr(self, key) for key in shown}
        row["consequences"] = [each.row() for each in self.consequences]
        return {key: value for key, value in row.items() if value}


def slot_of(task: Row) -> object:
    """Returns what a task has in common with those that it replaces."""
    return task.get("slot") or task.get("node", task["id"])


def is_wanted(task: Row) -> bool:
    return task.get("desired", "new") not in _TO_GO


def health_of(
    service: Row, tasks: Collection[Row], now: float, move_ends: Mapping[str, float] | None = None
) -> Health:
    """Counts tasks as `service ls` does. One that waits for a volume's move is not late until its end."""
    health, is_job = Health(), service["iteration"] is not None
    tasks = [task for task in tasks if "oneOff" not in task]
    if is_job:
        # Of a job the newest run alone.
        tasks = [task for task in tasks if task.get("iteration") == service["iteration"]]
    finished = set() if is_job else _finished(tasks)
    completed = set() if is_job else finished | _between_runs(tasks, now)
    slots = set()
    failures = []
    for task in tasks:
        state, slot = task["state"], slot_of(task)
        should_run = is_wanted(task)
        if should_run or (is_job and state in FAILED):
            slots.add(slot)
        if "node" not in task:
            health.unplaced += should_run
            health.waits_for_data |= should_run and task.get("waitsFor") == "volume"
            if should_run and "inactiveNode" in task:
                health.inactive_nodes.add(task["inactiveNode"])
        elif task["created"] >= service["update"]["started"]:
            health.placed_since_update = True
        if state == "running" and not should_run:
            health.left_on.add(task.get("node", ""))
        if is_job and state == "complete":
            completed.add(slot)
            continue
        if should_run:
            if state == "running":
                health.running += 1
                continue
            if state not in _ENDED:
                health.starting += 1
                moves = [move_ends.get(name, 0) for name in task.get("volumes", ())] if move_ends else []
                due_at = max([task["created"], *moves])
                health.waiting_since = min(health.waiting_since or now, due_at)
                if due_at == math.inf:
                    continue
        if slot in finished:
            # It has succeeded in the end, so its failed attempts are no news.
            continue
        is_of_now = task.get("version", 0) == service["version"]
        if state in FAILED and is_of_now:
            failures.append(task["since"])
        is_own_failure = state in FAILED and is_of_now and (is_job or "interrupted" not in task)
        if is_own_failure and now - task["since"] < FAILURE_SECONDS:
            health.failed += 1
        if task.get("error") and (is_of_now or should_run) and task["since"] >= health.reason_at:
            health.reason, health.reason_at = task["error"], task["since"]
            health.reason_task, health.reason_state = task["id"], state
    if health.waiting_since - health.reason_at > FAILURE_SECONDS:
        # The service ran well in between.
        health.reason, health.reason_task, health.reason_state, health.reason_at = "", "", "", 0
    health.failing_since = _first_in_a_row(failures, health.reason_at)
    health.completed = len(completed)
    health.wanted = len(slots | completed) if service["replicas"] is None else service["replicas"]
    return health


def _finished(tasks: Collection[Row]) -> set[object]:
    """Returns the slots whose newest task is done for good, as that of a migration is."""
    if not any(task.get("done") for task in tasks):
        return set()
    kept = (task for task in tasks if task.get("desired") != "remove")
    newest = {slot_of(task): task for task in sorted(kept, key=lambda task: task["created"])}
    return {slot for slot, task in newest.items() if task.get("done") and "period" not in task}


def _first_in_a_row(failures: Iterable[float], last: float) -> float:
    """Goes back from the last failure to the first before which the service ran well for a while."""
    first = last
    for earlier in sorted(failures, reverse=True):
        if 0 < first - earlier < FAILURE_SECONDS:
            first = earlier
    return first


def _between_runs(tasks: Collection[Row], now: float) -> set[object]:
    """Returns the slots whose last run was periodic, and whose next one is not late."""
    if not any("period" in task for task in tasks):
        return set()
    begun = (task for task in tasks if task["state"] in ("running", "complete", *FAILED))
    last = {slot_of(task): task for task in sorted(begun, key=lambda task: task["created"])}
    return {
        slot
        for slot, task in last.items()
        if "period" in task and now < task["since"] + task["period"] + START_SECONDS
    }


def is_caused_by_update(service: Row, health: Health, now: float) -> bool:
    """Whether the last update probably caused the service's problem, so that a rollback would end it."""
    update = service["update"]
    if not service["tasksChanged"]:
        return False
    if health.unplaced and health.placed_since_update and health.left_on:
        # The new spec had a node, which was lost.
        return False
    if update["state"] in ("updating", "held", "paused"):
        return True
    if update["state"] != "completed" or now - update["completed"] > SUSPECT_SECONDS:
        return False
    return not health.placed_since_update if health.unplaced else health.failed > 0


def service_problem(
    service: Row, health: Health, now: float, waits: Sequence[TaskWait] = ()
) -> Problem | None:
    """Returns the worst problem of a service that is no job."""
    name, update = service["name"], service["update"]
    is_undoable = is_caused_by_update(service, health, now)
    budget = service["budgetWait"] or {"isStalled": False}
    rolling = {"updating": "update", "rollback_started": "rollback"}.get(update["state"])
    stalled = {each for each in waits if rolling and now >= each.wait.stalled_at}

    def problem(severity: str, title: str, since: float, reason: str, advice: str = "") -> Problem:
        reported = [reason] if reason else []
        if health.reason and health.reason not in reason:
            reported.append(health.reason)
        # Why a task has no node is its error, and so the reason already.
        causes = (each for each in waits if each in stalled or not each.wait.is_routine)
        reported += [each.sentence for each in causes if each.wait.hostname][:WAITS_MAX]
        if budget["isStalled"]:
            reported.append(f"{budget['reason']}.")
        undo = f' "swarmlet service rollback {name}" undoes its last update.' if is_undoable else ""
        return Problem(
            severity,
            "service",
            service["id"],
            title,
            "\n".join(reported) or _silent_reason(health),
            since,
            (advice or task_advice(name, health)) + undo,
            facts={"undo": is_undoable, "task": health.reason_task},
            advice_as_consequence=_RESTORE_ADVICE if health.waits_for_data else "",
            cause_id=health.reason_state or "late",
            evidence=Evidence.PRESENT,
        )

    def rollback_problem(title: str, since: float, reason: str) -> Problem:
        found = problem(WARNING, title, since, reason, _DEPLOY_ADVICE)
        return replace(found, cause_id=f"rollback {update['started']}", evidence=None)

    is_short = health.running + health.completed < health.wanted
    # Right after a change there may be no task yet.
    is_late = now - (health.waiting_since or max(health.reason_at, service["updated"])) > START_SECONDS
    has_failed = now - health.reason_at < FAILURE_SECONDS
    severity = CRITICAL if is_short and not health.running else WARNING
    count = f"{health.running} of {health.wanted} running"
    if update["state"] in ("paused", "rollback_paused"):
        what = "rollback" if update["state"] == "rollback_paused" else "update"
        title = f"The {what} of {name} is paused, {count}"
        reason = _failure(service["image"], update["message"])
        found = problem(severity, title, update["started"], reason, _DEPLOY_ADVICE)
        return replace(found, cause_id=f"{update['state']} {update['started']}", evidence=Evidence.FAILED)
    if update.get("stage") == "pre_start" and not health.running and not health.starting:
        # A first deployment: its tasks are not due yet.
        return None
    failure = _failure(update["failedImage"], update["failure"])
    blamed = failure if update["state"] == "rollback_started" else ""
    if is_undoable and not health.unplaced:
        blamed = _failure(service["image"], "")
    if is_short and (has_failed or is_late):
        title = f"{name} does not run" if severity == CRITICAL else f"{name} has {count}"
        since = health.failing_since or health.waiting_since or service["updated"]
        return problem(severity, title, since, blamed)
    if health.failed and (update["state"] == "updating" or health.failed >= _FAILURES_MIN):
        what = "The update of " if update["state"] == "updating" else ""
        return problem(WARNING, f"{what}{name} keeps failing, {count}", health.failing_since, blamed)
    if budget["isStalled"] or stalled:
        title = f"The {rolling} of {name} is stalled" if rolling else f"A task of {name} cannot be stopped"
        advice = f'To go on anyway, run "{budget["remedy"]}".' if budget["isStalled"] else ""
        found = problem(WARNING, f"{title}, {count}", update["started"] if rolling else now, "", advice)
        return replace(found, cause_id=f"stalled {update['started']}", evidence=None)
    if service["undo"]:
        # Only an automatic rollback leaves no previous spec; a user's own is no problem.
        return None
    if update["state"] == "rollback_started":
        title = f"The update of {name} failed and is being rolled back, {count}"
        return rollback_problem(title, update["started"], failure or update["message"])
    if update["state"] == "rollback_completed" and now - update["completed"] < ROLLBACK_SECONDS:
        title = f"The last update of {name} failed and was rolled back"
        return rollback_problem(title, update["completed"], failure)
    return None


def _silent_reason(health: Health) -> str:
    """Says what is known of tasks that are missing without an error."""
    if health.starting:
        return LATE_REASON
    if health.running + health.completed < health.wanted:
        return "A task is missing, and none has been created in its place."
    return ""


def task_advice(name: str, health: Health) -> str:
    """Returns what to do about the tasks of a service or job that do not run."""
    if health.inactive_nodes:
        commands = (f'"swarmlet node update --availability active {each}"' for each in health.inactive_nodes)
        return f"Let the node with the data take tasks again: {', '.join(sorted(commands))}."
    if health.waits_for_data:
        return 'Provide what the task waits for. "swarmlet volume ls" shows where its data is.'
    if health.unplaced:
        return "Provide a node that meets what the task needs, or change those needs."
    if health.reason_state == "failed":
        return f'"swarmlet service logs {name}" shows what it has printed.'
    if health.reason_state == "rejected":
        return "Correct what the error names, in the service or on the task's node."
    return f'"swarmlet service ps --no-trunc {name}" shows the state and the node of each task.'


def opened_path_problem(service: Row) -> Problem | None:
    """Returns the problem of an automatic rollback that has taken access rules away."""
    update = service["update"]
    if not update["opened"]:
        return None
    title = f"The rollback of {service['name']} has opened a path to everybody"
    advice = (
        'Deploy a version that works, or give the route its rules with "swarmlet service update --route-add".'
    )
    return Problem(
        CRITICAL, "route", service["id"], title, "\n".join(update["opened"]), update["started"], advice
    )


def _failure(image: str, reason: str) -> str:
    """Says which image an update failed with, and why. Its digest is cut short, to leave room for that."""
    name, separator, digest = image.partition("@sha256:")
    return f"Image: {name}{separator}{digest[:12]}\n{reason}".strip() if image else reason


def node_problem(node: Row, tasks: int, now: float) -> Problem | None:
    """Returns the problem of a node that is not ready. `tasks` are the last ones known to run there."""
    if node["state"] == "ready" or (node["state"] != "down" and now - node["since"] < START_SECONDS):
        return None
    is_down = node["state"] == "down"
    title = f"Node {node['name']} is {'down' if is_down else 'not responding'}"
    reason, advice = node["message"], "Correct that on the host."
    if node["downCause"] in ("none", "heartbeat-failure"):
        reason = "Its daemon does not respond: the host, its network or the daemon is down."
    if node["downCause"] in ("none", "heartbeat-failure", "not-restarted"):
        advice = 'Start the host, or check its network and "systemctl status swarmlet" there.'
    return Problem(
        CRITICAL if is_down else WARNING,
        "node",
        node["id"],
        title,
        reason,
        node["since"],
        f"{advice} If it is gone for good, {REPLACE_ADVICE.replace('NODE', node['name'])}.",
        facts={"tasks": tasks},
        cause_id="silent" if node["isSilent"] else "not_ready",
        blames={node["id"]: Fault.DOWN},
    )


def copy_problem(node: Row) -> Problem | None:
    if not node["copies"]:
        return None
    title = f"A copy of node {node['name']} is running"
    return Problem(
        WARNING, "node", f"copy-of-{node['id']}", title, "\n".join(node["copies"]), advice=f"{REMEDY}."
    )


def port_problem(node: Row) -> Problem | None:
    if node["state"] != "ready" or not node["portConflicts"]:
        return None
    return Problem(
        WARNING,
        "node",
        f"ports-of-{node['id']}",
        f"A program on {node['name']} has a published port",
        "\n".join(node["portConflicts"]),
        advice="Stop the program or give it another port, or publish another port.",
    )


def certificate_problem(certificate: Row, now: float) -> Problem | None:
    """Returns the problem of a certificate that routes use: missing, not renewed, or about to expire."""
    name, error, not_after = certificate["name"], certificate["error"], certificate["notAfter"]

    def problem(severity: str, title: str, since: float) -> Problem:
        advice = f'The leader keeps trying. "swarmlet certificate renew {name}" tries at once.'
        if certificate["source"] == "user":
            advice = 'Replace it with "swarmlet certificate add".'
        return Problem(
            severity, "certificate", certificate["id"], title, error, since, advice, cause_id=title
        )

    if not certificate["inUse"]:
        return None
    if not not_after:
        is_late = certificate["hasFailed"] or now - certificate["created"] > ISSUE_SECONDS
        return problem(CRITICAL, f"{name} has no certificate", certificate["created"]) if is_late else None
    if now >= not_after:
        return problem(CRITICAL, f"The certificate of {name} has expired", not_after)
    if now >= certificate["expiringFrom"]:
        title = f"The certificate of {name} expires on {datetime.fromtimestamp(not_after, UTC):%Y-%m-%d}"
        return problem(WARNING, title, certificate["expiringFrom"])
    return problem(WARNING, f"The certificate of {name} cannot be renewed", 0) if error else None


def sorted_problems(problems: Iterable[Problem]) -> list[Problem]:
    """Sorts the problems: worst first, and among equals the newest."""
    return sorted(
        problems, key=lambda p: (_SEVERITIES.index(p.severity), _KINDS.index(p.kind), -p.since, p.title)
    )
