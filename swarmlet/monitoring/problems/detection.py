"""Problems that need a person's attention now, worst first. Pure: from rows, slots and the time to problems.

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

from swarmlet.api import pb
from swarmlet.api.enum_names import word_of
from swarmlet.api.taskcause import cause_of
from swarmlet.api.taskstate import has_completed, in_state_since, is_desired_up, is_server
from swarmlet.monitoring.rows import Row, seconds
from swarmlet.placement.filters import VOLUME
from swarmlet.rules.closed_ports import advise_no_check
from swarmlet.rules.copies import REMEDY
from swarmlet.rules.dependencies import awaited_service_of
from swarmlet.rules.memory import NO_ROOM, is_oom_error
from swarmlet.rules.slot_tasks import Phase, SlotTasks, is_lost
from swarmlet.rules.volumes import volume_names
from swarmlet.rules.waits import NOT_READY, Wait
from swarmlet.util.plurals import counted

CRITICAL, WARNING = "critical", "warning"
_SEVERITIES: Final = (CRITICAL, WARNING)
_KINDS: Final = (
    "majority",
    "node",
    "manager",
    "network",
    "memory",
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
_ROLLING: Final = {"updating": "update", "rollback_started": "rollback"}


REPLACE_ADVICE: Final = (
    '"swarmlet node add USER@HOST" replaces it by a host with its name or address, and '
    '"swarmlet node rm --uninstall NODE" removes it'
)
LATE_REASON: Final = f"A task has not started within {START_SECONDS:.0f} s, and reports no error."
STATS_ADVICE: Final = '"swarmlet service stats" shows what the tasks use.'
_DEPLOY_ADVICE: Final = "Deploy a version that works."
_NO_ROOM_ADVICE: Final = (
    "Add a node, free memory on one, or run fewer replicas. "
    "A service with --reserve-memory is placed by that figure instead."
)
_RESTORE_ADVICE: Final = (
    "If only the node's daemon is silent, its old task may still serve. "
    'If the node is lost for good, "swarmlet volume restore" brings a backup to another one.'
)


class Fault(Flag):
    """What is wrong with a node, as far as it explains other problems."""

    DOWN = auto()
    DISK = auto()
    """It is Ready, but its disk is full or read-only."""
    MEMORY = auto()
    """Its memory is nearly full, or has just run out."""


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
    """A service's slots, counted; part of its row."""

    wanted: int = 0
    running: int = 0
    completed: int = 0
    """Slots that are done: of a job, of a service that runs once, or of a periodic command for now."""
    starting: int = 0
    not_ready: int = 0
    """Slots that count as running, but whose newest task has not been ready yet."""
    awaits_port_long: bool = False
    """Whether such a task has awaited a port for so long that users are told how to end the wait."""
    port_activity: str = ""
    """What its running tasks do not serve, while that is not a problem yet."""
    draining_nodes: list[str] = field(default_factory=list)
    """The hostnames of the drained nodes on which a task has yet to end."""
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
    lost: int = 0
    """Slots whose only task that may run is on a node that is down."""
    waits_for_data: bool = False
    """Whether a task waits because of its volumes."""
    inactive_nodes: set[str] = field(default_factory=set)
    """The hostnames of the drained or paused nodes that such tasks wait for."""
    given_up: int = 0
    """Slots that their restart policy leaves empty."""
    dependency: str = ""
    """The name of a service that a task waits for."""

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


def health_of(
    service: Row, slots: Collection[SlotTasks], now: float, move_ends: Mapping[str, float] | None = None
) -> Health:
    """Counts the slots; of a job, those of its newest run. `move_ends` are those of volumes, by name."""
    health, is_job = Health(), service["iteration"] is not None
    if is_job:
        slots = [slot for slot in slots if slot.newest.job_iteration.index == service["iteration"]]
    failures: list[pb.Task] = []
    explaining: list[pb.Task] = []
    for slot in slots:
        if slot.phase is Phase.RUNNING and not (slot.awaited or slot.failures or slot.errors):
            # Nearly all are like this.
            health.running += 1
            health.wanted += 1
            continue
        is_completed = _is_completed(slot, now)
        health.running += slot.phase is Phase.RUNNING
        health.not_ready += slot.phase is Phase.RUNNING and slot.awaited is not None
        health.awaits_port_long |= slot.awaited is not None and slot.awaited.status.not_ready.is_slow
        health.completed += is_completed
        health.wanted += is_completed or bool(slot.current or (is_job and slot.failures))
        health.given_up += slot.phase is Phase.GIVEN_UP and not is_job
        health.lost += slot.phase is not Phase.RUNNING and slot.has_lost_task
        if slot.awaited is not None and _count_awaited(health, slot.awaited, now, move_ends or {}):
            explaining.append(slot.awaited)
        if is_completed and not is_job and slot.next_run is None:
            # It has succeeded in the end, so its failed attempts are no news.
            continue
        failures += (task for task in failed_tasks(slot) if task.spec_version.index == service["version"])
        # A lost node has its own problem, and the replacement has its time to start.
        errors = (t for t in slot.errors if slot.awaited is None or not is_lost(t))
        explaining += (t for t in errors if t.spec_version.index == service["version"] or is_desired_up(t))
    own = (task for task in failures if is_job or not task.status.interrupted)
    health.failed = sum(now - since_of(task) < FAILURE_SECONDS for task in own)
    last = max((task for task in reversed(explaining) if task.status.err), key=since_of, default=None)
    # Otherwise the service ran well in between.
    if last is not None and health.waiting_since - since_of(last) <= FAILURE_SECONDS:
        health.reason, health.reason_at = last.status.err, since_of(last)
        health.reason_task, health.reason_state = last.id, word_of(pb.TaskState, last.status.state)
    health.failing_since = _first_in_a_row(map(since_of, failures), health.reason_at)
    if health.unplaced:
        placed = (task for slot in slots for task in slot.tasks if task.node_id)
        health.placed_since_update = any(
            seconds(t.created_at) >= service["update"]["started"] for t in placed
        )
    if service["replicas"] is not None:
        health.wanted = service["replicas"]
    return health


def failed_tasks(slot: SlotTasks) -> list[pb.Task]:
    """Leaves out those that have exited with 0: some programs do, in order to be restarted."""
    return [task for task in slot.failures if task.status.state != pb.TASK_STATE_COMPLETE]


def since_of(task: pb.Task) -> float:
    return seconds(in_state_since(task))


def _is_completed(slot: SlotTasks, now: float) -> bool:
    if slot.next_run is not None:
        return now < slot.next_run.timestamp() + START_SECONDS
    # The clients of a server miss it, however it has ended.
    return slot.phase is Phase.DONE and (has_completed(slot.task) or not is_server(slot.task))


def _count_awaited(health: Health, task: pb.Task, now: float, move_ends: Mapping[str, float]) -> bool:
    """Returns whether the task is due: one that waits for a volume's move is not, until that has ended."""
    moves = [move_ends.get(name, 0) for name in volume_names(task)] if move_ends else []
    due_at = max([seconds(task.created_at), *moves])
    health.starting += 1
    health.dependency = health.dependency or awaited_service_of(task)
    health.waiting_since = min(health.waiting_since or now, due_at)
    if not task.node_id:
        health.unplaced += 1
        health.waits_for_data |= task.status.pending_reason == VOLUME
        health.inactive_nodes.update(filter(None, [cause_of(task.status).inactive_node]))
    return due_at != math.inf


def _first_in_a_row(failures: Iterable[float], last: float) -> float:
    """Goes back from the last failure to the first before which the service ran well for a while."""
    first = last
    for earlier in sorted(failures, reverse=True):
        if 0 < first - earlier < FAILURE_SECONDS:
            first = earlier
    return first


def describe_activity(service: Row, health: Health) -> str:
    """Says what keeps a service from being at rest, if anything does. For a job, only a drain counts."""
    remedy = f". {advise_no_check(service['name'])}" if health.awaits_port_long else ""
    if health.draining_nodes:
        return f"the drain of {', '.join(health.draining_nodes)}, where {service['name']} still runs{remedy}"
    if service["iteration"] is not None:
        return ""
    state, backup = service["update"]["state"], service["backup"]
    if state in _ROLLING or state == "held":
        what = _ROLLING.get(state, "held update")
    elif health.not_ready or health.running + health.completed < health.wanted:
        what = "backup" if backup and backup["stoppedUntil"] else "start"
    else:
        return health.port_activity
    not_ready = f", {counted(health.not_ready, 'new task')} not ready yet" if health.not_ready else ""
    return f"the {what} of {service['name']}, {health.running} of {health.wanted} running{not_ready}{remedy}"


def is_caused_by_update(service: Row, health: Health, now: float) -> bool:
    """Whether the last update probably caused the service's problem, so that a rollback would end it."""
    update = service["update"]
    if not service["tasksChanged"]:
        return False
    if health.unplaced and health.placed_since_update and health.lost:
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
    rolling = _ROLLING.get(update["state"])
    deploy_advice = f'"swarmlet service logs {name}" shows what its tasks have printed. {_DEPLOY_ADVICE}'
    stalled = {each for each in waits if rolling and now >= each.wait.stalled_at}

    def problem(severity: str, title: str, since: float, reason: str, advice: str = "") -> Problem:
        reported = [reason] if reason else []
        if health.reason and health.reason not in reason:
            reported.append(health.reason)
        # Why a task has no node is its error, and so the reason already.
        causes = (each for each in waits if each in stalled or not each.wait.is_routine)
        news = (task for task in causes if task.wait.cause.removeprefix(NOT_READY) not in reason)
        reported += [task.sentence for task in news if task.wait.hostname][:WAITS_MAX]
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
        found = problem(WARNING, title, since, reason, deploy_advice)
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
        override = f" {advise_no_check(name)}" if update["failedPortCheck"] else ""
        found = problem(severity, title, update["started"], reason, deploy_advice + override)
        return replace(found, cause_id=f"{update['state']} {update['started']}", evidence=Evidence.FAILED)
    if update.get("stage") == "pre_start" and not health.running and not health.starting:
        # A first deployment: its tasks are not due yet.
        return None
    failure = _failure(update["failedImage"], update["failure"])
    blamed = failure if update["state"] == "rollback_started" else ""
    if is_undoable and not health.unplaced:
        blamed = _failure(service["image"], "")
    if is_short and (has_failed or is_late):
        outage = f"Whether {name} still runs is not known" if health.lost else f"{name} does not run"
        title = outage if severity == CRITICAL else f"{name} has {count}"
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
    if service["undo"] and not update["failure"]:
        # A user's own rollback is no problem. Early releases store no failure, but leave no previous spec.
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
    again = f' Its restart policy has given up; "swarmlet service restart {name}" starts it again.'
    return _first_step(name, health) + (again if health.given_up else "")


def _first_step(name: str, health: Health) -> str:
    if health.inactive_nodes:
        commands = (f'"swarmlet node update --availability active {each}"' for each in health.inactive_nodes)
        again = f"Let the node with the data take tasks again: {', '.join(sorted(commands))}."
        return f'{again} Or take a volume to another node with "swarmlet volume move".'
    if health.waits_for_data:
        return 'Provide what the task waits for. "swarmlet volume ls" shows where its data is.'
    if health.unplaced and NO_ROOM in health.reason:
        return _NO_ROOM_ADVICE
    if is_oom_error(health.reason):
        # `problems.memory` adds the remedy, since it knows the task's size and its node.
        return STATS_ADVICE
    if health.unplaced:
        return "Provide a node that meets what the task needs, or change those needs."
    if health.dependency:
        return f'"swarmlet service ps --no-trunc {health.dependency}" shows how its dependency stands.'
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
    if node["downCause"] == "certificate-expired":
        role = node["role"]
        advice = f'Correct that with the command that "swarmlet swarm join-token {role}" prints.'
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
