"""Problems that need a person's attention now, worst first. Pure: from rows, slots and the time to problems.

A service or node has one problem at a time, the worst, with the whole reason and a remedy: the list must be
short enough to read without filters. Normal activity of a cluster, such as starting tasks, is not a
problem. `folding` puts the problems that a node's fault explains into that node's problem.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, Flag, auto
from typing import Final, NamedTuple

from swarmlet.api.releases import OLDEST_PEER, is_too_old
from swarmlet.monitoring.health import FAILURE_SECONDS, START_SECONDS, Health
from swarmlet.monitoring.rows import Row
from swarmlet.registry.pinning import LOGIN_ADVICE, RATE_LIMIT
from swarmlet.rules.nodes.copies import REMEDY
from swarmlet.rules.nodes.memory import NO_ROOM, is_oom_error
from swarmlet.rules.tasks.closed_ports import advise_no_check
from swarmlet.rules.tasks.task_errors import NO_ADDRESSES, START_FAILED
from swarmlet.rules.tasks.waits import NOT_READY, Wait
from swarmlet.util.plurals import first_few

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

ROLLBACK_SECONDS: Final = 24 * 3600.0
"""How long a rolled-back update counts as a problem."""
SUSPECT_SECONDS: Final = 3600.0
"""How long after its end an update is blamed for tasks that fail."""
WAITS_MAX: Final = 3
"""How many of the tasks that wait are named."""
_FAILURES_MIN: Final = 3
ROLLING: Final = {"updating": "update", "rollback_started": "rollback"}


REPLACE_ADVICE: Final = (
    '"swarmlet node add USER@HOST" replaces it by a host with its name or address, and '
    '"swarmlet node rm --uninstall NODE" removes it'
)
LATE_REASON: Final = f"A task has not started within {START_SECONDS:.0f} s, and reports no error."
STATS_ADVICE: Final = '"swarmlet service stats" shows what the tasks use.'
_DEPLOY_ADVICE: Final = "Deploy a version that works."
_FAILURES_NOTE: Final = f"A failure counts for {FAILURE_SECONDS / 60:.0f} minutes, even if its cause is gone."
_NO_ROOM_ADVICE: Final = (
    "Add a node, free memory on one, or run fewer replicas. "
    "A service with --reserve-memory is placed by that figure instead."
)
_FULL_NETWORK_ADVICE: Final = (
    "Each service and each task takes an address. Run fewer on that network, or move them to a larger one: "
    'in a Compose file, give it another "name" and an "ipam" subnet such as 10.200.0.0/20, and deploy again.'
)
_FULL_INGRESS_ADVICE: Final = (
    "Each node takes an address, as does each service and task with a published port or a route. "
    "Run fewer of these tasks, or publish their ports with mode=host."
)
_SILENT_ADVICE: Final = "If only the node's daemon is silent, its old task may still serve."
_RESTORE_ADVICE: Final = (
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


class Group(NamedTuple):
    """The texts of the one entry that `grouping` makes of problems with an equal group."""

    title: str
    """Follows their number, such as "nodes are down"."""
    advice: str
    reason: str = ""
    """Empty if the members may have different reasons."""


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
    """Replaces `advice` when the problem is listed under its cause."""
    is_planned: bool = False
    """Whether a drained node is down. That is critical only if a service or the quorum suffers."""
    consequences: tuple[Problem, ...] = ()
    group: Group | None = None
    name: str = ""
    """Of its service or node, for the title of its group."""
    members: tuple[Problem, ...] = ()
    """The problems that the entry of a group stands for."""

    def row(self) -> Row:
        """Returns the non-empty fields that the dashboard shows, with consequences and members as rows."""
        field_names = ("severity", "kind", "id", "title", "reason", "since", "advice", "facts")
        row = {key: getattr(self, key) for key in field_names}
        row["consequences"] = [effect.row() for effect in self.consequences]
        row["members"] = [member.row() for member in self.members]
        return {key: value for key, value in row.items() if value}


def is_caused_by_update(service: Row, health: Health, now: float) -> bool:
    """Whether the last update probably caused the service's problem, so that a rollback would end it."""
    update, rollout = service["update"], service["lastUpdate"]
    if not (service["tasksChanged"] or rollout["undoTo"]):
        return False
    if health.unplaced and health.placed_since_update and health.lost:
        # The new spec had a node, which was lost.
        return False
    if health.was_interrupted and not health.failed and update["state"] != "paused":
        # Only hosts or engines have ended its tasks, as in a power cut.
        return False
    if update["state"] in ("updating", "held", "paused"):
        return True
    if (
        not (update["state"] == "completed" or rollout["undoTo"])
        or now - rollout["completed"] > SUSPECT_SECONDS
    ):
        return False
    return not health.placed_since_update if health.unplaced else health.failed > 0


def service_problem(
    service: Row, health: Health, now: float, waits: Sequence[TaskWait] = ()
) -> Problem | None:
    """Returns the worst problem of a service that is no job."""
    name, update = service["name"], service["update"]
    blames_update = is_caused_by_update(service, health, now)
    is_undoable = blames_update and not update["cannotRollBack"] and not health.lacks_previous_objects
    budget = service["budgetWait"] or {"isStalled": False}
    rolling = ROLLING.get(update["state"])
    deploy_advice = _deploy_advice(service, health)
    data_advice = f"{_SILENT_ADVICE} {_RESTORE_ADVICE}" if service["hasBackup"] else _SILENT_ADVICE
    stalled = update["waits"] if rolling and 0 < update["overdue"] <= now else []

    def problem(severity: str, title: str, since: float, reason: str, remedy: str = "") -> Problem:
        reported = [reason] if reason else []
        if health.reason and health.reason not in reason:
            reported.append(health.reason)
        # Why a task has no node is its error, and so the reason already.
        causes = (task for task in waits if not task.wait.is_routine)
        unmentioned = (task for task in causes if task.wait.cause.removeprefix(NOT_READY) not in reason)
        sentences = [task.sentence for task in unmentioned if task.wait.hostname][:WAITS_MAX]
        sentences += (sentence for sentence in stalled if not health.reason or health.reason not in sentence)
        sentences += [f"{budget['reason']}."] if budget["isStalled"] else []
        reported += dict.fromkeys(sentences)
        target = f"--to {number} " if (number := service["lastUpdate"]["undoTo"]) else ""
        undo = f' "swarmlet service rollback {target}{name}" undoes its last update.' if is_undoable else ""
        return Problem(
            severity,
            "service",
            service["id"],
            title,
            "\n".join(reported) or _silent_reason(health),
            since,
            (remedy or task_advice(name, health)) + undo,
            facts={"undo": is_undoable, "task": health.reason_task},
            advice_as_consequence=data_advice if health.waits_for_data else "",
            cause_id=health.reason_state or "late",
            evidence=Evidence.PRESENT,
        )

    def rollback_problem(title: str, since: float, reason: str, more_advice: str = "") -> Problem:
        update_problem = problem(WARNING, title, since, reason, deploy_advice + more_advice)
        return replace(update_problem, cause_id=f"rollback {update['started']}", evidence=None)

    # Older leaders do not store when an update has failed.
    failed_at = max(update["failed"], update["started"])
    # Right after a change there may be no task yet.
    is_late = now - (health.waiting_since or max(health.reason_at, service["updated"])) > START_SECONDS
    has_failed = now - health.reason_at < FAILURE_SECONDS
    is_down = health.is_short and not health.running
    severity = CRITICAL if is_down or health.runs_only_between_crashes else WARNING
    count = f"{health.running} of {health.wanted} running"
    if update["state"] in ("paused", "rollback_paused"):
        what = "rollback" if update["state"] == "rollback_paused" else "update"
        title = f"The {what} of {name} is paused, {count}"
        reason = _describe_failure(service["image"], update["message"])
        override = f" {advise_no_check(name)}" if update["failedPortCheck"] else ""
        update_problem = problem(severity, title, failed_at, reason, deploy_advice + override)
        return replace(
            update_problem, cause_id=f"{update['state']} {update['started']}", evidence=Evidence.FAILED
        )
    if update.get("stage") == "pre_start" and not health.running and not health.starting:
        # A first deployment: its tasks are not due yet.
        return None
    failure = _describe_failure(update["failedImage"], update["failure"])
    blamed = failure if update["state"] == "rollback_started" else ""
    if blames_update and not health.unplaced:
        blamed = _describe_failure(service["image"], "")
    if health.is_short and (has_failed or is_late):
        outage = f"Whether {name} still runs is not known" if health.lost else f"{name} does not run"
        title = outage if is_down else f"{name} has {count}"
        update_problem = problem(severity, title, health.short_since or service["updated"], blamed)
        # A rollback is a decision about one service.
        return (
            update_problem
            if is_undoable or blamed
            else replace(update_problem, name=name, group=_group_of(health))
        )
    if health.failed and (update["state"] == "updating" or health.failed >= _FAILURES_MIN):
        what = "The update of " if update["state"] == "updating" else ""
        remedy = f"{task_advice(name, health)} {_FAILURES_NOTE}"
        return problem(severity, f"{what}{name} keeps failing, {count}", health.failing_since, blamed, remedy)
    if budget["isStalled"] or stalled:
        title = f"The {rolling} of {name} is stalled" if rolling else f"A task of {name} cannot be stopped"
        remedy = f'To go on anyway, run "{budget["remedy"]}".' if budget["isStalled"] else ""
        # Storing the wait for a budget has changed the service.
        since = update["overdue"] if stalled else service["updated"]
        update_problem = problem(WARNING, f"{title}, {count}", since, "", remedy)
        return replace(update_problem, cause_id=f"stalled {update['started']}", evidence=None)
    if service["undo"] and not update["failure"]:
        # A user's own rollback is no problem. Early releases store no failure, but leave no previous spec.
        return None
    if update["state"] == "rollback_started":
        title = f"The update of {name} failed and is being rolled back, {count}"
        return rollback_problem(title, failed_at, failure or update["message"])
    if update["state"] == "rollback_completed" and now - update["completed"] < ROLLBACK_SECONDS:
        title = f"The last update of {name} failed and was rolled back"
        keep = f' To keep the present one, "swarmlet service update {name}" clears this warning.'
        return rollback_problem(title, update["failed"] or update["completed"], failure, keep)
    return None


def _deploy_advice(service: Row, health: Health) -> str:
    """Returns what to do about an update that has failed."""
    update = service["update"]
    if update["state"] in ("paused", "rollback_paused") and _lacks_login(health):
        return _advice_for_cause(service["name"], health)
    if health.never_started or update["failedBeforeStart"] or START_FAILED in update["failure"]:
        return _DEPLOY_ADVICE
    return f'"swarmlet service logs {service["name"]}" shows what its tasks have printed. {_DEPLOY_ADVICE}'


def _group_of(health: Health) -> Group:
    """Returns the group of a service that lacks tasks."""
    remedy = task_advice("SERVICE", replace(health, dependency=""))
    if health.waits_for_data:
        return Group("services wait for their data", remedy)
    if health.unplaced and health.reason_state == "pending":
        need = "an address" if NO_ADDRESSES in health.reason else "a node"
        return Group(f"services wait for {need}", remedy, health.reason)
    if health.starting and not health.given_up and (health.was_interrupted or not health.reason):
        return Group("services are starting", task_advice("SERVICE", Health()))
    return Group("services lack tasks", remedy, health.reason)


def _silent_reason(health: Health) -> str:
    """Says what is known of tasks that are missing without an error."""
    if health.starting:
        return LATE_REASON
    if health.is_short:
        return "A task is missing, and none has been created in its place."
    return ""


def task_advice(name: str, health: Health) -> str:
    """Returns what to do about the tasks of a service or job that do not run."""
    again = f' Its restart policy has given up; "swarmlet service restart {name}" starts it again.'
    return _advice_for_cause(name, health) + (again if health.given_up else "")


def _advice_for_cause(name: str, health: Health) -> str:
    """Returns the advice that fits the reason why the service's tasks do not run."""
    if health.inactive_nodes:
        commands = (f'"swarmlet node update --availability active {node}"' for node in health.inactive_nodes)
        again = f"Let the node with the data take tasks again: {', '.join(sorted(commands))}."
        return f'{again} Or take a volume to another node with "swarmlet volume move".'
    if health.waits_for_data:
        return 'Provide what the task waits for. "swarmlet volume ls" shows where its data is.'
    if health.unplaced and NO_ROOM in health.reason:
        return _NO_ROOM_ADVICE
    if health.unplaced and NO_ADDRESSES in health.reason:
        return _FULL_INGRESS_ADVICE if f"{NO_ADDRESSES}: ingress (" in health.reason else _FULL_NETWORK_ADVICE
    if _lacks_login(health):
        return (
            'If the image\'s name is right, run "docker login" for its registry, and then '
            f'"swarmlet service update --with-registry-auth {name}".'
        )
    if is_oom_error(health.reason):
        # `problems.memory` adds the remedy, since it knows the task's size and its node.
        return STATS_ADVICE
    if health.unplaced:
        return "Provide a node that meets what the task needs, or change those needs."
    if health.dependency:
        return f'"swarmlet service ps --no-trunc {health.dependency}" shows how its dependency stands.'
    if health.never_started:
        return "Correct what the error names, in the service or on the task's node."
    if health.reason_state == "failed" and not health.was_interrupted:
        return f'"swarmlet service logs {name}" shows what it has printed.'
    return f'"swarmlet service ps --no-trunc {name}" shows the state and the node of each task.'


def _lacks_login(health: Health) -> bool:
    """Whether a registry has denied a task its image."""
    return LOGIN_ADVICE in health.reason and not RATE_LIMIT.search(health.reason)


def opened_path_problem(service: Row) -> Problem | None:
    """Returns the problem of an automatic rollback that has taken access rules away."""
    update = service["update"]
    if not update["opened"]:
        return None
    title = f"The rollback of {service['name']} has opened a path to everybody"
    remedy = (
        'Deploy a version that works, or give the route its rules with "swarmlet service update --route-add".'
    )
    return Problem(
        CRITICAL, "route", service["id"], title, "\n".join(update["opened"]), update["started"], remedy
    )


def _describe_failure(image: str, reason: str) -> str:
    """Says which image an update failed with, and why. Its digest is cut short, to leave room for that."""
    name, separator, digest = image.partition("@sha256:")
    return f"Image: {name}{separator}{digest[:12]}\n{reason}".strip() if image else reason


def node_problem(node: Row, tasks: int, now: float) -> Problem | None:
    """Returns the problem of a node that is not Ready. `tasks` is the number last known to run there."""
    if node["state"] == "ready" or (node["state"] != "down" and now - node["since"] < START_SECONDS):
        return None
    is_down = node["state"] == "down"
    is_planned = is_down and node["availability"] == "drain"
    state = "down" if is_down else "not responding"
    title = f"Node {node['name']} is {state}"
    reason, remedy = node["message"], "Correct that on the host."
    if node["downCause"] in ("none", "heartbeat-failure"):
        reason = "Its daemon does not respond: the host, its network or the daemon is down."
    if node["downCause"] in ("none", "heartbeat-failure", "not-restarted"):
        remedy = 'Start the host, or check its network and "systemctl status swarmlet" there.'
    if node["downCause"] == "certificate-expired":
        role = node["role"]
        remedy = f'Correct that with the command that "swarmlet swarm join-token {role}" prints.'
    return Problem(
        CRITICAL if is_down and not is_planned else WARNING,
        "node",
        node["id"],
        title,
        reason,
        node["since"],
        f"{remedy} If it is gone for good, {REPLACE_ADVICE.replace('NODE', node['name'])}.",
        facts={"tasks": tasks},
        cause_id="silent" if node["isSilent"] else "not_ready",
        blames={node["id"]: Fault.DOWN},
        is_planned=is_planned,
        name=node["name"],
        group=Group(f"nodes are {state}", f"{remedy} If one is gone for good, {REPLACE_ADVICE}.", reason),
    )


def drain_notes(nodes: Iterable[Row]) -> Iterator[str]:
    """Yields a note that names the drained nodes, except those that are listed as down."""
    drained = (node for node in nodes if node["availability"] == "drain" and node["state"] == "ready")
    if names := sorted(node["name"] for node in drained):
        is_single = len(names) == 1
        command = f"swarmlet node update --availability active {names[0] if is_single else 'NODE'}"
        state = "is drained, and gets" if is_single else "are drained, and get"
        yield f'{first_few(names)} {state} no tasks until "{command}".'


def copy_problem(node: Row) -> Problem | None:
    """Returns a warning if a copy of the node's server is running with its identity."""
    if not node["copies"]:
        return None
    title = f"A copy of node {node['name']} is running"
    return Problem(
        WARNING, "node", f"copy-of-{node['id']}", title, "\n".join(node["copies"]), advice=f"{REMEDY}."
    )


def version_problem(node: Row) -> Problem | None:
    """Returns a warning if the node's release is too old to run beside this one."""
    if not is_too_old(node["version"]):
        return None
    name = node["name"]
    demotion = f'"swarmlet node demote {name}", and then ' if node["role"] == "manager" else ""
    return Problem(
        WARNING,
        "node",
        f"version-of-{node['id']}",
        f"Node {name} runs Swarmlet {node['version']}, and gets no tasks",
        f"The managers refuse releases before {OLDEST_PEER}. They neither see nor change its tasks.",
        advice=f'Run {demotion}"swarmlet node upgrade {name}".',
    )


def port_problem(node: Row) -> Problem | None:
    """Returns a warning if another program on the node listens at a published port."""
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


def sorted_problems(problems: Iterable[Problem]) -> list[Problem]:
    """Sorts the problems: worst first, and among equals the newest."""
    return sorted(
        problems,
        key=lambda problem: (
            _SEVERITIES.index(problem.severity),
            _KINDS.index(problem.kind),
            -problem.since,
            problem.title,
        ),
    )
