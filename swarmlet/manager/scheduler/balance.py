"""Chooses the task that a rebalance moves next, and says why others stay. Changes nothing.

A move helps if it spreads its service better. The spread is compared over the groups of each placement
preference in order, and then over the nodes. A move that leaves the spread unchanged helps if it *evens out*
the nodes: the source node has at least two tasks more than the target. Each move thus lowers one sum of
squared task counts without raising a sum of higher priority, so a rebalance always terminates.
"""

from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from itertools import takewhile
from typing import NamedTuple

from swarmlet.api import networks, pb
from swarmlet.api.taskstate import is_desired_up, is_starting
from swarmlet.placement.fit import model_task, why_unfit_now
from swarmlet.placement.node_set import NodeInfo, NodeSet
from swarmlet.placement.overlap import is_exclusive, why_stays
from swarmlet.rules.data.project_files import folder_names
from swarmlet.rules.data.storage import claimable_names, unnamed_storages
from swarmlet.rules.nodes.spread import DIFFERENCE_MIN, Spread, spread_labels
from swarmlet.store.created_paths import missed_path
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import data_storages, written_copies


class Replicas:
    """The tasks of a replicated service, as they are once its present moves have ended."""

    def __init__(self, view: Tables, service: pb.Service, node_ids: Mapping[int, str]) -> None:
        """Counts the service's replicas. `node_ids` maps slot numbers to nodes, as from `slot_nodes`."""
        self.service = service
        self.is_requested = service.HasField("rebalance_asked")
        self.successors = [task for task in view.tasks.find("service", service.id) if task.moves_from]
        """The tasks that moves have created, including ended tasks."""
        desired = [task for task in view.tasks.find("service", service.id) if is_desired_up(task)]
        replaced = {task.moves_from for task in desired}
        self.tasks = [task for task in desired if task.id not in replaced]
        self.is_moving = len(self.tasks) < len(desired) or any(
            is_arriving(task) or node_ids.get(task.slot, "") != _node_of(task) for task in self.tasks
        )
        """Whether a slot is changing its node: in a move, or because its former node is back."""
        # Use the current spec: the service's constraints may have changed without replacing its tasks.
        self.model = model_task(service, (1, ""), view.networks.get)
        nodes = filter(None, map(view.nodes.get, node_ids.values()))
        self.spread = Spread(spread_labels(self.model.spec), nodes)

    def is_of_request(self, task: pb.Task) -> bool:
        """Whether the task was created by a move of the user's current rebalance request."""
        is_later = task.created_at.ToNanoseconds() >= self.service.rebalance_asked.ToNanoseconds()
        return self.is_requested and bool(task.moves_from) and is_later


class Move(NamedTuple):
    replicas: Replicas
    task: pb.Task
    target: NodeInfo


class Balance:
    """Searches for moves in one pass. Each search yields where planning may pause, and returns its move."""

    def __init__(self, view: Tables, node_set: NodeSet, services: Sequence[Replicas], now: datetime) -> None:
        self._view = view
        self._accounts = accounts = node_set.accounts
        self._failures = node_set.failures
        self._now = now
        self._reasons: dict[str, str] = {}
        """By service: why none of its tasks is moved."""
        # `NodeInfo` counts a moving replica twice, so the tasks of `services` are counted from `Replicas`.
        counted_ids = {replicas.service.id for replicas in services}
        self._loads: Counter[str] = Counter()
        for replicas in services:
            self._loads.update(replicas.spread.on_node)
        for node_id, account in accounts.items():
            counts = account.tasks_by_service.items()
            self._loads[node_id] += sum(
                count for service_id, count in counts if service_id not in counted_ids
            )
        ready = (account for account in accounts.values() if account.is_ready)
        self._ready = sorted(ready, key=lambda account: (self._loads[account.id], account.tie_breaker))
        """The nodes that accept tasks, least loaded first."""

    def spreading_move(self, replicas: Replicas) -> Generator[None, None, Move | None]:
        """Returns the best move that spreads the service better."""
        # Even if nodes come and go meanwhile, a request moves no replica twice.
        tasks = [task for task in replicas.tasks if not replicas.is_of_request(task)]
        for move in self._spreading(replicas, tasks):
            if self._why_all_stay(replicas):
                return None
            if not self._why_not_there(move):
                return move
            yield None
        return None

    def evening_move(self, services: Sequence[Replicas]) -> Generator[None, None, Move | None]:
        """Returns a move that evens out the nodes, from the fullest one, and spreads its service no worse.

        Earlier services are preferred.
        """
        by_node: dict[str, list[tuple[Replicas, pb.Task]]] = {}
        for replicas in services:
            for task in replicas.tasks:
                by_node.setdefault(task.node_id, []).append((replicas, task))
            yield None
        for source in reversed(self._ready):
            for replicas, task in by_node.get(source.id, ()):
                moves: Iterable[Move] = (
                    () if self._why_bound(replicas, task) else self._evening(replicas, task)
                )
                for move in moves:
                    if min(self._gain(move)) >= 0 and not self._why_not_there(move):
                        return move
                    yield None
                yield None
        return None

    def why_stay(self, replicas: Replicas) -> str:
        """Returns a message on why a useful move of a service's task is not made; empty if no move helps."""
        move = next(self._spreading(replicas, replicas.tasks), None)
        if move is not None:
            reason = self._why_all_stay(replicas) or self._why_not_there(move)
            return self._stays(move, reason or "it has just been moved")
        on_ready = (
            task for task in replicas.tasks if (account := self._account_of(task)) and account.is_ready
        )
        fullest = max(on_ready, key=lambda task: self._loads[_node_of(task)], default=None)
        move = None if fullest is None else next(self._evening(replicas, fullest), None)
        if move is None:
            return ""
        reason = self._why_bound(replicas, move.task) or self._why_not_there(move)
        return self._stays(move, reason or "a move would spread its replicas less evenly")

    def _stays(self, move: Move, reason: str) -> str:
        """Formats the message that a service stays on its node, with the reason."""
        return f"{move.task.service_name} stays on {self._view.hostname(move.task.node_id)}: {reason}"

    def _spreading(self, replicas: Replicas, tasks: Iterable[pb.Task]) -> Iterator[Move]:
        """Yields the moves of these tasks that spread the service better, to the emptiest places first."""
        spread = replicas.spread
        if spread.count_max < DIFFERENCE_MIN:
            return

        def crowding(account: NodeInfo) -> tuple[int, ...]:
            return (*spread.crowding(account.node), self._loads[account.id])

        placed = [(account, task) for task in tasks if (account := self._account_of(task))]
        placed.sort(key=lambda pair: (crowding(pair[0]), pair[1].slot))
        # Of the nodes that are alike in all preferences, only the fullest matters.
        sources = {spread.places(account.node)[-1][:-1]: task for account, task in placed}
        for target in _rejecting_last(replicas, sorted(self._ready, key=crowding)) if sources else ():
            moves = [Move(replicas, task, target) for task in sources.values()]
            best = max(moves, key=self._gain)
            deciding_gain = next(filter(None, self._gain(best)), 0)
            if deciding_gain > 0:
                yield best

    def _evening(self, replicas: Replicas, task: pb.Task) -> Iterator[Move]:
        """Yields the task's possible moves to ready nodes with at least DIFFERENCE_MIN fewer tasks.

        The effect on the service's spread is not checked.
        """
        load_max = self._loads[_node_of(task)] - DIFFERENCE_MIN
        targets = takewhile(lambda target: self._loads[target.id] <= load_max, self._ready)
        return (Move(replicas, task, target) for target in _rejecting_last(replicas, targets))

    def _gain(self, move: Move) -> tuple[int, ...]:
        """Returns how much better the service is spread after the move: see `Spread.gain`."""
        return move.replicas.spread.gain(self._accounts[_node_of(move.task)].node, move.target.node)

    def _account_of(self, task: pb.Task) -> NodeInfo | None:
        """Returns the `NodeInfo` of the task's node, or else of its move's target; None if unknown."""
        return self._accounts.get(_node_of(task))

    def _why_not_there(self, move: Move) -> str:
        """Returns why the scheduler would refuse or avoid the move's target node; empty if it would not."""
        target = move.target
        hostname = self._view.hostname(target.id)
        if reason := why_unfit_now(target, move.replicas.model):
            return reason
        if path := missed_path(self._view, move.task, target.node):
            return f"{hostname} has no files at {path}"
        if target.is_nearly_full:
            return f"the disk of {hostname} is nearly full"
        if target.is_unreachable:
            return f"other nodes cannot reach {hostname}"
        model, is_only_replica = move.replicas.model, len(move.replicas.tasks) == 1
        failures = self._failures.of(self._view, model, self._now, is_only_replica=is_only_replica)
        if target.id in failures.blamed:
            return f"it keeps failing on {hostname}"
        return ""

    def _why_all_stay(self, replicas: Replicas) -> str:
        """Returns why no task of the service may be moved; empty if tasks may be. Cached for the pass."""
        if replicas.service.id not in self._reasons:
            reasons = (why_stays(self._view, replicas.service.spec, task) for task in replicas.tasks)
            self._reasons[replicas.service.id] = next(filter(None, reasons), "")
        return self._reasons[replicas.service.id]

    def _why_bound(self, replicas: Replicas, task: pb.Task) -> str:
        """Says why the task is not moved only to even out the nodes; empty if it may be.

        The rules are stricter than for spreading: nothing shows that the service works on another node, and
        there may be no other replica to serve requests during the move.
        """
        view = self._view
        folders = folder_names(task.spec.container_spec)
        if reason := why_stays(view, replicas.service.spec, task):
            return reason
        if data_storages(view, task.spec):
            return "its data is there"
        for name in claimable_names(task):
            if name not in folders or written_copies(view, name):
                return f"it mounts that node's {name}"
        if unnamed := unnamed_storages(task):
            return f"it has an anonymous volume at {unnamed[0].target}"
        if is_exclusive(task):
            return "it has a device or a volume to itself"
        if _has_address_of_node(task):
            return "its clients reach it at that node"
        return "it has just been moved" if replicas.is_of_request(task) else ""


def is_arriving(task: pb.Task) -> bool:
    """Whether the task was created by a rebalance, is still desired, and has not been ready yet."""
    return bool(task.moves_from) and is_desired_up(task) and is_starting(task)


def _rejecting_last(replicas: Replicas, targets: Iterable[NodeInfo]) -> list[NodeInfo]:
    """Sorts last the target nodes that have rejected the service, since they are often the emptiest."""
    return sorted(targets, key=lambda target: target.has_rejected(replicas.service.id))


def _node_of(task: pb.Task) -> str:
    """Returns the id of the task's node, or else of the node that a rebalance has chosen for it."""
    return task.node_id or task.moves_to


def _has_address_of_node(task: pb.Task) -> bool:
    """Whether the task has a port in host mode, or is on a network of its node."""
    has_host_port = any(port.publish_mode == pb.PUBLISH_MODE_HOST for port in task.endpoint.ports)
    return has_host_port or any(
        networks.is_node_local(attachment.network) for attachment in task.networks_attachments
    )
