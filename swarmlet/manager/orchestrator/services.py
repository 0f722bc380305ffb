"""The controllers of services, and which slots a service has.

A replicated service has as many slots as replicas, numbered from 1; new ones take the lowest free numbers. A
global service has one on every node that is up, not drained, and meets the constraints. `jobs` has the slots
of jobs.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from itertools import count, islice

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired_up, is_occupying, is_ready, is_terminal
from swarmlet.manager.orchestrator import gate
from swarmlet.manager.orchestrator.context import PlanContext, sort_slot
from swarmlet.manager.orchestrator.dependencies import HasReported, assume_reported
from swarmlet.manager.orchestrator.pre_start import plan_pre_start
from swarmlet.manager.orchestrator.replacement import count_takeovers
from swarmlet.manager.orchestrator.rollout import plan_rollout
from swarmlet.manager.orchestrator.slot import fill, plan_slot, retire
from swarmlet.manager.orchestrator.tasks import is_drained, mode_of, stop
from swarmlet.manager.reconcile import Key, ReconcilePlan
from swarmlet.rules.constraints import node_matches
from swarmlet.rules.identity import has_identity
from swarmlet.rules.revision import is_held_back, is_unseen
from swarmlet.rules.routes.router import availability_for, why_no_routes
from swarmlet.rules.slot_tasks import SlotTasks
from swarmlet.store.tables import Tables, data_of, slot_key
from swarmlet.store.watch import ObjectChange

NEW_SLOTS_PER_PASS_MAX = 2_000
"""Bounds the time of one pass; the rest follows in the next."""

ContextOf = Callable[[pb.Service], PlanContext]


@dataclass
class ServiceController:
    """Controller of the services of some modes.

    Keys are service ids, ("node", id) for what a node's change does to them, and ("volume", name) for tasks
    that wait until others no longer use a volume.
    """

    name: str
    modes: Collection[str]
    is_own: Callable[[pb.Task], bool]
    """Whether a task belongs to a service of these modes."""
    plan_service: Callable[[PlanContext, ReconcilePlan], Iterator[None]]
    """Adds to the plan in steps. All slots are judged by their tasks at the beginning."""
    plan_node: Callable[[Tables, str, ContextOf, ReconcilePlan], None]
    has_reported: HasReported = assume_reported

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        old, value = change.old, change.current
        if isinstance(value, pb.Task):
            if self.is_own(value) and value.service_id and change.differs(_slot_inputs):
                yield value.service_id
            has_left = change.new is None or not is_occupying(value)
            if has_left and isinstance(old, pb.Task) and is_occupying(old):
                yield from (("volume", volume) for volume in data_of(old))
        elif isinstance(value, pb.Service):
            yield value.id
        elif isinstance(value, pb.Node) and change.differs(_placement_inputs):
            yield ("node", value.id)

    def all_keys(self, view: Tables) -> Iterable[Key]:
        return [service.id for service in view.services if mode_of(service) in self.modes]

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        def context_of(service: pb.Service) -> PlanContext:
            return PlanContext(view, service, now, self.has_reported)

        plan = ReconcilePlan()
        match key:
            case ("node", str(node_id)):
                self.plan_node(view, node_id, context_of, plan)
            case ("volume", volume):
                users = filter(self.is_own, view.tasks.find("volume", volume))
                plan.others.extend({t.service_id for t in users if t.desired_state == pb.TASK_STATE_READY})
            case str(service_id):
                service = view.services.get(service_id)
                if service is not None and mode_of(service) in self.modes:
                    self._plan_all_slots(context_of(service), plan)
        return plan

    def _plan_all_slots(self, s: PlanContext, plan: ReconcilePlan) -> None:
        if gate.is_due(s.service):
            plan.edits.append(gate.review(s.service.id, s.now))
            return
        plan_pre_start(s, plan)
        # In a first deployment, no task is made before the steps have succeeded.
        if not s.is_held_back or s.service.gate.HasField("stable"):
            plan.gradual = self.plan_service(s, plan)


def _is_at_gate(service: pb.Service) -> bool:
    return is_unseen(service) or is_held_back(service)


def _slot_inputs(task: pb.Task) -> object:
    readiness = is_ready(task), task.status.not_ready.is_overdue, task.evicted
    return (
        _progress(task),
        task.desired_state,
        task.may_return,
        task.node_id,
        bool(task.status.err),
        readiness,
    )


def _progress(task: pb.Task) -> int:
    """Returns the task's state, reduced to what planners distinguish.

    Until a task starts, planners only ask whether one that has to wait has a node, and is prepared.
    """
    state = task.status.state
    if state >= pb.TASK_STATE_STARTING or task.desired_state != pb.TASK_STATE_READY:
        return max(state, pb.TASK_STATE_STARTING)
    return (state >= pb.TASK_STATE_ASSIGNED) + (state >= pb.TASK_STATE_READY)


def _placement_inputs(node: pb.Node) -> object:
    """The node's state, and everything that constraints look at."""
    return node.status.state, node.status.addr, node.spec, node.description


def remove_all(s: PlanContext, tasks: Iterable[pb.Task], plan: ReconcilePlan) -> None:
    plan.edits.extend(
        stop(task.id, s.now, pb.TASK_STATE_REMOVE)
        for task in tasks
        if task.desired_state < pb.TASK_STATE_REMOVE
    )


# ---- replicated services


def _plan_replicated_on_node(view: Tables, node_id: str, context_of: ContextOf, plan: ReconcilePlan) -> None:
    """Plans the slots of the tasks on one node; all of a service only while it is updated."""
    situations: dict[str, PlanContext] = {}
    whole: set[str] = set()
    slots = {
        slot_key(task): task.service_id
        for task in view.tasks.find("node", node_id)
        if is_desired_up(task) or not is_terminal(task.status.state)
    }
    for key, service_id in slots.items():
        service = view.services.get(service_id)
        if service is None or mode_of(service) != "replicated":
            continue
        context = situations.setdefault(service_id, context_of(service))
        slot = sort_slot(context, view.tasks.find("slot", key))
        if slot.newest.one_off:
            # An earlier step on this node may be what the next one waits for.
            whole.update([service_id] if _is_at_gate(service) else [])
            continue
        if context.is_updating or slot.outdated or _is_at_gate(service) or context.budget.is_set:
            # The update may have to replace what the node has lost, and may be waiting for its delay.
            # Tasks from before an update may be outdated because of a label that is only required since.
            whole.add(service_id)
        else:
            plan_slot(context, slot, plan)
    plan.others.extend(whole)


def _plan_replicated(s: PlanContext, plan: ReconcilePlan) -> Iterator[None]:
    replicas = s.service.spec.mode.replicated.replicas
    by_number: dict[int, list[pb.Task]] = {}
    for task in s.view.tasks.find("service", s.service.id):
        by_number.setdefault(task.slot, []).append(task)
    yield
    slots: dict[int, SlotTasks] = {}
    for number, tasks in by_number.items():
        slots[number] = sort_slot(s, tasks)
        yield
    taken = {n: slot for n, slot in slots.items() if slot.is_taken}

    kept = dict(sorted(taken.items()))
    yield
    for slot in (yield from _superfluous(s, list(taken.values()), len(taken) - replicas)):
        del kept[slot.number]
    free = (number for number in count(1) if number not in taken)
    new_numbers = list(islice(free, max(gate.replicas_due(s) - len(taken), 0)))
    for number in new_numbers[:NEW_SLOTS_PER_PASS_MAX]:
        plan.edits.append(fill(s, number, "", by_number.get(number, [])))
    if len(new_numbers) > NEW_SLOTS_PER_PASS_MAX:
        plan.requeue_at(s.now)
    desired = {*kept, *new_numbers}
    for number, tasks in by_number.items():
        if number not in desired:
            remove_all(s, tasks, plan)
            yield

    count_takeovers(s, kept.values())
    for slot in kept.values():
        plan_slot(s, slot, plan)
        yield
    yield from plan_rollout(s, list(kept.values()), plan)
    s.budget.report(plan)


def _superfluous(
    s: PlanContext, slots: list[SlotTasks], count: int
) -> Generator[None, None, list[SlotTasks]]:
    """Returns the slots to remove: idle ones first, then those on the fullest nodes, then the highest.

    While an update is paused, the slots without the good revision come before all others.
    Replicas with an identity go from the highest down: their peers know them by their numbers.
    """
    if count <= 0:
        return []
    if has_identity(s.service.spec.task_template):
        return sorted(slots, key=lambda slot: slot.number)[-count:]
    on_node: dict[str, int] = {}
    order: list[tuple[bool, bool, int, int, SlotTasks]] = []
    for slot in sorted(slots, key=lambda slot: slot.number):
        running = [t for t in (*slot.current, *slot.outdated) if is_ready(t) and s.is_healthy(t)]
        nth = 0
        if running:
            nth = on_node[running[0].node_id] = on_node.get(running[0].node_id, 0) + 1
        is_broken = s.is_paused and not s.is_good(slot.task)
        order.append((is_broken, not running, nth, slot.number, slot))
        yield
    order.sort(key=lambda entry: entry[:-1], reverse=True)
    return [entry[-1] for entry in order[:count]]


# ---- global services


def _plan_global_on_node(view: Tables, node_id: str, context_of: ContextOf, plan: ReconcilePlan) -> None:
    for service in view.services:
        if mode_of(service) == "global":
            s = context_of(service)
            tasks = view.tasks.find("slot", (service.id, 0, node_id))
            if _is_at_gate(service) or any(is_desired_up(t) and s.revision.is_outdated(t) for t in tasks):
                # After a pause, the node takes part in updates again: all of the service is planned.
                plan.others.append(service.id)
            elif slot := _slot_of_node(s, node_id, tasks, plan):
                plan_slot(s, slot, plan)


def _plan_global(s: PlanContext, plan: ReconcilePlan) -> Iterator[None]:
    by_node: dict[str, list[pb.Task]] = {node.id: [] for node in s.view.nodes}
    for task in s.view.tasks.find("service", s.service.id):
        by_node.setdefault(task.node_id, []).append(task)
    found = (_slot_of_node(s, node_id, tasks, plan) for node_id, tasks in by_node.items())
    slots = [slot for slot in found if slot is not None]
    count_takeovers(s, slots)
    for slot in slots:
        plan_slot(s, slot, plan)
    yield from plan_rollout(s, slots, plan)


def _slot_of_node(
    s: PlanContext, node_id: str, tasks: list[pb.Task], plan: ReconcilePlan
) -> SlotTasks | None:
    """The node's slot, if it takes part in updates; else plans all that it needs, and returns None."""
    node = s.node(node_id)
    if node is None:
        # No task will ever follow there, and so none would push these out of the history.
        remove_all(s, tasks, plan)
        return None
    if not _may_run_on(s, node, tasks):
        plan.edits.extend(retire(s, task) for task in tasks if is_desired_up(task))
        return None
    if any(task.may_return for task in tasks):
        # The node is back, and `manager.returning_tasks` is about to decide whether its task goes on.
        return None
    if availability_for(node, s.service.spec.endpoint_spec) == pb.NODE_AVAILABILITY_PAUSE:
        # What runs stays, what ended is not started again until the node takes new tasks.
        plan.edits.extend(stop(t.id, s.now) for t in tasks if is_desired_up(t) and not s.is_healthy(t))
        return None
    slot = sort_slot(s, tasks) if tasks else None
    if slot is None or not slot.is_taken:
        plan.edits.append(fill(s, 0, node_id, tasks))
        return None
    return slot


def _may_run_on(s: PlanContext, node: pb.Node, tasks: list[pb.Task]) -> bool:
    endpoint, spec = s.service.spec.endpoint_spec, s.service.spec.task_template
    if s.fallback is not None and not any(is_desired_up(t) and not s.revision.is_outdated(t) for t in tasks):
        spec = s.fallback.spec
    return (
        node.status.state != pb.NODE_STATE_DOWN
        and not is_drained(node, endpoint)
        and not (endpoint.is_router and why_no_routes(node))
        and node_matches(spec.placement.constraints, node)
    )


REPLICATED = ServiceController(
    "replicated",
    ["replicated"],
    lambda task: task.slot > 0 and not task.HasField("job_iteration"),
    _plan_replicated,
    _plan_replicated_on_node,
)
GLOBAL = ServiceController(
    "global",
    ["global"],
    lambda task: not task.slot and not task.HasField("job_iteration"),
    _plan_global,
    _plan_global_on_node,
)
