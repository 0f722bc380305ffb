"""Connection draining: a task leaves the load balancers of all nodes before it is stopped.

A task drains from when the endpoint table gives it no new connections until every READY node has confirmed
that change. Nodes without a session count too: they either reconnect or become DOWN. A node that was sent the
change, but does not confirm within 10 s, is logged as slow, and tasks do not wait for it until it catches up.
"""

import asyncio
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

import structlog

from swarmlet.api import pb
from swarmlet.manager.dispatcher.session_registry import Sessions
from swarmlet.store.store import Store

NODE_SECONDS = 10.0
"""How long a node may take to confirm: normally milliseconds, up to 1.5 s while connections end."""
_POLLS = 10
"""How many times within NODE_SECONDS the leader checks which nodes have not confirmed yet."""

log = structlog.get_logger(__name__)


@dataclass(eq=False)
class _DrainBatch:
    """Tasks that have left the table together, and the nodes that may still send them connections."""

    revision: int
    tasks: set[str]
    nodes: dict[str, float | None] = field(default_factory=dict)
    """Maps each node to when a poll first found that it was sent the change; None until then."""


class DrainingTasks:
    """The tasks whose shutdown is withheld from their agents until they have left all balancers."""

    def __init__(self, store: Store, sessions: Sessions) -> None:
        self._store = store
        self._sessions = sessions
        self._tasks: set[str] = set()
        self._batches: list[_DrainBatch] = []
        self._looking: asyncio.TimerHandle | None = None
        self.slow_nodes: dict[str, int] = {}
        """Maps each slow node to the revision that it must confirm before tasks wait for it again."""

    def __contains__(self, task_id: str) -> bool:
        return task_id in self._tasks

    def begin(self, task_ids: Iterable[str], revision: int) -> None:
        """Begins to drain tasks that have left the table by `revision`. Notify the sessions of it first.

        Call it even if the tasks are not to stop yet, or their node is unreachable: a removed service's tasks
        stop a moment later, and a Down node may return while other nodes still send connections to it.
        """
        tasks = filter(None, map(self._store.view.tasks.get, task_ids))
        running_ids = {task.id for task in tasks if task.status.state == pb.TASK_STATE_RUNNING}
        if not running_ids:
            return
        for batch in self._batches:
            batch.tasks -= running_ids
        self._tasks |= running_ids
        self._batches.append(_DrainBatch(revision, running_ids, dict.fromkeys(self._unconfirmed(revision))))
        self._finish_confirmed()
        self._poll_later()

    def _unconfirmed(self, revision: int) -> Iterator[str]:
        """Yields the READY nodes that have not applied their part of the table's `revision`.

        Slow nodes are left out.
        """
        for node in self._store.view.nodes:
            if node.status.state == pb.NODE_STATE_READY and node.id not in self.slow_nodes:
                session = self._sessions.get(node.id)
                if session is None or session.confirmed_revision < revision:
                    yield node.id

    def confirmed(self, node_id: str, revision: int) -> None:
        """Records that the node sends no connections to tasks that had left the table by `revision`."""
        if self.slow_nodes.get(node_id, revision + 1) <= revision:
            del self.slow_nodes[node_id]
            log.info("the node has caught up", node=node_id)
        is_last = False
        for batch in self._batches:
            if batch.revision <= revision and node_id in batch.nodes:
                del batch.nodes[node_id]
                is_last = is_last or not batch.nodes
        if is_last:
            self._finish_confirmed()

    def connected(self, node_id: str) -> None:
        """Makes draining tasks wait for a newly connected node too: its table may be old."""
        if node_id not in self.slow_nodes:
            for batch in self._batches:
                batch.nodes.setdefault(node_id, None)

    def gone(self, node_id: str) -> None:
        """Stops waiting for a node that is DOWN or was removed."""
        self.slow_nodes.pop(node_id, None)
        for batch in self._batches:
            batch.nodes.pop(node_id, None)
        self._finish_confirmed()

    def clear(self) -> None:
        """Forgets all draining tasks and slow nodes, and cancels the next check for slow nodes."""
        for collection in (self._tasks, self._batches, self.slow_nodes):
            collection.clear()
        if self._looking is not None:
            self._looking.cancel()
            self._looking = None

    def _finish_confirmed(self) -> None:
        """Releases the tasks that wait for no more nodes, so that their agents may stop them."""
        finished_batches = [batch for batch in self._batches if not batch.nodes]
        self._batches = [batch for batch in self._batches if batch.nodes]
        for task_id in [task_id for batch in finished_batches for task_id in sorted(batch.tasks)]:
            self._tasks.discard(task_id)
            task = self._store.view.tasks.get(task_id)
            session = self._sessions.get(task.node_id) if task is not None else None
            if session is not None:
                session.tasks_changed([task_id])

    def _poll_later(self) -> None:
        """Schedules a check for nodes that are slow to confirm, if tasks drain and none is scheduled."""
        if self._batches and self._looking is None:
            loop = asyncio.get_running_loop()
            self._looking = loop.call_later(NODE_SECONDS / _POLLS, self._poll)

    def _poll(self) -> None:
        """Marks nodes as slow that have not confirmed a change NODE_SECONDS after it was sent."""
        self._looking = None
        now = asyncio.get_running_loop().time()
        for batch in self._batches:
            for node_id, reported_at in list(batch.nodes.items()):
                if reported_at is None:
                    session = self._sessions.get(node_id)
                    batch.nodes[node_id] = now if session is not None and session.is_sent else None
                elif now - reported_at >= NODE_SECONDS:
                    self._call_slow(node_id, batch.revision)
        self._finish_confirmed()
        self._poll_later()

    def _call_slow(self, node_id: str, revision: int) -> None:
        """Marks the node as slow: no task waits for it until it has confirmed `revision`."""
        # The node may send requests to stopped tasks. The log lets users find out why those requests failed.
        log.warning(
            "node has not confirmed a network change in time; tasks now stop without waiting for it",
            node=node_id,
            hostname=self._store.view.hostname(node_id),
            waited_seconds=NODE_SECONDS,
        )
        self.slow_nodes[node_id] = revision
        for batch in self._batches:
            batch.nodes.pop(node_id, None)
