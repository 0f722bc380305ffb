"""What a command asks of a service, and what that means for a single task. Pure.

A command succeeds when each of its services has reached its `Goal`, changed or not:

1. its update is over, or is held at its canaries;
2. its tasks have served for the monitor time, or have completed;
3. the tasks that should stop have ended;
4. its published ports answer on every node.

`Convergence` decides the first three from events, and `cli.wait.services.ServiceWaiter` adds the last.
"""

from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import KW_ONLY, dataclass, replace

from swarmlet.api import pb
from swarmlet.api.defaults import monitor_ns_of
from swarmlet.api.modes import is_job
from swarmlet.api.taskstate import has_closed_port, is_occupying, is_to_run
from swarmlet.api.updatestate import PAUSED
from swarmlet.rules.services.revision import Revision, has_only_new_data, is_held_back

READY_SECONDS = 30.0
"""How long a task that belongs to no update may take to be ready. After that, the command only warns."""
ROLLING = (pb.UPDATE_STATE_UPDATING, pb.UPDATE_STATE_ROLLBACK_STARTED)

type Nodes = Callable[[], Mapping[str, pb.Node]]


@dataclass(frozen=True)
class Goal:
    """The state in which a command wants one service."""

    service: pb.Service
    """As the command left it. Older states that managers still report do not count, nor does a rollback."""
    _: KW_ONLY
    is_changed: bool = True
    """Whether the command has changed it, so that the cluster may be about to replace its tasks."""
    must_complete: bool = False
    """Whether others wait for its tasks to complete, even if it is not a job."""
    must_serve: bool = False
    """Whether it takes a route over from a server, so that an exit with 0 is a failure."""
    accepts_pause: bool = False
    """Whether the command, like `scale`, asks for no revision, so that an earlier failure is not its own."""
    has_rolled: bool = False
    """Whether its update had ended before the wait began."""
    is_undone_on_failure: bool = False
    """Whether the command itself rolls back, so that a user's rollback would restore the bad release."""

    def with_stored_spec(self, stored: pb.Service) -> Goal:
        """Returns the goal with the spec of `stored`, if that is the version that the command wrote.

        After a create, the command knows only the spec that it sent, without such things as network ids.
        """
        if stored.spec_version != self.service.spec_version:
            return self
        service = deepcopy(self.service)
        service.spec.CopyFrom(stored.spec)
        return replace(self, service=service)

    def accepts_stopped_update(self, service: pb.Service) -> bool:
        """Whether the service's update waits for a user, and the command can succeed nevertheless."""
        status = service.update_status
        if status.state not in PAUSED:
            return status.state == pb.UPDATE_STATE_HELD
        has_revision_to_run = service.gate.HasField("stable") or not is_held_back(service)
        return self.accepts_pause and status == self.service.update_status and has_revision_to_run

    def precedes(self, task: pb.Task) -> bool:
        """Whether the command has changed the service, and the task was written with that change or later."""
        return self.is_changed and task.version.index >= self.service.version.index

    def is_superseded(self, service: pb.Service) -> bool:
        """Whether a later change has replaced the release that the command asked for."""
        is_later = service.spec_version.index > self.service.spec_version.index
        if not is_later or not self.is_changed or self.accepts_pause:
            return False
        # A restart runs the same release.
        restarted = deepcopy(self.service.spec)
        restarted.task_template.force_update = service.spec.task_template.force_update
        return not has_only_new_data(restarted, service.spec)


def monitor_of(service: pb.Service) -> float:
    """How many seconds a new task must run to count as stable."""
    return monitor_ns_of(service.spec.update_config) / 1e9


def is_up_to_date(service: pb.Service, revision: Revision, task: pb.Task) -> bool:
    """Whether the task counts towards the service's current `revision`, or towards a job's current run."""
    if is_job(service.spec.mode):
        return task.job_iteration == service.job_status.job_iteration
    return task.spec_version == service.spec_version or not revision.is_outdated(task)


def is_port_awaited(service: pb.Service, task: pb.Task, running_seconds: float) -> bool:
    """Whether a command still waits for a running task to listen. An update has its own time limit."""
    is_rolling = service.update_status.state in ROLLING
    return has_closed_port(task) and (is_rolling or running_seconds < READY_SECONDS)


def is_end_awaited(service: pb.Service, task: pb.Task, nodes: Nodes) -> bool:
    """Whether the task should stop and has not ended, on a node that can report its end."""
    mode = service.spec.mode
    is_scaled_to_zero = mode.HasField("replicated") and not mode.replicated.replicas
    if not is_occupying(task) or (is_to_run(task.desired_state) and not is_scaled_to_zero):
        return False
    node = nodes().get(task.node_id)
    return node is not None and node.status.state != pb.NODE_STATE_DOWN
