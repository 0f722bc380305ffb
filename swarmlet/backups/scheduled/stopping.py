"""Stops a service for its backup.

Each task is replaced by one on the same node, which the orchestrator keeps at READY while the service's
`stopped_until` lies ahead. So the service starts again by that time, whatever becomes of the backup.

A stop would replace the tasks that an update watches, and so hide their failure. So the backup waits for a
rolling update, and an update that begins during the stop waits for the backup, with its `pre_start` steps.
"""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta

from swarmlet.api import pb
from swarmlet.api.defaults import UPDATE_MONITOR_NS
from swarmlet.api.errors import FailedPrecondition
from swarmlet.api.taskstate import is_desired, is_desired_up, is_terminal
from swarmlet.backups.state import editing_status
from swarmlet.control.agents import TransientError
from swarmlet.manager.volumes.stopping import stop_users
from swarmlet.rules.nodes.departure import takes_tasks
from swarmlet.rules.rollouts.records import is_running
from swarmlet.rules.tasks.slot_tasks import reached_running_at
from swarmlet.store.store import Store, Transaction
from swarmlet.store.tables import Tables
from swarmlet.store.updates import is_update_due

MARGIN = timedelta(seconds=30)
"""Between the backup's deadline and the service's start: restic has to end first."""
UPDATE_WAIT = timedelta(minutes=30)
"""How long a backup waits for an update, beyond the update's monitor time."""


class UpdateInProgress(FailedPrecondition):
    """An update has begun since the backup did, so the backup has to return to the queue."""


def awaits_update(view: Tables, service_id: str, waiting_since: datetime, now: datetime) -> bool:
    """Whether the service's backup, whose turn came at that time, still waits for a rolling update.

    A paused or held update waits for a user, so no backup waits for it. One that is stuck delays only the
    backups at its beginning, and those that would stop a task in its monitor time.
    """
    service = view.services.get(service_id) or pb.Service()
    spec, status = service.spec, service.update_status
    is_due = is_running(service) and is_update_due(view, service)
    if is_due or status.state == pb.UPDATE_STATE_UPDATING:
        config = spec.update_config
    elif status.state == pb.UPDATE_STATE_ROLLBACK_STARTED:
        config = spec.rollback_config
    else:
        return False
    monitor_ns = config.monitor_ns if config.HasField("monitor_ns") else UPDATE_MONITOR_NS
    monitor = timedelta(microseconds=monitor_ns // 1_000)
    wait = UPDATE_WAIT + monitor
    ready_times = map(reached_running_at, filter(is_desired, view.tasks.find("service", service_id)))
    if any(now < ready_at + monitor for ready_at in ready_times if ready_at):
        # A task that has started just before the end of the usual wait needs its whole monitor time too.
        wait += monitor
        until = waiting_since + wait
    else:
        until = min(waiting_since, now if is_due else status.started_at.ToDatetime(UTC)) + wait
    # A time further ahead is from a leader whose clock was wrong.
    return spec.backup.stop and now < until <= now + wait


async def stop_service(
    store: Store, service_id: str, waiting_since: datetime, deadline: datetime, now: Callable[[], datetime]
) -> None:
    """Stops the service's tasks until the deadline, and waits for their end. Raises FailedPrecondition."""

    def mark_stopped(tx: Transaction) -> None:
        if awaits_update(tx.view, service_id, waiting_since, now()):
            raise UpdateInProgress("the service is being updated")
        for task in filter(is_desired, tx.view.tasks.find("one_off", service_id)):
            if task.one_off == pb.ONE_OFF_PRE_START:
                raise TransientError("a pre_start step of the service is running, and may write to its data")
        _check_nodes(tx.view, _active_tasks(tx.view, service_id))
        with editing_status(tx, service_id) as status:
            status.stopped_until.FromDatetime(deadline + MARGIN)

    await store.update(mark_stopped)
    await stop_users(store, lambda: _active_tasks(store.view, service_id), now)


def _active_tasks(view: Tables, service_id: str) -> list[pb.Task]:
    """The tasks that run, or may start without the orchestrator; not those of nodes that are down."""
    active = []
    for task in view.tasks.find("service", service_id):
        may_start = task.desired_state == pb.TASK_STATE_RUNNING
        has_started = task.status.state >= pb.TASK_STATE_STARTING
        is_lost = (view.nodes.get(task.node_id) or pb.Node()).status.state == pb.NODE_STATE_DOWN
        if (may_start or has_started) and not (is_terminal(task.status.state) or is_lost):
            active.append(task)
    return active


def _check_nodes(view: Tables, tasks: list[pb.Task]) -> None:
    """Raises FailedPrecondition if a task could not restart, because its node accepts no new tasks."""
    for task in tasks:
        node = view.nodes.get(task.node_id)
        if node is not None and is_desired_up(task) and not takes_tasks(node):
            raise FailedPrecondition(
                f"{view.hostname(node.id)} takes no new tasks, so the service could not start again after "
                "its stop: make the node active"
            )
