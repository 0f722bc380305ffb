"""The controllers of services, and which slots a service has.

A replicated service has as many slots as replicas, numbered from 1; new ones take the lowest free numbers. A
global service has one on every node that is up, not drained, and meets the constraints. `jobs` has the slots
of jobs.
"""

from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import chain, count, islice

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired_up, is_occupying, is_ready, is_terminal
from swarmlet.manager.orchestrator import budget, gate
from swarmlet.manager.orchestrator.actions import Act, Action, Wait, carry_out
from swarmlet.manager.orchestrator.canaries import canary_actions
from swarmlet.manager.orchestrator.context import PlanContext, sort_slot
from swarmlet.manager.orchestrator.dependencies import HasReported, assume_reported
from swarmlet.manager.orchestrator.earlier_leaders import missing_rollouts
from swarmlet.manager.orchestrator.kept_tasks import kept_task_actions
from swarmlet.manager.orchestrator.pre_start import plan_pre_start
from swarmlet.manager.orchestrator.replacement import fill, retire
from swarmlet.manager.orchestrator.rollout import actions_at_rest, update_actions
from swarmlet.manager.orchestrator.scale_down import surplus_slots
from swarmlet.manager.orchestrator.slot import TAKEOVER_WAIT, slot_actions, takeovers_left
from swarmlet.manager.orchestrator.slot_updates import classify_slot, verdict_actions
from swarmlet.manager.orchestrator.tasks import mode_of, stop, was_assigned
from swarmlet.manager.orchestrator.update_waits import wait_actions
from swarmlet.manager.orchestrator.verdicts import adoptions, plan_outcome
from swarmlet.manager.reconcile import Key, ReconcilePlan, patch
from swarmlet.rules.nodes.global_nodes import is_paused_for, may_stay
from swarmlet.rules.rollouts.records import OPEN
from swarmlet.rules.services.revision import is_held_back, is_unseen
from swarmlet.rules.tasks.slot_tasks import SlotTasks, is_given_up, last_task, may_follow
from swarmlet.store.tables import Tables, data_of, slot_key
from swarmlet.store.watch import ObjectChange

NEW_SLOTS_PER_PASS_MAX = 2_000
"""Limits the duration of one pass. The remaining slots are created in the next pass."""

type ContextOf = Callable[[pb.Service], PlanContext]


@dataclass
class ServiceController:
    """Controller of the services whose mode is in `modes`.

    Keys are service ids, ("node", id) for the slots on a node that has changed, and ("volume", name) for
    tasks that wait until other tasks release a volume.
    """

    name: str
    modes: Collection[str]
    is_own: Callable[[pb.Task], bool]
    """Whether a task belongs to a service of these modes."""
    plan_service: Callable[[PlanContext, ReconcilePlan], Iterator[None]]
    """Adds to the plan in steps. All steps see the service's tasks as they were before the first step."""
    plan_node: Callable[[Tables, str, ContextOf, ReconcilePlan], None]
    has_reported: HasReported = assume_reported

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        """Yields what to plan after a change: the id of a changed service, or of a changed task's service.

        Also yields ("node", id) if a node's change affects placement, and ("volume", volume) for each volume
        that a task has stopped using.
        """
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
        """Returns the ids of all services in the modes that this controller handles."""
        return [service.id for service in view.services if mode_of(service) in self.modes]

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        """Plans to create, replace and stop the tasks of the service whose id is `key`.

        A ("node", id) key plans the slots on that node. A ("volume", volume) key only queues the services
        whose tasks use that volume and wait to start.
        """

        def context_of(service: pb.Service) -> PlanContext:
            return PlanContext(view, service, now, self.has_reported)

        plan = ReconcilePlan()
        match key:
            case ("node", str(node_id)):
                self.plan_node(view, node_id, context_of, plan)
            case ("volume", volume):
                users = filter(self.is_own, view.tasks.find("volume", volume))
                plan.others.extend(
                    {task.service_id for task in users if task.desired_state == pb.TASK_STATE_READY}
                )
            case str(service_id):
                service = view.services.get(service_id)
                if service is not None and mode_of(service) in self.modes:
                    self._plan_all_slots(context_of(service), plan)
        return plan

    def _plan_all_slots(self, context: PlanContext, plan: ReconcilePlan) -> None:
        """Plans a service's `pre_start` steps, the tasks of all its slots, and the end of its rollout.

        Which tasks belong to the rollout is stored first, and then its stage (`gate.review`).
        """
        tasks = context.view.tasks.find("service", context.service.id)
        if edits := missing_rollouts(context, tasks) or adoptions(context, tasks):
            plan.edits += edits
            return
        if gate.is_due(context.service):
            plan.edits.append(gate.review(context.service.id, context.now))
            return
        plan_pre_start(context, plan)
        # In a first deployment, no replica is created before the `pre_start` steps have succeeded.
        if not context.is_held_back or context.service.gate.HasField("stable"):
            plan.gradual = chain(self.plan_service(context, plan), plan_outcome(context, plan))


def _is_at_gate(service: pb.Service) -> bool:
    """Whether the rollout gate has not reviewed the service's spec yet, or holds its revision back."""
    return is_unseen(service) or is_held_back(service)


def _is_in_rollout(context: PlanContext) -> bool:
    """Whether a rollout depends on the service's slots, so that none is planned by itself."""
    return context.rollout.state in OPEN or context.is_updating or _is_at_gate(context.service)


def _slot_inputs(task: pb.Task) -> object:
    """Returns the task's fields whose change makes the controller plan the service again."""
    readiness = is_ready(task), task.status.not_ready.is_overdue, task.evicted
    return (
        _progress(task),
        task.desired_state,
        task.may_return,
        task.node_id,
        bool(task.status.err),
        readiness,
        task.drain,
        task.status.restarts_in_place,
        task.rollout,
    )


def _progress(task: pb.Task) -> int:
    """Returns a number that changes only when the task's state changes in a way that matters to planners.

    Before STARTING, the state matters only for a task with the desired state READY: planners check whether
    that task is assigned, and whether it is prepared.
    """
    state = task.status.state
    if state >= pb.TASK_STATE_STARTING or task.desired_state != pb.TASK_STATE_READY:
        return max(state, pb.TASK_STATE_STARTING)
    return (state >= pb.TASK_STATE_ASSIGNED) + (state >= pb.TASK_STATE_READY)


def _placement_inputs(node: pb.Node) -> object:
    """The node's state, and everything that constraints look at."""
    return node.status.state, node.status.addr, node.spec, node.description, node.former_hostnames


def remove_all(context: PlanContext, tasks: Iterable[pb.Task], plan: ReconcilePlan) -> None:
    """Plans to set the desired state of the tasks to REMOVE."""
    plan.edits.extend(
        stop(task.id, context.now, pb.TASK_STATE_REMOVE)
        for task in tasks
        if task.desired_state < pb.TASK_STATE_REMOVE
    )


def plan_slot(context: PlanContext, slot: SlotTasks, plan: ReconcilePlan) -> None:
    """Plans one slot by itself. Only a plan of all slots knows whether the parallelism allows a takeover."""
    actions = slot_actions(context, slot)
    carry_out((action for action in actions if isinstance(action, Wait) or not action.is_takeover), plan)


def plan_slots(context: PlanContext, slots: Sequence[SlotTasks], plan: ReconcilePlan) -> Iterator[None]:
    """Plans all slots of a service, then its update, and stores what these wait for."""
    actions: list[Action] = []
    waits: list[list[Wait]] = []
    takeovers = takeovers_left(context, slots)
    for slot in slots:
        waits.append([])
        for action in slot_actions(context, slot):
            takeovers -= (is_takeover := isinstance(action, Act) and action.is_takeover)
            actions.append(allowed := TAKEOVER_WAIT if is_takeover and takeovers < 0 else action)
            waits[-1] += [allowed] if isinstance(allowed, Wait) else []
        yield
    has_slot_acted = any(isinstance(action, Act) for action in actions)
    actions += yield from rollout_actions(context, slots, waits, has_slot_acted)
    carry_out(actions, plan)
    budget_wait = next(
        (action.budget for action in actions if isinstance(action, Wait) and action.budget), None
    )
    if budget_wait is not None or (context.budget.is_set and plan.edits):
        # Also after a stop that was allowed: `budget.spend` may still refuse it.
        plan.requeue_at(context.now + budget.POLL_INTERVAL)
    if context.service.budget_wait != (budget_wait or pb.BudgetWait()):
        plan.edits.append(patch(context.service, budget_wait=budget_wait))


def rollout_actions(
    context: PlanContext, slots: Sequence[SlotTasks], waits: Sequence[Sequence[Wait]], has_slot_acted: bool
) -> Generator[None, None, list[Action]]:
    """Returns the next steps of the service's update, given each slot's waits. Yields where it may pause."""
    if context.is_paused or context.service.gate.stage == pb.ROLLOUT_STAGE_PRE_START:
        return []
    if not context.is_updating:
        return actions_at_rest(context, slots)
    slot_updates = []
    for slot, slot_waits in zip(slots, waits, strict=True):
        slot_updates.append(classify_slot(context, slot, slot_waits))
        yield
    actions = (canary_actions if context.is_held_back else update_actions)(context, slot_updates)
    return [
        *actions,
        *wait_actions(context, actions, has_slot_acted),
        *verdict_actions(context, slot_updates),
    ]


def _plan_replicated_on_node(view: Tables, node_id: str, context_of: ContextOf, plan: ReconcilePlan) -> None:
    """Plans the replicated slots on a node. Queues the whole service if it has an update or a budget."""
    contexts: dict[str, PlanContext] = {}
    services_to_plan: set[str] = set()
    slots = {
        slot_key(task): task.service_id
        for task in view.tasks.find("node", node_id)
        if is_desired_up(task) or not is_terminal(task.status.state)
    }
    for key, service_id in slots.items():
        service = view.services.get(service_id)
        if service is None or mode_of(service) != "replicated":
            continue
        context = contexts.setdefault(service_id, context_of(service))
        slot = sort_slot(context, view.tasks.find("slot", key))
        if slot.newest.one_off:
            # The next `pre_start` step may be waiting for an earlier step on this node.
            services_to_plan.update([service_id] if _is_at_gate(service) else [])
            continue
        if _is_in_rollout(context) or slot.outdated or context.budget.is_set:
            # The update may have to replace the node's lost tasks, and may be waiting for its delay.
            services_to_plan.add(service_id)
        else:
            plan_slot(context, slot, plan)
    plan.others.extend(services_to_plan)


def _plan_replicated(context: PlanContext, plan: ReconcilePlan) -> Iterator[None]:
    """Plans a replicated service: adds and removes slots, then plans each slot and the update."""
    replicas = context.service.spec.mode.replicated.replicas
    by_number: dict[int, list[pb.Task]] = {}
    for task in context.view.tasks.find("service", context.service.id):
        by_number.setdefault(task.slot, []).append(task)
    yield
    slots: dict[int, SlotTasks] = {}
    for number, tasks in by_number.items():
        slots[number] = sort_slot(context, tasks)
        yield
    taken = {number: slot for number, slot in slots.items() if slot.is_taken}

    kept = dict(sorted(taken.items()))
    yield
    for slot in (yield from surplus_slots(context, list(taken.values()), len(taken) - replicas)):
        del kept[slot.number]
    free = (number for number in count(1) if number not in taken)
    new_numbers = list(islice(free, max(gate.replicas_due(context) - len(taken), 0)))
    for number in new_numbers[:NEW_SLOTS_PER_PASS_MAX]:
        plan.edits.append(fill(context, number, "", by_number.get(number, [])))
    if len(new_numbers) > NEW_SLOTS_PER_PASS_MAX:
        plan.requeue_at(context.now)
    desired = {*kept, *new_numbers}
    for number, tasks in by_number.items():
        if number not in desired:
            remove_all(context, tasks, plan)
            yield

    yield from plan_slots(context, list(kept.values()), plan)


def _plan_global_on_node(view: Tables, node_id: str, context_of: ContextOf, plan: ReconcilePlan) -> None:
    """Plans each global service's slot on the node, or queues the whole service for an update."""
    for service in view.services:
        if mode_of(service) == "global":
            context = context_of(service)
            tasks = view.tasks.find("slot", (service.id, 0, node_id))
            occupants = [last_task(tasks)] if is_given_up(tasks) else filter(is_desired_up, tasks)
            is_outdated = any(map(context.revision.is_outdated, occupants))
            if _is_in_rollout(context) or is_outdated:
                # The node may have joined or left those that take part in the update.
                plan.others.append(service.id)
            elif slot := _slot_of_node(context, node_id, tasks, plan):
                plan_slot(context, slot, plan)


def _plan_global(context: PlanContext, plan: ReconcilePlan) -> Iterator[None]:
    """Plans a global service: its slot on each node, and then the update."""
    by_node: dict[str, list[pb.Task]] = {node.id: [] for node in context.view.nodes}
    for task in context.view.tasks.find("service", context.service.id):
        by_node.setdefault(task.node_id, []).append(task)
    found = (_slot_of_node(context, node_id, tasks, plan) for node_id, tasks in by_node.items())
    slots = [slot for slot in found if slot is not None]
    yield from plan_slots(context, slots, plan)


def _slot_of_node(
    context: PlanContext, node_id: str, tasks: list[pb.Task], plan: ReconcilePlan
) -> SlotTasks | None:
    """Returns a global service's slot on the node, if the slot takes part in updates.

    Otherwise plans to create, stop or remove the slot's tasks as needed, and returns None.
    """
    node = context.node(node_id)
    if node is None:
        # A removed node gets no new tasks, so the history limit would never delete its old tasks.
        remove_all(context, tasks, plan)
        return None
    if not _may_run_on(context, node, tasks):
        able = (task for task in tasks if is_desired_up(task) and context.is_viable(task))
        if any(not (context.is_drained(task) or may_follow(task, tasks)) for task in able):
            # Like scaling down, new constraints free the slot. Otherwise it could never run again.
            remove_all(context, tasks, plan)
            return None
        # On a drained node, a running task is viable until its turn comes.
        leaving = (task for task in tasks if not (context.is_drained(task) and context.is_viable(task)))
        plan.edits.extend(retire(context, task) for task in leaving if is_desired_up(task))
        return None
    if any(task.may_return for task in tasks):
        # The node is back, and `manager.returning_tasks` is about to decide whether to reinstate its task.
        return None
    if is_paused_for(context.service.spec, node):
        if _is_amid_takeover(context, tasks):
            plan_slot(context, sort_slot(context, tasks), plan)
        elif tasks:
            carry_out(kept_task_actions(context, sort_slot(context, tasks)), plan)
        # Running tasks stay on a paused node. Ended tasks are not restarted until the node is active again.
        plan.edits.extend(
            stop(task.id, context.now)
            for task in tasks
            if is_desired_up(task) and not context.is_viable(task)
        )
        return None
    slot = sort_slot(context, tasks) if tasks else None
    if slot is None or not slot.is_taken:
        plan.edits.append(fill(context, 0, node_id, tasks))
        return None
    return slot


def _is_amid_takeover(context: PlanContext, tasks: list[pb.Task]) -> bool:
    """Whether the node already has a task that is to replace another one, and no task needs a restart.

    A paused node completes such a takeover, which would otherwise leave it with no running task, or two.
    """
    desired = list(filter(is_desired_up, tasks))
    has_successor = len(desired) > 1 or any(task.takes_place_of for task in desired)
    return has_successor and all(was_assigned(task) and context.is_viable(task) for task in desired)


def _may_run_on(context: PlanContext, node: pb.Node, tasks: list[pb.Task]) -> bool:
    """Whether the node is eligible for the global service; `tasks` are the service's tasks there."""
    is_updated = (is_desired_up(task) and not context.revision.is_outdated(task) for task in tasks)
    if context.fallback is not None and not any(is_updated):
        return may_stay(context.service.spec, node, context.fallback.spec.task_template.placement)
    return may_stay(context.service.spec, node)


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
