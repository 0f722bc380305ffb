"""Moves tasks of replicated services to other nodes, if a user or the cluster's spec asks for it.

A task gets a successor in its slot, which takes over once it runs. If the two may not overlap, the task stops
once its successor is prepared. `balance` chooses the moves. First each service is spread. Then the nodes are
evened out, but only with the services in a user's request: such a move may briefly stop a sole replica.

The controller has one key, and a pass begins at most one move, so each move accounts for all earlier moves.
"""

from collections.abc import Generator, Iterable, Iterator, Sequence
from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.taskstate import awaits_ports, is_desired, is_desired_up, is_running, ready_since
from swarmlet.api.updatestate import PAUSED, UPDATING
from swarmlet.manager.orchestrator.budget import Budget, Missing, until
from swarmlet.manager.orchestrator.context import PlanContext
from swarmlet.manager.orchestrator.dependencies import runs_once
from swarmlet.manager.orchestrator.replacement import replace
from swarmlet.manager.orchestrator.tasks import is_over, mode_of, stop, time_of
from swarmlet.manager.reconcile import Edit, Key, ReconcilePlan, edit
from swarmlet.manager.scheduler.balance import Balance, Move, Replicas, is_arriving
from swarmlet.placement.failures import FAILURES_WINDOW
from swarmlet.placement.node_set import NodeSet
from swarmlet.placement.slot_nodes import slot_nodes
from swarmlet.rules.nodes.departure import takes_tasks
from swarmlet.rules.services.readiness import start_period_seconds
from swarmlet.rules.services.revision import is_held_back, is_unseen
from swarmlet.rules.tasks.slot_tasks import ended_by_itself
from swarmlet.store.clock_steps import ClockSteps
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.watch import ObjectChange

KEY = "rebalance"
POLL_INTERVAL = timedelta(minutes=1)
"""The interval between passes if automatic rebalancing is on."""
BUSY_POLL_INTERVAL = timedelta(seconds=1)
"""The interval between passes while moves are in progress or due."""
REQUESTS_GAP_MAX = timedelta(seconds=1)
"""A command sends one request for each service. Moves are chosen once no request has come for this long."""
PAUSE = timedelta(seconds=5)
"""The minimum time between two moves of one service."""
MOVES_MAX = 3
"""The maximum number of concurrent moves in the whole cluster."""
MOVE_TIME_MAX = timedelta(minutes=2)
"""A move is abandoned if its new task is not running after this time and its start period."""


class Rebalancer:
    name = "rebalancer"

    def __init__(self) -> None:
        self._node_set = NodeSet()

    def keys(self, change: ObjectChange) -> Iterable[Key]:
        """Returns the controller's only key if the change may call for a rebalancing pass; else nothing.

        Such changes are to the cluster, to a service with a rebalance request, to a task that a move created,
        or to a node that begins to accept tasks.
        """
        match change.current:
            case pb.Service() as service:
                return [KEY] if service.HasField("rebalance_asked") else []
            case pb.Task() as task:
                return [KEY] if task.moves_from else []
            case pb.Node() as node:
                took_tasks = isinstance(change.old, pb.Node) and takes_tasks(change.old)
                return [KEY] if takes_tasks(node) and not took_tasks else []
            case pb.Cluster():
                return [KEY]
        return []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        """Returns the controller's only key, which stands for one rebalancing pass."""
        return [KEY]

    def plan(self, view: Tables, key: Key, now: datetime) -> ReconcilePlan:
        """Plans one rebalancing pass over the requested services, or over all in automatic mode."""
        is_automatic = (view.cluster() or pb.Cluster()).spec.orchestration.rebalance
        plan = ReconcilePlan(requeue=now + POLL_INTERVAL if is_automatic else None)
        services = [
            service
            for service in view.services
            if (is_automatic or service.HasField("rebalance_asked")) and mode_of(service) == "replicated"
        ]
        if services:
            plan.gradual = _Pass(view, self._node_set, plan, now).run(services)
        return plan


class _Pass:
    def __init__(self, view: Tables, node_set: NodeSet, plan: ReconcilePlan, now: datetime) -> None:
        self._view = view
        self._node_set = node_set
        self._plan = plan
        self._now = now
        self._clock = ClockSteps(view)
        arriving = filter(is_arriving, view.tasks.find("moving", True))
        self._arriving = [task for task in arriving if self._age_of(task) <= _time_limit(task)]

    def _age_of(self, task: pb.Task) -> timedelta:
        """Returns the time since the task was created, corrected for clock steps."""
        return self._now - self._clock.time_of(task, task.created_at)

    def run(self, services: Sequence[pb.Service]) -> Iterator[Edit | None]:
        """Yields the edits that start at most one task's move, and None where planning may pause.

        Once no move is useful or in progress, the edits end the users' rebalance requests.
        """
        last_request = max(time_of(service.rebalance_asked) for service in services)
        if not is_over(last_request + REQUESTS_GAP_MAX, REQUESTS_GAP_MAX, self._now):
            self._plan.requeue_at(last_request + REQUESTS_GAP_MAX)
            return
        yield from self._node_set.refresh(self._view)
        self._book_arriving()
        candidates = []
        for service in services:
            tasks = self._view.tasks.find("service", service.id)
            replicas = Replicas(self._view, service, (yield from slot_nodes(tasks, self._view.nodes.get)))
            if (yield from self._takes_part(replicas)):
                candidates.append(replicas)
            yield None
        balance = Balance(self._view, self._node_set, candidates, self._now)
        requested = [replicas for replicas in candidates if replicas.is_requested]
        move = yield from self._next_move(balance, candidates)
        if move is not None and self._is_due(move.replicas) and len(self._arriving) < MOVES_MAX:
            yield _move(move.task, move.target.id, self._now)
        if move is not None or any(replicas.is_moving for replicas in requested):
            self._plan.requeue_at(self._now + BUSY_POLL_INTERVAL)
            return
        # End all requests together: until now, one service's move could have made another's move useful.
        for replicas in requested:
            yield _end(replicas.service, pb.RebalanceResult(reason=balance.why_stay(replicas)))

    def _book_arriving(self) -> None:
        """Reserves resources on each move's target node, if the move's new task is not assigned yet."""
        for task in filter(None, (self._view.tasks.get(arriving.id) for arriving in self._arriving)):
            if not task.node_id and (account := self._node_set.accounts.get(task.moves_to)):
                self._node_set.booked.append(account.reserve(task))

    def _next_move(
        self, balance: Balance, services: Sequence[Replicas]
    ) -> Generator[None, None, Move | None]:
        """Chooses the next move of a task to another node, without starting it; None if no move helps.

        Moves that spread a service come first, and among them those that may begin now. Then come moves that
        even out the nodes' task counts.
        """
        later = None
        for replicas in services:
            move = yield from balance.spreading_move(replicas)
            if move is not None and self._is_due(replicas):
                return move
            later = later or move
            yield None
        if later is not None:
            return later
        requested = [replicas for replicas in services if replicas.is_requested]
        # Prefer services with several replicas, which a move disrupts least.
        requested.sort(
            key=lambda replicas: (len(replicas.tasks) == 1, replicas.is_moving, replicas.service.spec.name)
        )
        return (yield from balance.evening_move(requested))

    def _takes_part(self, replicas: Replicas) -> Generator[Edit, None, bool]:
        """Whether tasks of the service may be moved in this pass. If not, stores why for the user."""
        service = replicas.service
        if runs_once(service) and not replicas.tasks:
            if replicas.is_requested:
                yield _end(service, pb.RebalanceResult())
            return False
        is_updated = service.update_status.state in (*UPDATING, *PAUSED) or is_held_back(service)
        failed = None if is_updated else self._failed_successor(replicas)
        if failed is not None:
            if is_desired_up(failed) and (is_arriving(failed) or _has_predecessor(self._view, failed)):
                yield stop(failed.id, self._now)
            if replicas.is_requested:
                reason = _describe_failure(self._view, failed)
                yield _end(service, pb.RebalanceResult(reason=reason, has_failed=True))
            return False
        awaited = " until its update has ended" if is_updated else self._awaited(replicas)
        if not awaited:
            return True
        self._plan.requeue_at(self._now + PAUSE)
        result = pb.RebalanceResult(reason=f"{service.spec.name} waits{awaited}, and is rebalanced then")
        if replicas.is_requested and service.rebalance_result != result:
            yield _note(service, result)
        return False

    def _failed_successor(self, replicas: Replicas) -> pb.Task | None:
        """Returns the new task of a move that has failed or timed out; None if there is none."""
        for task in replicas.successors:
            age = self._age_of(task)
            is_late = task.status.not_ready.is_overdue if awaits_ports(task) else age > _time_limit(task)
            if is_arriving(task) and is_late:
                return task
            # Automatic rebalancing retries a failed move after FAILURES_WINDOW.
            counts = replicas.is_of_request(task) if replicas.is_requested else age < FAILURES_WINDOW
            if counts and not is_desired(task) and _has_predecessor(self._view, task):
                return task
            if replicas.is_of_request(task) and task.takes_place_of and ended_by_itself(task):
                # The old task has already stopped for this successor. The slot is restarted as usual.
                return task
        return None

    def _awaited(self, replicas: Replicas) -> str:
        """Returns a text like " until all its replicas run" if a rebalance may wait long; else empty."""
        are_up = all(is_running(task) or is_arriving(task) for task in replicas.tasks)
        if not are_up or len(replicas.tasks) != replicas.service.spec.mode.replicated.replicas:
            return " until all its replicas run"
        # A running replica will soon count as available. During a move, a missing replica may be the replica
        # that is being moved.
        missing = self._beyond_budget(replicas.service)
        return until(
            replica for replica in missing if replica.is_stalled or not (replica.is_running or self._arriving)
        )

    def _beyond_budget(self, service: pb.Service) -> list[Missing]:
        """Returns the missing replicas if they exhaust the disruption budget, which would block a move."""
        budget = Budget(self._view, service, self._now)
        missing = budget.missing_besides([]) if budget.is_set else []
        return missing if len(missing) >= max(budget.limit, 1) else []

    def _is_due(self, replicas: Replicas) -> bool:
        """Whether a move of the service may begin now."""
        if replicas.is_moving or is_unseen(replicas.service) or self._beyond_budget(replicas.service):
            return False
        arrivals = (
            self._clock.time_of(task, ready_since(task)) for task in replicas.tasks if task.moves_from
        )
        return all(is_over(at + PAUSE, PAUSE, self._now) for at in arrivals)


def _time_limit(successor: pb.Task) -> timedelta:
    """Returns how long a move's new task may take from its creation until it runs."""
    return MOVE_TIME_MAX + timedelta(seconds=start_period_seconds(successor))


def _has_predecessor(view: Tables, successor: pb.Task) -> bool:
    """Whether the task that a move replaces by `successor` is still running."""
    old = view.tasks.get(successor.moves_from)
    return old is not None and is_running(old)


def _describe_failure(view: Tables, successor: pb.Task) -> str:
    """Returns the message that says why a move has failed. `successor` is the move's new task."""
    old = view.tasks.get(successor.moves_from) or pb.Task()
    minutes = _time_limit(successor).total_seconds() / 60
    cause = (
        successor.status.err
        or successor.status.not_ready.reason
        or (f"it did not run within {minutes:.3g} minutes" if is_arriving(successor) else "it has ended")
    )
    target = view.hostname(successor.node_id or successor.moves_to)
    stays = f", and stays on {view.hostname(old.node_id)}" if is_running(old) else ""
    return f"{successor.name} could not be moved to {target}{stays}: {cause}"


@edit
def _move(tx: Transaction, planned: pb.Task, node_id: str, now: datetime) -> None:
    """Starts a move to the node by creating the task's successor, unless slot or service are changing."""
    task = tx.get(pb.Task, planned.id)
    service = tx.get(pb.Service, planned.service_id)
    if task is None or service is None or not is_running(task) or service.update_status.state in UPDATING:
        return
    if not is_held_back(service):
        replace(PlanContext(tx.view, service, now), task, pb.REPLACEMENT_CAUSE_REBALANCE, moves_to=node_id)(
            tx
        )


@edit
def _note(tx: Transaction, planned: pb.Service, result: pb.RebalanceResult) -> None:
    """Stores `result` as the interim status of a rebalance request, unless it has ended or is superseded."""
    if (service := _still_requested(tx, planned)) is not None:
        with tx.edit(service) as changed:
            changed.rebalance_result.CopyFrom(result)


@edit
def _end(tx: Transaction, planned: pb.Service, result: pb.RebalanceResult) -> None:
    """Ends the user's rebalance request and stores its result, unless a newer request has come."""
    if (service := _still_requested(tx, planned)) is not None:
        with tx.edit(service) as changed:
            changed.ClearField("rebalance_asked")
            changed.rebalance_result.CopyFrom(result)


def _still_requested(tx: Transaction, planned: pb.Service) -> pb.Service | None:
    """Returns the stored service if it still has the same rebalance request as `planned`; else None."""
    service = tx.get(pb.Service, planned.id)
    if service is None or not service.HasField("rebalance_asked"):
        return None
    return service if service.rebalance_asked == planned.rebalance_asked else None
