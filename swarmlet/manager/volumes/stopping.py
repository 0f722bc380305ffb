"""Stops the tasks that use a volume, for a backup, a restore or a move, so that they can start again.

Each task gets its successor in the transaction that stops it. The successor waits for as long as the reason
for the stop is stored: the move in the volume's claim, or the service's `stopped_until`. So it starts under
any leader, also after a failure. Meanwhile the scheduler keeps its resources: see `scheduler.kept_room`.
"""

from collections.abc import Callable, Sequence
from datetime import datetime

from swarmlet.api import pb
from swarmlet.api.taskstate import is_desired_up
from swarmlet.manager.orchestrator.replacement import force_replace
from swarmlet.manager.reconcile import Edit
from swarmlet.rules.data.volumes import is_moving
from swarmlet.store.store import Store
from swarmlet.store.tables import Tables
from swarmlet.store.volumes import claims_of


async def stop_users(
    store: Store, users: Callable[[], Sequence[pb.Task]], now: Callable[[], datetime]
) -> None:
    """Replaces the tasks that `users` returns, whatever their restart policy, until it returns none."""
    with store.watching(lambda change: isinstance(change.current, (pb.Task, pb.Node, pb.Service))) as watcher:
        while tasks := users():
            await store.batch(_suspend(store.view, task, now()) for task in tasks if is_desired_up(task))
            await watcher.changed()


def _suspend(view: Tables, task: pb.Task, now: datetime) -> Edit:
    """Returns an edit that stops the task, and creates its successor unless it is a one-off task."""
    # A move's outcome decides the node. The target was checked for the service as it is now, and that
    # revision has loaded the dump. After a backup, the same program continues on the same node.
    is_moved = any(map(is_moving, claims_of(view, task)))
    cause = pb.REPLACEMENT_CAUSE_VOLUME_MOVE if is_moved else pb.REPLACEMENT_CAUSE_BACKUP
    return force_replace(view, task, now, cause)
