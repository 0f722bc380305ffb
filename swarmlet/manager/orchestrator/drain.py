"""Paces the drain of a node and the shutdown of its host: decides when each running task leaves.

This controller only writes `Task.drain`. Until a task has its turn, the orchestrators treat it like a task on
a paused node. Then `slot` gives it a successor, and hands over as in a rebalance. A task that
must stop first needs a second permission: successors that wait for one image all become prepared at once.

Dependents leave before their dependencies, and global tasks last, like Nomad's system jobs. Everything is
read from the tasks, so a new leader continues the drain.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from functools import partial
from typing import NamedTuple

from google.protobuf.timestamp_pb2 import Timestamp

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired, is_occupying, is_ready, is_running
from swarmlet.manager.orchestrator.dependencies import all_needed_by
from swarmlet.manager.orchestrator.slot import LEAVE_WAIT_MAX
from swarmlet.manager.orchestrator.tasks import awaits_turn, has_elapsed, is_drained
from swarmlet.manager.reconcile import Key, ReconcilePlan, edit, patch
from swarmlet.rules.nodes.departure import EVACUATE_SECONDS, is_shutting_down, takes_tasks
from swarmlet.rules.tasks.slot_tasks import Phase, awaited_phase, grace_of, is_awaited, slot_order
from swarmlet.rules.tasks.waits import is_stopping, waits_for_busy_node
from swarmlet.store.clock_steps import ClockSteps
from swarmlet.store.store import Transaction
from swarmlet.store.tables import SlotKey, Tables, slot_key
from swarmlet.store.watch import ObjectChange

KEY = "drains"
MOVES_MIN, MOVES_MAX = 2, 12
"""The limits of how many tasks leave a node at a time.

Of those that must stop first, a node takes over as many as it has processors, but at least MOVES_MIN.
"""
STEP_TIME_MAX = timedelta(seconds=7)
"""How long a step of a move counts towards the limit without a report. Nodes explain a wait after 5 s."""
STOP_TIME_MAX = timedelta(seconds=1)
"""How long a stop counts. After that, the node only waits for the program to end."""
BUSY_NODE_TIME_MAX = timedelta(seconds=30)
"""How long a step counts if its node is busy, which further moves would only slow down."""
MOVE_TIME = timedelta(seconds=5)
"""The time per move with which a shutdown calculates how many tasks must leave at a time."""
STOP_MARGIN = timedelta(seconds=15)
"""The time that a shutdown leaves besides a task's grace period, for open requests and the successor."""
PREPARE_MARGIN = timedelta(seconds=15)
"""In a shutdown, a replica gets its successor at least this long before it has to stop."""


class Drainer:
    """Controller of drains. Keys are KEY (a pass over all drained nodes) and ("node", id) for one node."""

    name = "drainer"

    def __init__(self) -> None:
        self._watched: set[str] = set()
        """The ids of the services that the drains in progress concern."""

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        """Returns a node's key if its drain may have begun or ended, and KEY if a drain may continue."""
        match change.current:
            case pb.Node() as node if change.differs(_drain_inputs):
                return [("node", node.id)]
            case pb.Task() as task if task.service_id in self._watched:
                return [KEY]
        return []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        """Returns the keys of all nodes."""
        return [("node", node.id) for node in view.nodes]

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        """Plans the next steps of all drains. A node's key first takes back the turns of a cancelled one."""
        plan = ReconcilePlan()
        match key:
            case ("node", str(node_id)):
                is_cancelled = partial(_is_cancelled, view)
                cancelled = filter(is_cancelled, view.tasks.find("node", node_id))
                plan.edits += (patch(task, is_cancelled, drain=None) for task in cancelled)
                if self._watched or _is_draining(view.nodes.get(node_id) or pb.Node()):
                    plan.others.append(KEY)
            case _:
                plan.gradual = self._plan_all(view, plan, now)
        return plan

    def _plan_all(self, view: Tables, plan: ReconcilePlan, now: datetime) -> Iterator[None]:
        stopping: set[str] = set()
        watched: set[str] = set()
        drains: list[_NodeDrain] = []
        for node in filter(_is_draining, view.nodes):
            tasks = view.tasks.find("node", node.id)
            tasks = [task for task in tasks if not task.one_off and is_drained(node, task.endpoint.spec)]
            if any(map(is_occupying, tasks)):
                services = {task.service_id for task in tasks}
                watched |= services
                # The tasks may change while this pass pauses.
                self._watched |= services
                drains.append(_NodeDrain(view, node, plan, now, stopping))
                yield from drains[-1].read(tasks)
            yield
        needed = {service_id for drain in drains for service_id in drain.needed_by_moves()}
        pace = _pace(view) if drains else 0
        for drain in drains:
            yield from drain.run(needed, pace)
        self._watched = watched


class _Move(NamedTuple):
    old: pb.Task
    new: pb.Task | None
    """The successor, until it has been ready."""


class _NodeDrain:
    """One planning pass over the tasks of a node that is being drained."""

    def __init__(
        self, view: Tables, node: pb.Node, plan: ReconcilePlan, now: datetime, stopping: set[str]
    ) -> None:
        """`stopping` collects the ids of the tasks, on all nodes, that the plan allows to stop."""
        self._view = view
        self._node = node
        self._plan = plan
        self._now = now
        self._stamp = Timestamp()
        self._stamp.FromDatetime(now)
        self._stopping = stopping
        self._clock = ClockSteps(view)
        self._needs: dict[str, set[str]] = {}
        """By service id: the ids of its direct and indirect dependencies."""
        self._tasks: list[pb.Task] = []
        self._moves: dict[SlotKey, _Move] = {}
        self._has_backlog = False
        """Whether a prepared successor waits for the other handovers to its node."""

    def read(self, tasks: list[pb.Task]) -> Iterator[None]:
        """Finds the node's moves in progress. `tasks` includes those that have ended."""
        self._tasks = tasks
        for task in sorted(tasks, key=slot_order):
            if is_shutting_down(self._node) and is_running(task) and not task.drain.HasField("shutdown_at"):
                self._mark(task, pb.TaskDrain(shutdown_at=self._stamp))
            if task.service_id not in self._needs:
                service = self._view.services.get(task.service_id) or pb.Service()
                self._needs[task.service_id] = {other.id for other in all_needed_by(self._view, service)}
            if task.slot and task.drain.HasField("turn_at"):
                others = self._view.tasks.find("slot", slot_key(task))
                self._moves[slot_key(task)] = _Move(task, next(filter(is_awaited, others), None))
            yield

    def needed_by_moves(self) -> Iterator[str]:
        """Yields the ids of the services that successors need until they are ready."""
        for move in self._moves.values():
            if self._needs[move.old.service_id] and self._is_yet_to_be_ready(move):
                yield from self._needs[move.old.service_id]

    def run(self, needed: set[str], pace: int) -> Iterator[None]:
        """Plans which tasks leave or stop now, `pace` at a time. Services with an id in `needed` stay."""
        tasks, moves = self._tasks, list(self._moves.values())
        waiting = list(filter(awaits_turn, tasks))
        replicas = [task for task in waiting if task.slot]
        running_replicas = [task for task in tasks if task.slot and is_running(task)]
        pace_min = max(MOVES_MIN, self._shutdown_pace(running_replicas))
        limit = max(pace, pace_min)
        yield from self._allow_stops(moves, limit, pace_min)
        self._give_turns(replicas, moves, 0 if self._has_backlog else limit, set(needed))
        has_others = any(is_occupying(task) for task in tasks if task.slot or task.HasField("job_iteration"))
        for task in waiting:
            if not task.slot and (not has_others or self._is_urgent(task)):
                self._mark(task, pb.TaskDrain(turn_at=self._stamp))

    def _allow_stops(self, moves: list[_Move], limit: int, pace_min: int) -> Iterator[None]:
        """Lets tasks stop whose successors are prepared, and wait for that.

        A service is down while its successor waits in a node's queue of starts. So each node takes over only
        as many tasks at a time as it has processors, or `pace_min`.
        """
        handovers = [move for move in moves if move.old.drain.may_stop and self._is_busy(move)]
        places = limit - len(handovers)
        starts_by_node = Counter(new.node_id for _, new in handovers if new is not None)
        for old, new in moves:
            if new is None or not new.takes_place_of or old.drain.may_stop or not is_running(old):
                continue
            is_prepared = new.status.state == pb.TASK_STATE_READY and not new.awaited_service
            target = self._view.nodes.get(new.node_id) or pb.Node()
            is_target_busy = starts_by_node[new.node_id] >= max(pace_min, _processors(target))
            self._has_backlog |= is_prepared and is_target_busy
            has_place = places > 0 and not is_target_busy
            if self._is_urgent(old) or (is_prepared and has_place and not self._serves_alone(old)):
                places -= 1
                starts_by_node[new.node_id] += 1
                self._stopping.add(old.id)
                self._mark(old, pb.TaskDrain(may_stop=True))
            yield

    def _give_turns(self, waiting: list[pb.Task], moves: list[_Move], limit: int, needed: set[str]) -> None:
        """Lets more tasks start leaving the drained node, within `limit` and in dependency order."""
        places = limit - sum(move.old.id in self._stopping or self._is_busy(move) for move in moves)
        # A service has more dependencies than each of these has, so it sorts before them.
        for task in sorted(
            waiting, key=lambda task: (-len(self._needs[task.service_id]), task.slot, task.name)
        ):
            if self._is_urgent(task, PREPARE_MARGIN) or (places > 0 and task.service_id not in needed):
                places -= 1
                self._mark(task, pb.TaskDrain(turn_at=self._stamp))
            needed |= self._needs[task.service_id]

    def _is_busy(self, move: _Move) -> bool:
        """Whether the move counts towards the limit: a node is working on it."""
        old, new = move
        if new is None and not is_running(old):
            return False
        if new is not None and (_is_blocked(new) or new.status.state == pb.TASK_STATE_RUNNING):
            return False
        if new is not None and new.desired_state != pb.TASK_STATE_READY:
            return self._is_in_step(new, since=new)
        slot = self._view.tasks.find("slot", slot_key(old))
        if any(task.id != old.id and is_running(task) for task in slot):
            return False
        # Its turn, the permission to stop, the stop and its end each change the old task.
        return self._is_in_step(new if new is not None and is_running(old) else old, since=old)

    def _is_in_step(self, task: pb.Task, since: pb.Task) -> bool:
        """Whether the task's step, which began with the last change of `since`, still counts.

        It does not once its node reports that it waits for something else, such as a pull or a slow program.
        """
        began = self._clock.time_of(since, since.updated_at)
        if waits_for_busy_node(task):
            return self._lasts(began, BUSY_NODE_TIME_MAX)
        longest = STOP_TIME_MAX if is_stopping(task) else STEP_TIME_MAX
        return not task.status.wait_reason and self._lasts(began, longest)

    def _is_yet_to_be_ready(self, move: _Move) -> bool:
        """Whether the moved task's successor is still starting, and so needs its dependencies."""
        if move.new is None:
            return self._is_busy(move)
        turn_at = self._clock.time_of(move.old, move.old.drain.turn_at)
        is_restart = move.new.HasField("start_after")
        return not (_is_blocked(move.new) or is_restart) and self._lasts(turn_at, LEAVE_WAIT_MAX)

    def _serves_alone(self, old: pb.Task) -> bool:
        """Whether the task is its service's last ready replica, while another is being replaced."""
        is_other_coming = False
        for task in self._view.tasks.find("service", old.service_id):
            if task.slot == old.slot or not is_desired(task):
                continue
            if is_ready(task) and not task.drain.may_stop and task.id not in self._stopping:
                return False
            is_other_coming |= is_awaited(task) and bool(task.takes_place_of) and not _is_blocked(task)
        return is_other_coming and is_ready(old)

    def _shutdown_pace(self, replicas: list[pb.Task]) -> int:
        """Returns how many tasks must move at a time to meet the deadline of a shutdown; 0 without one."""
        last = max(filter(None, map(self._deadline, replicas)), default=None)
        if last is None:
            return 0
        rounds = max((last - PREPARE_MARGIN - self._now) / MOVE_TIME, 1)
        return math.ceil(len(replicas) / rounds)

    def _deadline(self, task: pb.Task) -> datetime | None:
        """Returns when the task must be told to stop, to end before its host does; None in a mere drain."""
        if not is_shutting_down(self._node) or not task.drain.HasField("shutdown_at"):
            return None
        began = self._clock.time_of(task, task.drain.shutdown_at)
        return began + timedelta(seconds=EVACUATE_SECONDS - grace_of(task)) - STOP_MARGIN

    def _is_urgent(self, task: pb.Task, margin: timedelta = timedelta(0)) -> bool:
        """Whether at most `margin` is left until the task's deadline."""
        deadline = self._deadline(task)
        longest = timedelta(seconds=EVACUATE_SECONDS)
        return deadline is not None and not self._lasts(deadline - margin - longest, longest)

    def _lasts(self, began: datetime, duration: timedelta) -> bool:
        """Whether `duration` has not yet elapsed since `began`. If so, requeues the plan for its end."""
        return not has_elapsed(began, duration, self._now, self._plan)

    def _mark(self, task: pb.Task, drain: pb.TaskDrain) -> None:
        self._plan.edits.append(_merge(task.id, drain))


def _pace(view: Tables) -> int:
    """Returns how many tasks may leave a node at a time: one for each available processor but one.

    A move keeps a processor busy. With none to spare, each moved service is down for longer.
    """
    processors = sum(map(_processors, filter(takes_tasks, view.nodes)))
    return max(MOVES_MIN, min(processors - 1, MOVES_MAX))


def _processors(node: pb.Node) -> int:
    return node.description.resources.nano_cpus // 10**9


def _drain_inputs(node: pb.Node) -> object:
    return _is_draining(node), is_shutting_down(node)


def _is_draining(node: pb.Node) -> bool:
    """Whether the node is drained or shuts down. A Down node's tasks are all replaced at once."""
    return node.status.state != pb.NODE_STATE_DOWN and is_drained(node, pb.EndpointSpec())


def _is_blocked(new: pb.Task) -> bool:
    return awaited_phase(new) is Phase.BLOCKED


def _has_to_leave(view: Tables, task: pb.Task) -> bool:
    return is_drained(view.nodes.get(task.node_id) or pb.Node(), task.endpoint.spec)


def _is_cancelled(view: Tables, task: pb.Task) -> bool:
    """Whether the task has the marks of a drain that has ended, and runs or may return with its node."""
    return task.HasField("drain") and (is_running(task) or task.may_return) and not _has_to_leave(view, task)


@edit
def _merge(tx: Transaction, task_id: str, drain: pb.TaskDrain) -> None:
    """Merges `drain` into the task's drain state, if the task still runs and has to leave its node."""
    task = tx.get(pb.Task, task_id)
    if task is not None and is_running(task) and _has_to_leave(tx.view, task):
        with tx.edit(task) as changed:
            changed.drain.MergeFrom(drain)
