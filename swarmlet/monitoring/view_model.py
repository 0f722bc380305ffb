"""The view model of the cluster: rows by kind, changes since the last update, and problems.

Rows are written as JSON once, when they change, for all tabs and all snapshots.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from swarmlet.api import pb
from swarmlet.api.networks import VXLAN_PORT
from swarmlet.monitoring.activities import Activity, grouped_lines, node_activity, service_activity
from swarmlet.monitoring.bunching import Bunching
from swarmlet.monitoring.health import Health, health_of
from swarmlet.monitoring.problems import detection as problems
from swarmlet.monitoring.problems.backups import BackupProblems, is_stopped_for_backup
from swarmlet.monitoring.problems.broken_paths import path_problems, tcp_problem
from swarmlet.monitoring.problems.certificates import certificate_problem
from swarmlet.monitoring.problems.clocks import clock_problems, with_dates
from swarmlet.monitoring.problems.closed_ports import with_closed_ports
from swarmlet.monitoring.problems.consensus import consensus_problems
from swarmlet.monitoring.problems.detection import Problem
from swarmlet.monitoring.problems.disks import disk_problem
from swarmlet.monitoring.problems.folding import Holders, claim_holders, folded, with_suspects
from swarmlet.monitoring.problems.gaps import gap_problem
from swarmlet.monitoring.problems.grouping import grouped
from swarmlet.monitoring.problems.images import image_problems, mixed_builds_problem
from swarmlet.monitoring.problems.jobs import job_problem
from swarmlet.monitoring.problems.managers import (
    fewer_managers_notes,
    manager_problems,
    managers_since,
    promotion_problem,
    with_replaced_managers,
)
from swarmlet.monitoring.problems.memory import (
    OomProblems,
    ignored_limits_problems,
    limits_notes,
    memory_problem,
)
from swarmlet.monitoring.problems.taken_ports import with_taken_port
from swarmlet.monitoring.problems.unserved_ports import port_activity, unserved_ports, with_unserved_ports
from swarmlet.monitoring.problems.volumes import move_ends, volume_problems
from swarmlet.monitoring.problems.work import WorkProblems
from swarmlet.monitoring.rollouts import Rollouts, is_under_way
from swarmlet.monitoring.rows import ROWS, Row

NO_STANDING: Final[Row] = {"leader": "", "managers": [], "warnings": [], "lost": 0, "self": "", "answers": ""}


class Totals(NamedTuple):
    nodes: int
    ready_nodes: int
    services: int
    wanted_tasks: int
    running_tasks: int


def dumps(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)


class ViewModel:
    """The cluster as rows and problems.

    Update it with `apply` and `set_quorum_status`, and read it with `changes` and `snapshot`.
    """

    def __init__(self, standing: Row = NO_STANDING, *, is_shown: bool = True) -> None:
        """Without `is_shown`, no JSON is made: it is read only once, after `find_problems`."""
        self._is_shown = is_shown
        self._rows: dict[str, dict[str, Row]] = {kind: {} for kind in ROWS}
        self._texts: dict[str, dict[str, str]] = {kind: {} for kind in ROWS}
        self._tasks_of: dict[str, dict[str, Row]] = defaultdict(dict)
        self._health: dict[str, Health] = {}
        self._changed: dict[str, set[str]] = {kind: set() for kind in ROWS}
        self._gone: dict[str, set[str]] = {kind: set() for kind in ROWS}
        self._unevaluated_ids: set[str] = set()
        """The services that have changed, or whose tasks have, since they were evaluated."""
        self._service_problems: dict[str, Problem] = {}
        self._build_problems: dict[str, Problem | None] = {}
        self._backups = BackupProblems()
        self._oom = OomProblems()
        self.work = WorkProblems()
        self._vxlan_port = VXLAN_PORT
        self._heartbeat_seconds = 0.0
        self._former_manager_count = 0
        self._rollouts = Rollouts()
        self._bunching = Bunching()
        self._spread_notes: list[str] = []
        self._progress: dict[str, Row] = {}
        """Of the updates that are under way, by service id."""
        self._problems = "[]"
        self._summary = dumps({"down": [], "underWay": [], "notes": []})
        self.problems: list[Problem] = []
        """As of the last `changes`."""
        self.standing = standing
        self._is_standing_new = False

    def apply(self, events: Iterable[pb.WatchEvent]) -> None:
        """Updates the rows and the problem trackers from watch events."""
        for event in events:
            kind = str(event.object.WhichOneof("object"))
            self._backups.apply(event)
            self.work.apply(event)
            self._oom.apply(event)
            if kind == "cluster":
                self._vxlan_port = event.object.cluster.data_path_port or VXLAN_PORT
                self._heartbeat_seconds = event.object.cluster.spec.dispatcher.heartbeat_period_ns / 1e9
                self._former_manager_count = event.object.cluster.former_manager_count
            self._rollouts.apply(event)
            self._bunching.apply(event)
            if kind not in ROWS:
                continue
            value = getattr(event.object, kind)
            if event.kind == pb.CHANGE_KIND_DELETE:
                self._forget(kind, value.id)
            else:
                self._set_row(kind, ROWS[kind](value))

    def set_quorum_status(self, standing: Row) -> None:
        """Updates the state of the group of managers, as this one sees it."""
        if standing != self.standing:
            self.standing, self._is_standing_new = standing, True

    def _set_row(self, kind: str, row: Row) -> None:
        """Stores an object's row, and marks it as changed if it is. A task also marks its service."""
        if kind == "task":
            self._tasks_of[row.get("service", "")][row["id"]] = row
            self._mark_service(row.get("service", ""))
        self._rows[kind][row["id"]] = row
        self._gone[kind].discard(row["id"])
        # A service's JSON includes its health, so `changes` writes it.
        if kind == "service":
            self._mark_service(row["id"])
        elif self._is_shown and self._cache_json(kind, row):
            self._changed[kind].add(row["id"])

    def _mark_service(self, service_id: str) -> None:
        self._changed["service"].add(service_id)
        self._unevaluated_ids.add(service_id)

    def _cache_json(self, kind: str, row: Row) -> bool:
        """Caches the row's JSON, and returns whether that has changed."""
        text, texts = dumps(row), self._texts[kind]
        is_new = texts.get(row["id"]) != text
        texts[row["id"]] = text
        return is_new

    def _forget(self, kind: str, object_id: str) -> None:
        """Removes a deleted object's row and derived state, and queues the removal for `changes`."""
        row = self._rows[kind].pop(object_id, None)
        if row is None:
            return
        self._texts[kind].pop(object_id, None)
        self._changed[kind].discard(object_id)
        self._gone[kind].add(object_id)
        if kind == "service":
            self._health.pop(object_id, None)
            self._build_problems.pop(object_id, None)
            self._progress.pop(object_id, None)
            self._service_problems.pop(object_id, None)
        if kind == "task":
            service_id = row.get("service", "")
            self._tasks_of[service_id].pop(object_id, None)
            if not self._tasks_of[service_id]:
                del self._tasks_of[service_id]
            self._mark_service(service_id)

    def evaluate(self, now: float) -> Iterator[None]:
        """Evaluates all services, since some problems only show after a while. Yields after each."""
        yield from self._evaluate_services(list(self._rows["service"]), now)
        self._spread_notes = self._bunching.notes(self._rollouts.slots, now)

    def find_problems(self, now: float) -> None:
        """Evaluates the services that have changed, and updates `problems`."""
        service_ids, self._unevaluated_ids = self._unevaluated_ids, set()
        for _ in self._evaluate_services(service_ids, now):
            pass
        self.problems = self._all_problems(now)

    def _evaluate_services(self, service_ids: Iterable[str], now: float) -> Iterator[None]:
        """Yields after each service. Events may be applied in between."""
        moved = move_ends(self._rows["volume_claim"].values())
        holders = claim_holders(self._rows["volume_claim"].values())
        for service_id in service_ids:
            if service := self._rows["service"].get(service_id):
                self._evaluate_service(service, now, moved, holders)
                self._unevaluated_ids.discard(service_id)
                yield

    def changes(self, now: float) -> str:
        """The changes since the last call, as JSON; empty if there are none."""
        self.find_problems(now)
        services = self._rows["service"]
        for service_id in self._changed["service"] & services.keys():
            self._evaluate_rollout(services[service_id])
        rows: list[str] = []
        for kind, ids in self._changed.items():
            row_ids = ids & self._rows[kind].keys()
            if kind == "service":
                row_ids = {row_id for row_id in row_ids if self._cache_json(kind, self._with_health(row_id))}
            texts = [self._texts[kind][row_id] for row_id in row_ids]
            if texts:
                rows.append(f'"{kind}":[{",".join(texts)}]')
            ids.clear()
        gone = {kind: list(ids) for kind, ids in self._gone.items() if ids}
        self._gone = {kind: set() for kind in ROWS}
        parts = [f'"set":{{{",".join(rows)}}}'] if rows else []
        if gone:
            parts.append(f'"gone":{dumps(gone)}')
        if self._is_standing_new:
            parts.append(f'"standing":{dumps(self.standing)}')
            self._is_standing_new = False
        problems_json = dumps([problem.row() for problem in grouped(self.problems)])
        if problems_json != self._problems:
            self._problems = problems_json
            parts.append(f'"problems":{problems_json}')
        under_way = grouped_lines(self._activities(now))
        summary = dumps({"down": self.down_services(), "underWay": under_way, "notes": self._spread_notes})
        if summary != self._summary:
            self._summary = summary
            parts.append(f'"summary":{summary}')
        return ",".join(parts)

    def snapshot(self) -> str:
        """Returns the whole view as JSON; at least as new as the last `changes`."""
        rows = ",".join(f'"{kind}":[{",".join(texts.values())}]' for kind, texts in self._texts.items())
        return (
            f'"snapshot":true,"set":{{{rows}}},"standing":{dumps(self.standing)},"problems":{self._problems}'
            f',"summary":{self._summary}'
        )

    def totals(self) -> Totals:
        """Counts the nodes, the services that are no jobs, and their tasks, as of the last `changes`."""
        nodes, services = self._rows["node"].values(), self._rows["service"].values()
        counted = [self._health[service["id"]] for service in services if service["iteration"] is None]
        return Totals(
            nodes=len(nodes),
            ready_nodes=sum(node["state"] == "ready" for node in nodes),
            services=len(counted),
            wanted_tasks=sum(max(health.wanted - health.completed, 0) for health in counted),
            running_tasks=sum(health.running for health in counted),
        )

    def notes(self) -> list[str]:
        """Returns what users should know although it is no problem, as of the last `changes`."""
        gateway_notes = (
            f"{name} is only on internal networks, but its tasks have kept the way out that came with a port "
            f'or a route. Close it with "swarmlet service update --force {name}".'
            for name in sorted(self._rollouts.with_stale_gateways())
        )
        nodes = self._rows["node"].values()
        return [
            *fewer_managers_notes(nodes, self._former_manager_count),
            *problems.drain_notes(nodes),
            *limits_notes(nodes, self.problems),
            *gateway_notes,
            *self._spread_notes,
        ]

    def down_services(self) -> list[str]:
        """Returns the names of the services that no task serves, even before that is a problem."""
        return sorted(service["name"] for service in self._rows["service"].values() if self._is_down(service))

    def _is_down(self, service: Row) -> bool:
        """Whether a service that should run has a critical problem, or has lost its last serving task."""
        health, problem = self._health[service["id"]], self._service_problems.get(service["id"])
        if service["iteration"] is not None or health.completed >= health.wanted:
            return False
        is_critical = problem is not None and problem.severity == problems.CRITICAL
        has_lost_all = health.has_outage and not health.is_serving
        return has_lost_all or (is_critical and not health.runs_only_between_crashes)

    def under_way(self, now: float) -> list[str]:
        """Describes the commands, updates, starts and drains in progress, as of the last `changes`."""
        return [*self.work.under_way(now), *(activity.text for activity in self._activities(now))]

    def grouped_under_way(self, now: float) -> list[str]:
        """Like `under_way`, with one line for what many services or nodes have in common."""
        return [*self.work.under_way(now), *grouped_lines(self._activities(now))]

    def _activities(self, now: float) -> list[Activity]:
        """Returns the operations in progress on nodes and services that are not listed as problems."""
        silent = (node for node in self._rows["node"].values() if node["state"] != "ready")
        of_nodes = [node_activity(node) for node in silent if problems.node_problem(node, 0, now) is None]
        of_services = (
            service_activity(self._rows["service"][service_id], health)
            for service_id, health in self._health.items()
            if health.draining_nodes or service_id not in self._service_problems
        )
        return [*sorted(of_nodes), *sorted(filter(None, of_services), key=lambda activity: activity.text)]

    def _with_health(self, service_id: str) -> Row:
        """Returns the service's row with its task counts and the progress of its update."""
        service = self._rows["service"][service_id]
        row = {**service, **self._health[service_id].row()}
        return {**row, "rollout": self._progress.get(service_id)}

    def _evaluate_rollout(self, service: Row) -> None:
        """Marks the tasks as old or new while an update is under way, and counts them."""
        if self._progress.pop(service["id"], None) is None and not is_under_way(service):
            return
        tasks = self._tasks_of.get(service["id"], {}).values()
        revisions = self._rollouts.revisions(service, tasks)
        for task in tasks:
            if task.get("revision") != revisions.get(task["id"]):
                task["revision"] = revisions.get(task["id"])
                self._cache_json("task", task)
                self._changed["task"].add(task["id"])
        if is_under_way(service):
            self._progress[service["id"]] = self._rollouts.progress(service, tasks, revisions)

    def _evaluate_service(
        self, service: Row, now: float, moved: Mapping[str, float], holders: Holders
    ) -> None:
        """Recomputes and stores the service's health and problems."""
        service_id = service["id"]
        tasks = self._tasks_of.get(service_id, {}).values()
        self._build_problems[service_id] = (
            None if is_under_way(service) else mixed_builds_problem(service, tasks, self._rows["node"])
        )
        slots = self._rollouts.slots(service_id)
        health = health_of(service, slots, now, moved, partial(self._rollouts.is_eligible, service_id))
        health.draining_nodes = self._rollouts.draining_nodes(service_id)
        health.lacks_previous_objects = any(key not in self._rows[kind] for kind, key in service["undoNeeds"])
        unserved = unserved_ports(service, slots)
        health.port_activity = port_activity(service, tasks, unserved)
        if health != self._health.get(service_id):
            self._health[service_id] = health
            self._changed["service"].add(service_id)
        if is_stopped_for_backup(service, health, now):
            problem = None
        elif service["iteration"] is None:
            problem = problems.service_problem(service, health, now, self._rollouts.waits(service_id))
            problem = with_closed_ports(problem, service, tasks, now)
            problem = with_unserved_ports(problem, service, unserved, now)
        else:
            problem = job_problem(service, health, slots, now)
        problem = with_taken_port(problem, service, health, self._rows["service"].values())
        before = self._service_problems.pop(service_id, None)
        if problem is not None:
            since = problem.since
            if before is not None and before.evidence is problem.evidence:
                # A recurring failure keeps the time of its first occurrence.
                since = min(before.since, since)
            problem = with_suspects(problem, service, slots, holders, now)
            self._service_problems[service_id] = replace(problem, since=since)

    def _all_problems(self, now: float) -> list[Problem]:
        nodes = self._rows["node"]
        lost = [node for node in nodes.values() if node["state"] != "ready"]
        # Once for all of them: a lost site has many nodes.
        tasks = self._rows["task"].values() if lost else ()
        running = Counter(task.get("node") for task in tasks if task["state"] == "running")
        of_nodes = [problems.node_problem(node, running[node["id"]], now) for node in lost]
        replaced_at = managers_since(nodes.values()) if lost else 0
        down = [
            with_replaced_managers(problem, nodes[problem.id], replaced_at) for problem in of_nodes if problem
        ]
        down = [with_dates(problem, nodes[problem.id], self.standing, now) for problem in down]
        names = {node["id"]: node["name"] for node in nodes.values()}
        services, claims = self._rows["service"].values(), self._rows["volume_claim"].values()
        volumes = volume_problems(services, self._tasks_of, nodes, claims)
        disks = filter(None, map(disk_problem, nodes.values()))
        certificates = (certificate_problem(row, now) for row in self._rows["certificate"].values())
        return folded(
            [
                *manager_problems(self.standing, names),
                *consensus_problems(self.standing, names),
                *filter(None, map(promotion_problem, nodes.values())),
                *down,
                *clock_problems(nodes.values(), self.standing, now),
                *path_problems(nodes, self._vxlan_port, self.standing["managers"]),
                *filter(None, [tcp_problem(nodes)]),
                *filter(None, [gap_problem(nodes.values(), now, self._heartbeat_seconds)]),
                *filter(None, map(problems.copy_problem, nodes.values())),
                *filter(None, map(problems.version_problem, nodes.values())),
                *filter(None, map(problems.port_problem, nodes.values())),
                *filter(None, map(memory_problem, nodes.values())),
                *ignored_limits_problems(nodes, services, self._tasks_of),
                *disks,
                *volumes,
                *filter(None, map(problems.opened_path_problem, services)),
                *filter(None, self._build_problems.values()),
                *image_problems(services, self._rows["followed_tag"].values()),
                *self._backups.problems(now, self._service_problems),
                *filter(None, certificates),
                *self.work.problems(now),
                *self._oom.added_to(self._service_problems, self._rows["service"], nodes, now),
            ]
        )
