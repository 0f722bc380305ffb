"""Evens out the tasks of replicated services over the nodes, if a user or the cluster's spec asks for it.

One task after the other gets a successor in its slot, which the scheduler places as any
other, and which takes over once it runs. A task is moved only if it helps: in the first
placement preference that tells the two nodes apart (else by node), the service must have at
least two tasks more on the old side. Nothing is moved while a service is updated or not all
of it runs. A replica whose hostname names its slot stops before its successor starts.

Keys are service ids, and "all" for the services of a cluster that is rebalanced automatically.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterable, Iterator
from datetime import datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired_up, is_running
from swarmlet.api.updatestate import PAUSED, UPDATING
from swarmlet.manager.orchestrator.budget import Budget
from swarmlet.manager.orchestrator.tasks import mode_of, new_task, stop, time_of
from swarmlet.manager.reconcile import Edit, Key, Plan, edit
from swarmlet.manager.scheduler.spread import Branch, spread_labels
from swarmlet.placement.filters import Pipeline
from swarmlet.placement.node_set import NodeSet
from swarmlet.rules.constraints import node_fact
from swarmlet.rules.departure import takes_tasks
from swarmlet.rules.identity import has_slot_hostname
from swarmlet.rules.revision import is_held_back, is_unseen
from swarmlet.store.store import Transaction
from swarmlet.store.tables import Tables, slot_key
from swarmlet.store.volumes import claimed_keys, data_storages, ignores_claims, unnamed_data
from swarmlet.store.watch import Change

ALL = "all"
POLL_INTERVAL = timedelta(minutes=1)
"""How often a cluster that is rebalanced automatically is looked through."""
PAUSE = timedelta(seconds=5)
"""Between two moves of one service."""
MOVES_MAX = 3
"""At a time, in the whole cluster."""
MOVE_TIME_MAX = timedelta(minutes=2)
"""After which a task that does not come to run elsewhere stays where it is."""
DIFFERENCE_MIN = 2


class Rebalancer:
    name = "rebalancer"

    def __init__(self) -> None:
        self._node_set = NodeSet()

    def keys(self, change: Change) -> Iterable[Key]:
        match change.current:
            case pb.Service() as service:
                return [service.id] if service.HasField("rebalance_asked") else []
            case pb.Task() as task:
                return [task.service_id] if task.moves_from else []
            case pb.Node() as node:
                took_tasks = isinstance(change.old, pb.Node) and takes_tasks(change.old)
                return [ALL] if takes_tasks(node) and not took_tasks else []
            case pb.Cluster():
                return [ALL]
        return []

    def all_keys(self, view: Tables) -> Iterable[Key]:
        return [ALL, *(service.id for service in view.services if service.HasField("rebalance_asked"))]

    def plan(self, view: Tables, key: Key, now: datetime) -> Plan:
        if key == ALL:
            if not _is_rebalanced(view):
                return Plan()
            return Plan(requeue=now + POLL_INTERVAL, others=[service.id for service in view.services])
        service = view.services.get(str(key))
        if service is None or not (service.HasField("rebalance_asked") or _is_rebalanced(view)):
            return Plan()
        if mode_of(service) != "replicated" or service.update_status.state in (*UPDATING, *PAUSED):
            return Plan()
        tasks = [task for task in view.tasks.find("service", service.id) if is_desired_up(task)]
        if not all(map(is_running, tasks)) or len(tasks) != service.spec.mode.replicated.replicas:
            moving = (task for task in tasks if task.moves_from and not is_running(task))
            overdue = [stop(t.id, now) for t in moving if now - time_of(t.created_at) > MOVE_TIME_MAX]
            return Plan([*overdue, _end(service)] if overdue else [], requeue=now + PAUSE)
        last_move = max((time_of(task.running_since) for task in tasks if task.moves_from), default=None)
        is_soon = last_move is not None and now - PAUSE < last_move <= now
        if is_soon or view.tasks.count("moving", True) >= MOVES_MAX:
            return Plan(requeue=now + PAUSE)
        budget = Budget(view, service, now)
        if budget.is_set and len(budget.missing_besides([])) >= max(budget.limit, 1):
            # The orchestrator would keep the old task, and the move would run out of time.
            return Plan(requeue=now + PAUSE)
        return Plan(gradual=self._move_one(view, service, tasks, now))

    def _move_one(
        self, view: Tables, service: pb.Service, tasks: list[pb.Task], now: datetime
    ) -> Iterator[Edit | None]:
        yield from self._node_set.refresh(view)
        # Its data would stay behind.
        placement = service.spec.task_template.placement
        stays = placement.sticky_volumes or any(
            claimed_keys(view, task)
            or (
                not ignores_claims(placement) and (data_storages(view, task.spec) or unnamed_data(view, task))
            )
            for task in tasks
        )
        task = None if stays else (yield from self._misplaced(service, tasks, now))
        if task is not None:
            yield _move(task, now)
        else:
            yield _end(service)

    def _misplaced(
        self, service: pb.Service, tasks: list[pb.Task], now: datetime
    ) -> Generator[None, None, pb.Task | None]:
        """The task that should move to another node, if there is one."""
        accounts = self._node_set.accounts
        tasks = [task for task in tasks if task.node_id in accounts]
        if not tasks:
            return None
        # The constraints that tasks were made with may have changed since, without an update of the tasks.
        successor = pb.Task()
        successor.CopyFrom(tasks[0])
        successor.spec.CopyFrom(service.spec.task_template)
        labels = spread_labels(successor)
        pipeline = Pipeline(successor)
        tree = Branch(successor, accounts.values(), labels, {})
        yield from tree.grow(pipeline, now)
        best = yield from tree.take(successor, pipeline)
        if best is None:
            return None
        best.account.release(best)

        def places(node: pb.Node) -> list[tuple[str, ...]]:
            """Returns the spread groups of the node, from the widest to the node itself."""
            facts = [node_fact(node, label) or "" for label in labels]
            return [tuple(facts[: depth + 1]) for depth in range(len(facts))] + [(*facts, node.id)]

        counts = Counter(place for task in tasks for place in places(accounts[task.node_id].node))
        target = places(best.account.node)

        def gain(task: pb.Task) -> int:
            for place, other in zip(places(accounts[task.node_id].node), target, strict=True):
                if place != other:
                    return counts[place] - counts[other]
            return 0

        def order(task: pb.Task) -> tuple[int, int, int]:
            return gain(task), counts[places(accounts[task.node_id].node)[-1]], task.slot

        task = max(tasks, key=order)
        return task if gain(task) >= DIFFERENCE_MIN else None


def _is_rebalanced(view: Tables) -> bool:
    cluster = view.cluster()
    return cluster is not None and cluster.spec.orchestration.rebalance


@edit
def _move(tx: Transaction, planned: pb.Task, now: datetime) -> None:
    task = tx.get(pb.Task, planned.id)
    service = tx.get(pb.Service, planned.service_id)
    if task is None or service is None or not is_running(task) or service.update_status.state in UPDATING:
        return
    if is_unseen(service) or is_held_back(service):
        return
    others = (other for other in tx.view.tasks.find("slot", slot_key(task)) if other.id != task.id)
    if tx.fills(slot_key(task)) or any(is_desired_up(other) for other in others):
        return
    successor = new_task(tx, service, slot=task.slot, has_to_wait=True, now=now)
    successor.moves_from = task.id
    successor.takes_place_of = task.id if has_slot_hostname(task.spec) else ""
    tx.create(successor)


@edit
def _end(tx: Transaction, planned: pb.Service) -> None:
    """Clears the user's request, which is met as far as it can be."""
    service = tx.get(pb.Service, planned.id)
    if service is None or not service.HasField("rebalance_asked"):
        return
    if service.rebalance_asked != planned.rebalance_asked:
        return
    with tx.edit(service) as changed:
        changed.ClearField("rebalance_asked")
