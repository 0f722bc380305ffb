"""Plays one replacement, or two that meet, on four nodes, and judges its end by the manual.

A cell is a cause, the service's order and budget, the fate of the successors, and perhaps a second cause.
With a second cause, the fate begins with that one. `violations` calls none of the product's rules.
"""

from copy import deepcopy
from typing import NamedTuple
from unittest import mock

from swarmlet.api import pb
from swarmlet.manager.orchestrator import replacement
from swarmlet.rules.services import updates
from swarmlet.store.updates import after_event
from tests.builders import a_node, a_secret, a_service
from tests.unit.manager import harness
from tests.unit.manager.harness import Behaviour, Cluster

REPLICAS = 3
RESTART_DELAY_SECONDS = 5
SETTINGS = [
    ("stop-first", None),
    ("stop-first", 1),
    ("start-first", None),
    ("start-first", 0),
    ("start-first", 1),
]
"""Orders with budgets. Control refuses a budget of 0 with stop-first."""
FATES = ["serves", "fails once", "always fails", "finds no node", "is never ready"]
_ROLLOUTS = ["update", "update that rolls back", "rollback", "restart", "canary", "secret behind a canary"]
_LEAVING = ["drain", "shutdown", "label"]
_UNPLANNED = ["crash", "unhealthy", "lost node", "volume claim"]
CAUSES = [*_ROLLOUTS, *_LEAVING, "rebalance", *_UNPLANNED]
MOMENTS = {"while its successor starts": 2, "after its successor has taken over": 12}
"""When a second cause begins, in seconds after the first. It hits that successor."""

_START = Behaviour(start_seconds=4)
_END_SECONDS = {"is never ready": 1500, "finds no node": 300, "always fails": 300}
_ROLLING = (pb.UPDATE_STATE_UPDATING, pb.UPDATE_STATE_ROLLBACK_STARTED)
_PAUSED = (pb.UPDATE_STATE_PAUSED, pb.UPDATE_STATE_ROLLBACK_PAUSED)


class Cell(NamedTuple):
    cause: str
    order: str
    budget: int | None
    fate: str
    second_cause: str = ""
    moment: str = ""

    def __str__(self):
        second = f", then {self.second_cause} {self.moment}" if self.second_cause else ""
        return f"{self.cause}{second}; {self.order}, budget {self.budget}; {self.fate}"


def violations(cell):
    """Plays the cell, and returns the promises that were broken."""
    with Play(cell) as play, mock.patch.object(harness, "behaviour_of", play.behaviour_of):
        return list(play.judge())


class Play(Cluster):
    def __init__(self, cell):
        self.cell = cell
        self.fate, self.fates, self.fewest_serving = "serves", {}, REPLICAS
        self.vacated = set()
        """The ids of the nodes that tasks have to leave."""
        order = pb.UPDATE_ORDER_START_FIRST if cell.order == "start-first" else pb.UPDATE_ORDER_STOP_FIRST
        config = pb.UpdateConfig(parallelism=1, order=order)
        service = a_service("web", REPLICAS, update_config=config, rollback_config=config)
        template = service.spec.task_template
        template.placement.constraints.append("node.labels.zone==a")
        template.placement.platforms.add(os="linux")
        template.container_spec.secrets.add(secret_id="first", secret_name="key")
        if cell.budget is not None:
            service.spec.disruption_budget.max_unavailable = cell.budget
        if cell.cause == "update that rolls back":
            service.spec.update_config.failure_action = pb.FAILURE_ACTION_ROLLBACK
        self.nodes = [a_node(name, id=name, labels={"zone": "a"}) for name in "abcd"]
        secrets = [a_secret(name, id=name) for name in ("first", "second")]
        first_nodes = self.nodes[:2] if cell.cause == "rebalance" else self.nodes
        super().__init__(*first_nodes, *secrets, service)

    # ---- the promises

    def judge(self):
        cell, causes = self.cell, [self.cell.cause, self.cell.second_cause]
        self._prepare()
        self.checks.append(Play._note_serving)
        earlier_count = len(self.fates)
        if cell.second_cause:
            self._begin(cell.cause)
            self.run(MOMENTS[cell.moment])
        self._begin_fate()
        self._begin(cell.second_cause or cell.cause)
        seconds = _END_SECONDS.get(cell.fate, 120)
        self.run(seconds)

        is_bad = cell.fate in _END_SECONDS
        # A budget waits for a missing replica, and a budget of 0 for a successor, however long that takes.
        may_wait = is_bad and cell.budget is not None
        if self._state in _ROLLING and not may_wait and cell.fate != "finds no node":
            yield "the update has not ended"
        if self._on_vacated_nodes() and not may_wait:
            yield "a task has not left its node"
        if not is_bad and len(self._serving()) != REPLICAS:
            yield "a replica is missing"
        if (
            cell.fate == "serves"
            and self._state in _PAUSED
            and cell.second_cause not in ("crash", "unhealthy")
        ):
            yield "a good update has paused"
        attempts = len(self.fates) - earlier_count
        if (
            attempts
            > 4 * REPLICAS + (cell.fate == "always fails") * REPLICAS * seconds / RESTART_DELAY_SECONDS
        ):
            yield f"{attempts} attempts"
        if REPLICAS - self.fewest_serving > self._missing_max(causes):
            yield f"only {self.fewest_serving} replicas served"

        self._repair()
        self.run(300)
        if (
            self._state in (*_ROLLING, *_PAUSED)
            or self._on_vacated_nodes()
            or len(self._serving()) != REPLICAS
        ):
            yield f"no recovery once the cause has gone: {pb.UpdateState.Name(self._state)}"
        elif self._state != pb.UPDATE_STATE_HELD and self._outdated():
            yield "a task has kept its revision"

    def _missing_max(self, causes):
        """Returns how many replicas may be missing at once."""
        unplanned = sum(cause in _UNPLANNED for cause in causes)
        if self.cell.budget is not None:
            return self.cell.budget + unplanned
        overlaps = self.cell.order == "start-first"
        is_good = self.cell.fate == "serves"
        batches = any(cause in _ROLLOUTS for cause in causes) and not overlaps
        # Two replicas may share a node, and both stop when their successors fail.
        leaving = sum(
            not is_good or (cause == "label" and not overlaps) for cause in causes if cause in _LEAVING
        )
        # A failed release and its rollback each cost a batch.
        return batches * (1 + (not is_good)) + 2 * leaving + unplanned * (1 + ("rebalance" in causes))

    @property
    def _state(self):
        return self.service().update_status.state

    def _serving(self):
        return [task for task in self.serving() if not task.status.HasField("not_ready")]

    def _note_serving(self):
        self.fewest_serving = min(self.fewest_serving, len({task.slot for task in self._serving()}))

    def _on_vacated_nodes(self):
        return [task for task in self.serving() if task.node_id in self.vacated]

    def _outdated(self):
        template = self.service().spec.task_template
        return [
            task
            for task in self.serving()
            if (task.spec.container_spec, task.spec.force_update)
            != (template.container_spec, template.force_update)
        ]

    # ---- causes

    def _prepare(self):
        self.run(30)
        causes = (self.cell.cause, self.cell.second_cause)
        if "rollback" in causes:
            self.update_service(image="image:2")
            self.run(60)
        if "secret behind a canary" in causes:
            self._begin("canary")
            self.run(60)
        for node in self.nodes:
            if self.view.nodes.get(node.id) is None:
                self.add(node)
        self.run(1)

    def _begin(self, cause):
        tasks = self.running() if self.cell.moment.startswith("after") else self.wanted()
        placed = [task for task in tasks if task.node_id and task.node_id not in self.unreachable]
        task = max(placed, key=lambda task: task.created_at.ToNanoseconds())
        node, spec = self.view.nodes.get(task.node_id), deepcopy(self.service().spec)
        if cause in _LEAVING:
            self.vacated.add(node.id)
        match cause:
            case "update" | "update that rolls back" | "canary":
                spec.task_template.container_spec.image += "1"
                spec.canary.tasks = int(cause == "canary")
                self._send(updates.SpecSubmitted(spec))
            case "restart":
                spec.task_template.force_update += 1
                self._send(updates.SpecSubmitted(spec))
            case "secret behind a canary":
                spec.task_template.container_spec.secrets[0].secret_id = "second"
                self._send(updates.SpecSubmitted(spec))
            case "rollback" if self._state != pb.UPDATE_STATE_ROLLBACK_STARTED:
                self._send(updates.RollbackRequested(self.service().previous_spec))
            case "drain":
                self.set_node(node, availability=pb.NODE_AVAILABILITY_DRAIN)
            case "shutdown":
                self.set_node(node, departure=pb.Departure(is_shutdown=True))
            case "label":
                self.set_node(node, labels={})
            case "rebalance":
                self._edit(self.service(), lambda service: service.rebalance_asked.FromDatetime(self.now))
            case "crash":
                self.report(task, pb.TASK_STATE_FAILED)
            case "unhealthy":
                task = max(self.running(), key=lambda task: task.created_at.ToNanoseconds())
                self._edit(task, lambda changed: setattr(changed.status, "health_error", "no answer"))
            case "lost node":
                self.unreachable.add(node.id)
                self.set_node(node, state=pb.NODE_STATE_DOWN)
            case "volume claim":
                self.commit(replacement.force_replace(self.view, task, self.now))

    def _send(self, event):
        self.commit(lambda tx: tx.update(after_event(tx.view, self.service(), event, self.now)))

    def _edit(self, stored, change):
        def edit(tx):
            with tx.edit(tx.get(type(stored), stored.id)) as changed:
                change(changed)

        self.commit(edit)

    # ---- fates

    def _begin_fate(self):
        self.fate = self.cell.fate
        if self.fate == "finds no node":
            # Unlike a pause, another platform leaves the nodes' labels in force.
            self._set_platform("other")

    def _repair(self):
        """Removes the cause of the failures, and resumes a paused update as its message says."""
        self.fate = "serves"
        self._set_platform("linux")
        for task in self.running():
            if task.status.HasField("not_ready"):
                self._edit(task, lambda changed: changed.status.ClearField("not_ready"))
        self.fates = dict.fromkeys(self.fates, "serves")
        self.run(60)
        if self._state in _PAUSED:
            self._send(updates.SpecSubmitted(self.service().spec))

    def _set_platform(self, name):
        for node in self.nodes:
            self._edit(node, lambda changed: setattr(changed.description.platform, "os", name))

    def behaviour_of(self, task):
        if task.id not in self.fates:
            has_failed = "fails once" in self.fates.values()
            self.fates[task.id] = "serves" if self.fate == "fails once" and has_failed else self.fate
        return Behaviour(never_runs=True) if "fails" in self.fates[task.id] else _START

    def _next_step(self, task):
        step = super()._next_step(task)
        is_late = task.status.not_ready.is_starting and not task.status.not_ready.is_overdue
        if step is not None or task.status.state != pb.TASK_STATE_RUNNING or task.node_id in self.unreachable:
            return step
        if task.evicted:
            return pb.TASK_STATE_FAILED, 0.3
        return (pb.TASK_STATE_RUNNING, 600) if is_late else None

    def report(self, task, state, wait_reason=""):
        if state != pb.TASK_STATE_RUNNING or self.fates.get(task.id) != "is never ready":
            return super().report(task, state, wait_reason)

        def stay_unready(changed):
            changed.status.not_ready.is_overdue = changed.status.not_ready.is_starting
            changed.status.not_ready.is_starting = True
            changed.status.state = state
            if not changed.HasField("running_since"):
                changed.running_since.FromDatetime(self.now)

        return self._edit(task, stay_unready)
