"""Gives every PENDING task a node, or the reason why there is none.

The controller has one key, so that all pending tasks are planned together and spread evenly. Tasks with a
desired state of READY are placed too: they are prepared while they wait. The cost of a pass depends on the
number of nodes and on the services that have pending tasks, not on the tasks of other services. A task that
fits nowhere is left out until its service changes, or room may have come free.
"""

from collections import Counter
from collections.abc import Container, Generator, Iterable, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.defaults import STICKY_WAIT_NS
from swarmlet.api.taskcause import set_cause
from swarmlet.api.taskstate import is_desired_up, is_occupying
from swarmlet.api.wire import WAITS_FOR_RESTORE
from swarmlet.manager.measured_memory import MeasuredMemory
from swarmlet.manager.orchestrator.stand_ins import absent_tasks, awaited_until, why_held
from swarmlet.manager.orchestrator.tasks import is_over
from swarmlet.manager.reconcile import Edit, Key, ReconcilePlan, edit
from swarmlet.manager.scheduler.kept_room import goes_first, keep_room
from swarmlet.manager.scheduler.memory import FIRST_REPORTS, RECHECK, MemoryRoom, serving_slots
from swarmlet.manager.scheduler.predecessors import (
    has_to_stop_first,
    predecessor_of,
    previous_node,
    seeks_another_node,
    why_not_replaceable,
)
from swarmlet.manager.scheduler.spread import Ranking
from swarmlet.manager.scheduler.volumes import INVENTORY_DELAY, Binding, Bindings, claim_all
from swarmlet.manager.scheduler.writer_waits import Wait, WriterWaits
from swarmlet.placement.filters import FILTERS, NODE_DOWN, VOLUME, Filter, Pipeline, is_inactive_for
from swarmlet.placement.node_set import NodeInfo, NodeSet, Reservation
from swarmlet.placement.overlap import STAND_IN_DELAY
from swarmlet.placement.slot_nodes import slot_nodes
from swarmlet.rules.data.storage import is_shared, written_paths
from swarmlet.rules.data.volumes import VolumeKey, has_mounts, volume_names
from swarmlet.rules.nodes.memory import NO_ROOM
from swarmlet.rules.nodes.rejections import Rejections
from swarmlet.rules.nodes.spread import Spread, spread_labels
from swarmlet.rules.tasks.restart_policy import timedelta_from_ns
from swarmlet.store.clock_steps import ClockSteps
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.unnamed_volumes import awaits_adoption, inherited_by, keeps_unnamed
from swarmlet.store.volumes import claimed_keys, placement_of, split_by_superseded
from swarmlet.store.watch import ObjectChange
from swarmlet.util.quantities import format_duration

KEY = "schedule"
TASKS_AT_A_TIME = 200
ASSIGNED_MESSAGE = "scheduler assigned task to node"
CONFIRMED_MESSAGE = "scheduler confirmed task can run on preassigned node"


class Scheduler:
    name = "scheduler"

    def __init__(
        self, node_set: NodeSet | None = None, memory: MeasuredMemory | None = None, *, is_trial: bool = False
    ) -> None:
        """With `is_trial`, second writers are placed too, so a preview can warn of the data they share."""
        self._is_trial = is_trial
        self._memory = MeasuredMemory() if memory is None else memory
        self._expects_reports = memory is not None
        self._node_set = node_set or NodeSet()
        self._first_plan_at: datetime | None = None
        self._unplaceable: dict[str, set[str]] = {}
        """By service id, the ids of the tasks that fit on no node, and whose status says why."""

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        """Returns the scheduler's only key if the change may affect a pending task's placement; else none."""
        value = change.current
        has_new_settings = isinstance(value, pb.Cluster) and change.differs(
            lambda cluster: (cluster.spec, cluster.recovery, cluster.feature_level)
        )
        if has_new_settings or isinstance(value, pb.Node) or _left_its_node(change):
            self._unplaceable.clear()
        elif isinstance(value, pb.Task | pb.Service):
            self._unplaceable.pop(value.service_id if isinstance(value, pb.Task) else value.id, None)
        if isinstance(value, (pb.Node, pb.VolumeClaim)):
            return [KEY]
        if isinstance(value, pb.Cluster):
            affects_placement = change.differs(
                lambda cluster: (cluster.spec.orchestration.pin_volumes, cluster.recovery.holds_tasks)
            )
            return [KEY] if affects_placement else []
        if isinstance(value, pb.Service):
            # Waiting tasks follow the placement that the service has now.
            is_repinned = change.differs(lambda service: service.spec.task_template.placement.pin_volumes)
            return [KEY] if is_repinned or value.spec.task_template.container_spec.mounts else []
        if isinstance(value, pb.Task):
            is_waiting = change.new is not None and value.status.state == pb.TASK_STATE_PENDING
            is_awaited = bool(value.unnamed_volumes) and change.differs(
                lambda task: len(task.unnamed_volumes)
            )
            is_decided = isinstance(change.old, pb.Task) and change.old.may_return and not value.may_return
            has_left = _left_its_node(change) or _gave_up_its_data(change)
            return [KEY] if is_waiting or is_awaited or is_decided or has_left else []
        return []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        """Returns the scheduler's only key, which stands for one pass over all pending tasks."""
        self._unplaceable.clear()
        return [KEY]

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        """Plans to assign every pending task to a node, or to store why the task has to wait."""
        plan = ReconcilePlan()
        unplaceable_ids = set[str]().union(*self._unplaceable.values())
        pending_ids = view.tasks.find_ids("state", pb.TASK_STATE_PENDING)
        tasks = (view.tasks.get(task_id) for task_id in pending_ids if task_id not in unplaceable_ids)
        waiting = [task for task in tasks if task is not None and is_desired_up(task)]
        self._first_plan_at = self._first_plan_at or now
        if self._expects_reports and not is_over(self._first_plan_at + FIRST_REPORTS, FIRST_REPORTS, now):
            waiting = [task for task in waiting if not _awaits_reports(view, task, plan, now)]
        if waiting:
            room = MemoryRoom(view, self._memory, now)
            writer_waits = None if self._is_trial else WriterWaits(view)
            bindings = Bindings(view, is_trial=self._is_trial)
            # A change during the pass drops these sets from the scheduler, and so what the pass adds to them.
            unplaceable = {t.service_id: self._unplaceable.setdefault(t.service_id, set()) for t in waiting}
            context = _Pass(view, self._node_set, bindings, room, plan, now, writer_waits, unplaceable)
            plan.gradual = _place_all(context, waiting)
        return plan


@dataclass(frozen=True)
class _Pass:
    view: Tables
    node_set: NodeSet
    bindings: Bindings
    room: MemoryRoom
    plan: ReconcilePlan
    now: datetime
    writer_waits: WriterWaits | None
    unplaceable: dict[str, set[str]]
    placed_slots: dict[str, dict[int, str]] = field(default_factory=dict)
    """The node ids that this pass has chosen, by service id and slot. They may not be stored yet."""

    def wait_for_replica(self, task: pb.Task, account: NodeInfo) -> Wait | None:
        """Returns why the task cannot use the node: another replica has the same database open."""
        return self.writer_waits.wait_for_replica(task, account.node) if self.writer_waits else None

    def waits(self, task: pb.Task, duration: timedelta) -> bool:
        """Whether the task is younger than `duration`. If so, requeues the plan for when it is that old."""
        return self.waits_until(ClockSteps(self.view).time_of(task, task.created_at) + duration, duration)

    def waits_until(self, until: datetime, duration: timedelta) -> bool:
        """Whether a wait of `duration` that ends at `until` still lasts. If so, requeues the plan."""
        if is_over(until, duration, self.now):
            return False
        self.plan.requeue_at(until)
        return True


def _awaits_reports(view: Tables, task: pb.Task, plan: ReconcilePlan, now: datetime) -> bool:
    """Whether a task that lacked memory under the last leader waits for measurements. Requeues if so.

    Without measurements, a new leader would find room on any node.
    """
    if NO_ROOM not in task.status.err or not serving_slots(view, task.service_id):
        return False
    plan.requeue_at(now + RECHECK)
    return True


def _place_all(context: _Pass, waiting: list[pb.Task]) -> Iterator[Edit | None]:
    """Yields the edits that place the waiting tasks, and None where planning may pause.

    Nodes may change during a pause. Such a change either frees resources, or is detected by the edits.
    """
    yield from context.node_set.refresh(context.view)
    if (context.view.cluster() or pb.Cluster()).recovery.holds_tasks:
        cause = pb.TaskCause(kind=pb.TASK_CAUSE_KIND_AWAITS_RESTORE)
        for task in (task for task in waiting if not task.one_off):
            yield from _set_pending_reason(context, task, (WAITS_FOR_RESTORE, VOLUME), cause)
        waiting = [task for task in waiting if task.one_off]
    returning, others = list[pb.Task](), list[pb.Task]()
    for number, task in enumerate(waiting, start=1):
        (returning if goes_first(context.view, context.node_set, task) else others).append(task)
        if number % TASKS_AT_A_TIME == 0:
            yield None
    yield from _place_groups(context, returning)
    yield from keep_room(context.view, context.node_set, returning)
    yield from _place_groups(context, others)


def _place_groups(context: _Pass, waiting: list[pb.Task]) -> Iterator[Edit | None]:
    for group in _group_equivalent(waiting):
        others = []
        for task in _with_inherited(context.view, group):
            if (yield from _wait_for_absent(context, task)) or (yield from _place_moved(context, task)):
                continue
            if not (yield from _place_with_volumes(context, task)):
                others.append(task)
        optional = _may_wait_for_memory(context, others)
        for alike in split_by_superseded(context.view, others):
            yield from _place(context, [task for task in alike if task.id not in optional], FILTERS)
            may_wait = [task for task in alike if task.id in optional]
            yield from _place(context, may_wait, (*FILTERS, context.room.filter))
        yield None


def _may_wait_for_memory(context: _Pass, group: list[pb.Task]) -> set[str]:
    """Returns the ids of the tasks that should stay pending rather than start on a node short of memory.

    A task waits only while another replica serves. A task that can take its predecessor's place never waits.
    """
    if not group or group[0].node_id or not context.room.is_judged(group[0]):
        return set()
    serving = serving_slots(context.view, group[0].service_id)
    optional = set()
    for task in group:
        if in_place := _in_place(context.view, task, context.node_set):
            in_place.account.release(in_place)
        elif serving - {task.slot}:
            optional.add(task.id)
    return optional


def _with_inherited(view: Tables, tasks: list[pb.Task]) -> Iterator[pb.Task]:
    """Yields each task, or a copy with the anonymous volumes that it inherits from its slot's earlier tasks.

    Skips a task while one of these volumes is not claimed yet.
    """
    for task in tasks:
        if awaits_adoption(view, task):
            continue
        heir = task
        if keeps_unnamed(view, task):
            heir = deepcopy(task)
            heir.unnamed_volumes.extend(inherited_by(view, task))
        yield heir


def _left_its_node(change: ObjectChange) -> bool:
    """Whether the change ends a task's use of its node, or alters the desired state of such a task."""
    old = change.old
    new = change.new
    if not isinstance(old, pb.Task) or not is_occupying(old):
        return False
    return not isinstance(new, pb.Task) or not is_occupying(new) or old.desired_state != new.desired_state


def _gave_up_its_data(change: ObjectChange) -> bool:
    """Whether the change stops a task with mounts, which may free its data for another service."""
    old = change.old
    new = change.new
    had_data = isinstance(old, pb.Task) and has_mounts(old) and is_desired_up(old)
    return had_data and not (isinstance(new, pb.Task) and is_desired_up(new))


def _group_equivalent(waiting: list[pb.Task]) -> list[list[pb.Task]]:
    """Groups the tasks that every filter treats alike; those with a node of their own come first."""
    groups: dict[object, list[pb.Task]] = {}
    for task in waiting:
        one_off_id = task.id if task.one_off else ""
        # Tasks of an earlier version differ in these, if they were changed during an update.
        rules = [
            part.SerializeToString(deterministic=True) for part in (task.spec.placement, task.endpoint.spec)
        ]
        key = (not task.node_id, task.service_id, task.spec_version.index, task.node_id, one_off_id, *rules)
        groups.setdefault(key, []).append(task)
    in_order = sorted(groups.items(), key=lambda item: str(item[0]))
    return [sorted(tasks, key=lambda task: (task.slot, task.id)) for _, tasks in in_order]


def _wait_for_absent(context: _Pass, task: pb.Task) -> Generator[Edit | None, None, bool]:
    """Returns whether the task waits for a predecessor that is out of reach. Yields the edit that says so."""
    if reason := why_held(context.view, task) or why_not_replaceable(context.view, task):
        yield from _set_pending_reason(context, task, (reason, NODE_DOWN))
        return True
    cause = pb.TaskCause(kind=pb.TASK_CAUSE_KIND_AWAITS_RETURN)
    for absent in absent_tasks(context.view, task):
        node = context.view.nodes.get(absent.node_id)
        if node is None:
            continue
        if node.status.state != pb.NODE_STATE_DOWN:
            # The node is back, and `manager.returning_tasks` is about to reinstate or abandon its task.
            reason = (
                f"waits for {context.view.hostname(node.id)}, which is back, to report on the task before it"
            )
            yield from _set_pending_reason(context, task, (reason, NODE_DOWN), cause)
            return True
        until = awaited_until(context.view, absent, node)
        if until is None:
            continue
        # A bound task waits for its volume's node, or was sent to another one by a user.
        binding = context.bindings.of(task)
        is_bound = bool(binding.node_id or binding.problem)
        if not is_bound and context.waits_until(until, STAND_IN_DELAY):
            reason = (
                f"waits for {context.view.hostname(node.id)}, which is down and may still run the task "
                f"before it; after {STAND_IN_DELAY.total_seconds():.0f}s it starts elsewhere"
            )
            yield from _set_pending_reason(context, task, (reason, NODE_DOWN), cause)
            return True
    return False


def _place_moved(context: _Pass, task: pb.Task) -> Generator[Edit, None, bool]:
    """Places the task on the node that a rebalance has chosen; False if there is none, or it fits no more."""
    account = context.node_set.accounts.get(task.moves_to)
    if account is None or not Pipeline(task).passes(account):
        return False
    binding = context.bindings.of(task)
    if binding.keys or binding.node_id or binding.problem or binding.lacks_paths(account.node):
        # The location of the task's data takes precedence over the rebalance's target.
        return False
    pipeline = Pipeline(task, [context.room.filter])
    if pipeline.passes(account):
        yield from _reserve(context, account.reserve(task), binding)
    else:
        # On any other node the move would be pointless.
        context.plan.requeue_at(context.now + RECHECK)
        yield from _set_pending_reason(context, task, pipeline.explain())
    return True


def _place_with_volumes(context: _Pass, task: pb.Task) -> Generator[Edit | None, None, bool]:
    """Places the task on the node with its volumes, or lets it wait for them; False if any node will do."""
    if not has_mounts(task):
        return False
    binding = context.bindings.of(task)
    yield None
    if (binding.is_new or binding.awaits_report) and context.waits(task, INVENTORY_DELAY):
        return True
    if binding.problem:
        yield from _set_pending_reason(context, task, (binding.problem, VOLUME))
        return True
    sticky_id = "" if binding.keys else previous_node(context.view, task)
    home = context.node_set.accounts.get(binding.node_id or binding.preferred_id or sticky_id)
    if home is not None and not binding.node_id and context.wait_for_replica(task, home):
        return False
    obstacle = binding.absence
    if home is not None and binding.lacks_paths(home.node):
        obstacle = binding.describe_lack([home.node], "the node")
    elif home is not None:
        obstacle = Pipeline(task).rejection_reason(home)
        if obstacle:
            reservation = _in_place(context.view, task, context.node_set, home.node.id)
        else:
            reservation = _in_place_if_no_room(context, home.reserve(task), home.id)
        if reservation:
            yield from _reserve(context, reservation, binding)
            return True
        if _will_have_capacity(context.view, task, home):
            return True
    if binding.node_id:
        cause = _awaits_data(context, task, binding, home, binding.awaited)
        yield from _set_pending_reason(context, task, (f"{binding.waiting} ({obstacle})", VOLUME), cause)
        return True
    if home is None or not sticky_id or home.is_ready or not task.spec.placement.sticky_volumes:
        return False
    placement = placement_of(context.view, task)
    wait_ns = placement.sticky_wait_ns if placement.HasField("sticky_wait_ns") else STICKY_WAIT_NS
    if not context.waits(task, timedelta_from_ns(wait_ns)):
        return False
    waiting = (
        f"waits for {context.view.hostname(sticky_id)}, which has its volume {', '.join(volume_names(task))} "
        f"({obstacle}); after {format_duration(wait_ns)} it starts elsewhere without its data"
    )
    cause = _awaits_data(context, task, binding, home, next(iter(volume_names(task)), ""))
    yield from _set_pending_reason(context, task, (waiting, VOLUME), cause)
    return True


def _awaits_data(
    context: _Pass, task: pb.Task, binding: Binding, home: NodeInfo | None, data: str
) -> pb.TaskCause:
    """Builds the cause for a task that waits for the node `home`, which has the volume or path `data`."""
    cause = pb.TaskCause(kind=pb.TASK_CAUSE_KIND_AWAITS_DATA, data=data)
    if home is not None and not binding.lacks_paths(home.node) and is_inactive_for(task, home):
        cause.inactive_node = context.view.hostname(home.node.id)
    return cause


def _will_have_capacity(view: Tables, task: pb.Task, home: NodeInfo) -> bool:
    """Whether only its slot's earlier tasks keep the task off the node `home`, and one of them is stopping.

    The scheduler runs again when the stopping task has ended.
    """
    slot = view.tasks.find("slot", slot_key(task))
    earlier = [
        other
        for other in slot
        if other.id != task.id and other.node_id == home.node.id and is_occupying(other)
    ]
    with home.without(earlier):
        return not all(map(is_desired_up, earlier)) and Pipeline(task).passes(home)


def _in_place(view: Tables, task: pb.Task, node_set: NodeSet, node_id: str = "") -> Reservation | None:
    """Reserves the predecessor's resources for the task, which then starts after that has stopped.

    Returns None without a predecessor, if the task is being moved or does not fit there, or if `node_id`
    or the task names another node.
    """
    old = predecessor_of(view, task)
    if old is None or task.moves_from or (node_id or task.node_id or old.node_id) != old.node_id:
        return None
    account = node_set.accounts.get(old.node_id)
    if account is None:
        return None
    with account.without([old]):
        return account.reserve(task, takes_place_of=old.id) if Pipeline(task).passes(account) else None


def _in_place_if_no_room(context: _Pass, chosen: Reservation, node_id: str = "") -> Reservation:
    """Returns a reservation to use instead of `chosen`: on the same node, unless that node lacks memory.

    In that case the task reuses the resources of the task that it replaces, if it can. With `node_id`, it
    does so only on that node.
    """
    task = chosen.task
    account = chosen.account
    if task.desired_state != pb.TASK_STATE_READY or not context.room.is_judged(task):
        return chosen
    account.release(chosen)
    in_place = (
        None if context.room.fits(task, account) else _in_place(context.view, task, context.node_set, node_id)
    )
    return in_place or account.reserve(task)


def _place(context: _Pass, group: list[pb.Task], filters: Sequence[Filter]) -> Iterator[Edit | None]:
    """Yields edits that assign each of the equivalent tasks to its best node, or store why none fits."""
    if not group:
        return
    accounts = context.node_set.accounts
    preassigned = group[0].node_id
    if preassigned and preassigned not in accounts:
        # The orchestrator stops the task when it learns that the node is gone.
        return
    first_binding = context.bindings.of(group[0])
    taken = {node_id for key in first_binding.keys for node_id in context.bindings.taken_nodes(key)}
    if preassigned:
        candidates = [accounts[preassigned]]
    else:
        candidates = [account for node_id, account in accounts.items() if node_id not in taken]
    unmounted = (
        {account.id for account in candidates if first_binding.lacks_paths(account.node)}
        if first_binding.shared_paths or first_binding.holders
        else set()
    )
    candidates = [account for account in candidates if account.id not in unmounted]
    excluded = taken | unmounted
    pipeline = Pipeline(group[0], filters)
    turns = yield from _turns(context, group[0])
    ranking = yield from _ranking(context, group, pipeline, turns)
    yield from ranking.add_nodes(candidates)
    replica_wait = None
    for task in group:
        binding = context.bindings.of(task)
        if binding.node_id or binding.problem:
            # An earlier task of this pass has just claimed the volume. The new claim triggers another pass.
            continue
        best = yield from ranking.best()
        while best is not None and (wait := context.wait_for_replica(task, best)):
            replica_wait = wait
            ranking.drop(best)
            best = yield from ranking.best()
        reservation = _in_place_for_spread(context, task, ranking, best, excluded) or _reservation_on(
            context, task, best, turns
        )
        if reservation is None and context.room.has_refused:
            context.plan.requeue_at(context.now + RECHECK)
        if reservation is not None and reservation.account.id in unmounted:
            reservation.account.release(reservation)
            reservation = None
        if reservation is not None:
            ranking.count(reservation.account)
            yield from _reserve(context, reservation, binding)
        elif replica_wait is not None:
            yield from _set_pending_reason(context, task, (replica_wait.message, VOLUME), replica_wait.cause)
        elif unmounted:
            hostnames = sorted(map(context.view.hostname, unmounted))
            who = hostnames[0] if len(hostnames) == 1 else "every other node"
            reason = first_binding.describe_lack([accounts[node_id].node for node_id in unmounted], who)
            yield from _set_pending_reason(context, task, (f"{pipeline.explain()[0]}; {reason}", VOLUME))
        elif taken and not candidates:
            yield from _set_pending_reason(
                context, task, ("no suitable node (each has the volume of another replica)", VOLUME)
            )
        else:
            yield from _leave_pending(context, task, pipeline.explain())


def _leave_pending(context: _Pass, task: pb.Task, explanation: tuple[str, str]) -> Iterator[Edit]:
    """Stores why no node passes the task's filters. Once that is stored, later passes may skip the task.

    They may not if data, measured memory or this pass's reservations have a part in it.
    """
    yield from _set_pending_reason(context, task, explanation)
    is_final = not (has_mounts(task) or context.room.has_refused or context.node_set.booked)
    if is_final and _is_explained(task, explanation, None):
        context.unplaceable[task.service_id].add(task.id)


def _ranking(
    context: _Pass, group: list[pb.Task], pipeline: Pipeline, turns: dict[str, int]
) -> Generator[None, None, Ranking]:
    """Returns an empty ranking for the equivalent tasks, which counts their service's other slots."""
    view, first = context.view, group[0]
    if first.node_id:
        return Ranking(first, pipeline, Spread([]), turns)
    node_ids = yield from slot_nodes(view.tasks.find("service", first.service_id), view.nodes.get)
    node_ids |= context.placed_slots.get(first.service_id, {})
    stopping: Counter[str] = Counter()
    for task in () if first.one_off else group:
        node_ids.pop(task.slot, None)
        if (old := predecessor_of(view, task)) is None:
            continue
        if seeks_another_node(task):
            node_ids[task.slot] = old.node_id
        elif task.takes_place_of and is_desired_up(old):
            stopping[old.node_id] += 1
    spread = Spread(spread_labels(first.spec))
    for number, node in enumerate(filter(None, map(view.nodes.get, node_ids.values())), start=1):
        spread.add(node)
        if number % TASKS_AT_A_TIME == 0:
            yield
    is_only_replica = len(group) == 1 and not node_ids
    failures = context.node_set.failures.of(view, first, context.now, is_only_replica=is_only_replica)
    return Ranking(first, pipeline, spread, turns, failures, context.room.ranking(first, stopping))


def _in_place_for_spread(
    context: _Pass, task: pb.Task, ranking: Ranking, best: NodeInfo | None, excluded: Container[str]
) -> Reservation | None:
    """Reserves the resources of a predecessor that stops first, if only they keep the task off its node.

    Returns None if the node `best` spreads the service better. Otherwise an update would take a replica out
    of a zone that has room for just one.
    """
    old = predecessor_of(context.view, task) if task.takes_place_of else None
    home = None if old is None or old.node_id in excluded else context.node_set.accounts.get(old.node_id)
    if home is None or best is None or home is best or Pipeline(task).passes(home):
        return None
    return _in_place(context.view, task, context.node_set) if ranking.spreads_as_well(home, best) else None


def _reservation_on(
    context: _Pass, task: pb.Task, best: NodeInfo | None, rejecting: Container[str]
) -> Reservation | None:
    """Reserves the best node for the task, or its predecessor's resources if that node is unlikely to do.

    `rejecting` has the ids of the nodes that have rejected similar tasks.
    """
    if best is None:
        return _in_place(context.view, task, context.node_set)
    reservation = best.reserve(task)
    if best.id in rejecting:
        return _in_place_instead(context, reservation, rejecting)
    if (predecessor_of(context.view, task) or task).node_id in rejecting:
        return reservation
    return _in_place_if_no_room(context, reservation)


def _turns(context: _Pass, task: pb.Task) -> Generator[None, None, dict[str, int]]:
    """Returns the nodes that have rejected tasks with the same requirements, each with its turn.

    These nodes are retried round-robin: the node that got a task least recently has the lowest turn.
    """
    if task.node_id or not any(
        account.has_rejected(task.service_id) for account in context.node_set.accounts.values()
    ):
        return {}
    rejections = Rejections(task.spec, task.endpoint.spec)
    turns: dict[str, int] = {}
    tasks = sorted(
        context.view.tasks_of(task.service_id),
        key=lambda other: (other.created_at.seconds, other.created_at.nanos),
    )
    for number, other in enumerate(tasks, start=1):
        rejections.add(other)
        turns[other.node_id] = number
        if number % TASKS_AT_A_TIME == 0:
            yield
    return {rejected.node_id: turns[rejected.node_id] for rejected in rejections}


def _in_place_instead(context: _Pass, chosen: Reservation, rejecting: Container[str]) -> Reservation:
    """Releases `chosen`, and returns a reservation that reuses the resources of the task's predecessor.

    Keeps and returns `chosen` if that is impossible, or if the predecessor's node is in `rejecting`, the ids
    of the nodes that have rejected similar tasks.
    """
    old = predecessor_of(context.view, chosen.task)
    in_place = (
        None
        if old is None or old.node_id in rejecting
        else _in_place(context.view, chosen.task, context.node_set)
    )
    if in_place is not None:
        chosen.account.release(chosen)
    return in_place or chosen


def _set_pending_reason(
    context: _Pass, task: pb.Task, explanation: tuple[str, str], cause: pb.TaskCause | None = None
) -> Iterator[Edit]:
    """Yields an edit that stores why the task is pending, unless the task's status says so already."""
    if not _is_explained(task, explanation, cause):
        yield _explain(task, explanation, cause, context.now)


def _is_explained(task: pb.Task, explanation: tuple[str, str], cause: pb.TaskCause | None) -> bool:
    """Whether the task's status already has this cause, and the explanation's message and pending reason."""
    status = task.status
    stored = status.cause if status.HasField("cause") else None
    return (status.err, status.pending_reason) == explanation and stored == cause


def _reserve(context: _Pass, reservation: Reservation, binding: Binding) -> Iterator[Edit]:
    """Records the reservation and its volumes' node for this pass, and yields an edit to assign the task.

    A second server on that node's data waits instead: on another node, it would start without the data.
    """
    node_id = reservation.account.node.id
    if context.writer_waits is not None:
        if wait := context.writer_waits.wait_of(reservation.task, reservation.account.node):
            reservation.account.release(reservation)
            yield from _set_pending_reason(context, reservation.task, (wait.message, VOLUME), wait.cause)
            return
        context.writer_waits.plan(reservation.task, node_id)
    context.node_set.booked.append(reservation)
    if not reservation.task.one_off:
        context.placed_slots.setdefault(reservation.task.service_id, {})[reservation.task.slot] = node_id
    context.bindings.plan(binding, node_id)
    stops_first = reservation.takes_place_of or has_to_stop_first(context.view, reservation.task, node_id)
    home_id = "" if binding.keys else previous_node(context.view, reservation.task)
    left_on = context.view.hostname(home_id) if home_id not in ("", node_id) else ""
    yield _assign(reservation, stops_first, binding.keys, left_on, context.now)


@edit
def _assign(
    tx: Transaction,
    reservation: Reservation,
    takes_place_of: str,
    volumes: list[VolumeKey],
    left_volumes_on: str,
    now: datetime,
) -> None:
    """Assigns the task to the reserved node and claims its volumes, unless the plan is outdated.

    The task also stores `takes_place_of`, the id of a task that has to stop first, and `left_volumes_on`, the
    hostname of another node where its slot's data stays behind. Either may be empty.
    """
    node = reservation.account.node
    task = tx.get(pb.Task, reservation.task.id)
    if task is None or task.status.state != pb.TASK_STATE_PENDING or not is_desired_up(task):
        return
    current = tx.get(pb.Node, node.id)
    if current is None or current.version != node.version:
        # The node has changed and may no longer fit. The change triggers another pass.
        return
    # A claim that was made since the plan counts too.
    if not claim_all(tx, sorted({*volumes, *claimed_keys(tx.view, task)}), node, task):
        return
    with tx.edit(task) as changed:
        changed.node_id = node.id
        changed.left_volumes_on = left_volumes_on
        changed.unnamed_volumes.extend(reservation.task.unnamed_volumes)
        changed.shared_paths.extend(path for path in written_paths(task) if is_shared(node, path))
        changed.takes_place_of = takes_place_of
        changed.assigned_generic_resources.extend(reservation.usage.generic)
        changed.status.state = pb.TASK_STATE_ASSIGNED
        changed.status.message = CONFIRMED_MESSAGE if reservation.task.node_id else ASSIGNED_MESSAGE
        changed.status.ClearField("err")
        changed.status.ClearField("pending_reason")
        changed.status.ClearField("cause")
        changed.status.timestamp.FromDatetime(now)


@edit
def _explain(
    tx: Transaction, planned: pb.Task, explanation: tuple[str, str], cause: pb.TaskCause | None, now: datetime
) -> None:
    """Stores in a pending task's status the cause, and the message and pending reason of `explanation`."""
    task = tx.get(pb.Task, planned.id)
    if task is None or task.status.state != pb.TASK_STATE_PENDING:
        return
    if _is_explained(task, explanation, cause):
        return
    with tx.edit(task) as changed:
        changed.status.err, changed.status.pending_reason = explanation
        set_cause(changed.status, cause)
        changed.status.timestamp.FromDatetime(now)
