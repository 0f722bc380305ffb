"""Problems that need a person's attention now, worst first. Pure: from rows and the time to problems.

A service or node has one problem at a time, the worst, with the whole reason: the list must be
short enough to read without filters. Normal activity of a cluster, such as starting tasks, is not a
problem.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Final

from swarmlet.api.wire import SCHEDULES_PAUSED
from swarmlet.control.quorum_errors import NO_LEADER
from swarmlet.monitoring.rows import Row
from swarmlet.rules.copies import REMEDY

CRITICAL, WARNING = "critical", "warning"
_SEVERITIES: Final = (CRITICAL, WARNING)
_KINDS: Final = (
    "majority",
    "node",
    "manager",
    "disk",
    "volume",
    "route",
    "service",
    "image",
    "certificate",
    "backup",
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
_FAILURES_MIN: Final = 3
_DISK_CRITICAL_PERCENT: Final = 3

_ENDED: Final = frozenset({"complete", "shutdown", "failed", "rejected", "remove", "orphaned"})
FAILED: Final = frozenset({"failed", "rejected"})
_TO_GO: Final = frozenset({"shutdown", "remove", "failed", "rejected", "orphaned"})
"""As a desired state: the task is not wanted any more."""


@dataclass
class Health:
    """A service's tasks, counted; part of its row."""

    wanted: int = 0
    running: int = 0
    completed: int = 0
    """Slots that are done: of a job, of a service that runs once, or of a periodic command for now."""
    starting: int = 0
    failed: int = 0
    """Failures within FAILURE_SECONDS of tasks with the present spec."""
    reason: str = ""
    """The full reason why the last task that should run does not."""
    reason_task: str = ""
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
    since: float = 0
    advice: str = ""
    facts: Row = field(default_factory=dict)

    def row(self) -> Row:
        return {key: value for key, value in vars(self).items() if value}


def slot_of(task: Row) -> object:
    """Returns what a task has in common with those that it replaces."""
    return task.get("slot") or task.get("node", task["id"])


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
        is_wanted = task.get("desired", "new") not in _TO_GO
        if is_wanted or (is_job and state in FAILED):
            slots.add(slot)
        if "node" not in task:
            health.unplaced += is_wanted
        elif task["created"] >= service["update"]["started"]:
            health.placed_since_update = True
        if state == "running" and not is_wanted:
            health.left_on.add(task.get("node", ""))
        if is_job and state == "complete":
            completed.add(slot)
            continue
        if is_wanted:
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
        if state in FAILED and is_of_now and now - task["since"] < FAILURE_SECONDS:
            health.failed += 1
        if task.get("error") and (is_of_now or is_wanted) and task["since"] >= health.reason_at:
            health.reason, health.reason_at = task["error"], task["since"]
            health.reason_task = task["id"]
    if health.waiting_since - health.reason_at > FAILURE_SECONDS:
        # The service ran well in between.
        health.reason, health.reason_task, health.reason_at = "", "", 0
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
    service: Row, health: Health, now: float, nodes: Mapping[str, Row] | None = None
) -> Problem | None:
    """Returns the worst problem of a service that is no job."""
    name, update = service["name"], service["update"]
    facts = {"undo": is_caused_by_update(service, health, now), "task": health.reason_task}
    left_on = [nodes[each] for each in health.left_on if each in nodes] if nodes and health.unplaced else []
    down = sorted(node["name"] for node in left_on if node["state"] == "down")

    def problem(severity: str, title: str, since: float, reason: str = "") -> Problem:
        reported = [reason] if reason else []
        if down:
            reported.append(
                f"It waits for {', '.join(down)} to come back, or for another node that can run it."
            )
        if health.reason and health.reason not in reason:
            reported.append(health.reason)
        return Problem(
            severity, "service", service["id"], title, reason="\n".join(reported), since=since, facts=facts
        )

    is_short = health.running + health.completed < health.wanted
    # Right after a change there may be no task yet.
    is_late = now - (health.waiting_since or max(health.reason_at, service["updated"])) > START_SECONDS
    has_failed = now - health.reason_at < FAILURE_SECONDS
    severity = CRITICAL if is_short and not health.running else WARNING
    count = f"{health.running} of {health.wanted} running"
    if update["state"] in ("paused", "rollback_paused"):
        what = "rollback" if update["state"] == "rollback_paused" else "update"
        title = f"The {what} of {name} is paused, {count}"
        return problem(severity, title, update["started"], _failure(service["image"], update["message"]))
    if update.get("stage") == "pre_start" and not health.running and not health.starting:
        # A first deployment: its tasks are not due yet.
        return None
    failure = _failure(update["failedImage"], update["failure"])
    blamed = failure if update["state"] == "rollback_started" else ""
    if facts["undo"]:
        blamed = _failure(service["image"], "")
    if is_short and (has_failed or is_late):
        title = f"{name} does not run" if severity == CRITICAL else f"{name} has {count}"
        since = health.failing_since or health.waiting_since or service["updated"]
        return problem(severity, title, since, blamed)
    if health.failed and (update["state"] == "updating" or health.failed >= _FAILURES_MIN):
        what = "The update of " if update["state"] == "updating" else ""
        return problem(WARNING, f"{what}{name} keeps failing, {count}", health.failing_since, blamed)
    if service["undo"]:
        # Only an automatic rollback leaves no previous spec; a user's own is no problem.
        return None
    if update["state"] == "rollback_started":
        title = f"The update of {name} failed and is being rolled back, {count}"
        return problem(WARNING, title, update["started"], failure or update["message"])
    if update["state"] == "rollback_completed" and now - update["completed"] < ROLLBACK_SECONDS:
        title = f"The last update of {name} failed and was rolled back"
        return problem(WARNING, title, update["completed"], failure)
    return None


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
    if node["message"] in ("", "heartbeat failure"):
        reason = "Its daemon does not respond: the host, its network or the daemon is down."
    else:
        reason = node["message"]
    return Problem(
        CRITICAL if is_down else WARNING,
        "node",
        node["id"],
        title,
        reason,
        node["since"],
        facts={"tasks": tasks},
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


def disk_problem(node: Row) -> Problem | None:
    disk = node["disk"]
    if node["state"] != "ready" or not disk["nearlyFull"]:
        return None
    free_percent = 100 * disk["free"] / max(disk["size"], 1)
    return Problem(
        CRITICAL if free_percent < _DISK_CRITICAL_PERCENT else WARNING,
        "disk",
        node["id"],
        f"The disk of {node['name']} is nearly full",
        f"About {free_percent:.0f} % is free. The node gets new tasks last.",
        advice='"swarmlet system df --verbose" shows what takes the space.',
    )


def certificate_problem(certificate: Row, now: float) -> Problem | None:
    """Returns the problem of a certificate that routes use: missing, not renewed, or about to expire."""
    name, error, not_after = certificate["name"], certificate["error"], certificate["notAfter"]

    def problem(severity: str, title: str, since: float) -> Problem:
        advice = f'The leader keeps trying. "swarmlet certificate renew {name}" tries at once.'
        if certificate["source"] == "user":
            advice = 'Replace it with "swarmlet certificate add".'
        return Problem(severity, "certificate", certificate["id"], title, error, since, advice)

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


def manager_problems(standing: Row, names: dict[str, str], covered: Collection[str]) -> Iterable[Problem]:
    """Problems of the group of managers; nodes in `covered` are reported elsewhere."""
    managers = standing["managers"]
    if not standing["leader"]:
        yield Problem(
            CRITICAL,
            "majority",
            "majority",
            "The managers have no majority: nothing can be changed",
            "\n".join(text.removeprefix(NO_LEADER).strip() or text for text in standing["warnings"]),
            standing["lost"],
            advice="Services keep running on the nodes that are up.",
        )
        return
    if standing.get("schedulesPaused"):
        yield Problem(WARNING, "manager", "schedules", "Schedules are paused", SCHEDULES_PAUSED)
    lost = [manager["id"] for manager in managers if not manager["reachable"]]
    spare = (len(managers) - 1) // 2 - len(lost)
    if lost and spare <= 0:
        listed = ", ".join(sorted(names.get(node_id, node_id) for node_id in lost))
        yield Problem(
            WARNING,
            "manager",
            "margin",
            "The swarm cannot lose another manager",
            f"{len(lost)} of {len(managers)} managers cannot be reached: {listed}. "
            "If one more is lost, nothing can be changed until it is back.",
            advice='If a manager is gone for good, "swarmlet node add USER@HOST" replaces it by a host with '
            'its name or address, and "swarmlet node rm --uninstall NODE" removes it.',
        )
        return
    for node_id in lost:
        if node_id not in covered:
            title = f"Manager {names.get(node_id, node_id)} cannot be reached by the others"
            more = f"{spare} more can be lost before nothing can be changed."
            yield Problem(WARNING, "manager", node_id, title, more)


def sorted_problems(problems: Iterable[Problem]) -> list[Problem]:
    """Sorts the problems: worst first, and among equals the newest."""
    return sorted(
        problems, key=lambda p: (_SEVERITIES.index(p.severity), _KINDS.index(p.kind), -p.since, p.title)
    )
