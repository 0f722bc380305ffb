"""The tasks that the progress display of Docker's client is shown, so that it waits as our commands do. Pure.

The display counts the up-to-date tasks in the state Running. It reports success once they have matched the
number of replicas for the monitor time, even if the update is not over. For a global service, it expects only
the nodes that it sees in the list. It knows nothing of readiness.
"""

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass

from swarmlet.api import pb
from swarmlet.api.modes import is_global
from swarmlet.api.taskstate import is_desired, is_running
from swarmlet.rules.nodes.global_nodes import exclusion_reason
from swarmlet.rules.rollouts.replicas import ROLLING, is_end_awaited, is_port_awaited, is_up_to_date
from swarmlet.rules.services.revision import Revision
from swarmlet.rules.tasks.slot_tasks import slot_of


@dataclass(frozen=True)
class DockerProgress:
    """The state of a non-job service as shown to the progress display of Docker's client."""

    service: pb.Service
    tasks: Sequence[pb.Task]
    has_stopping_tasks: bool

    @property
    def is_rolling(self) -> bool:
        return self.service.update_status.state in ROLLING

    @property
    def looks_converged(self) -> bool:
        """Whether Docker's progress display starts its success countdown when it sees these tasks."""
        mode = self.service.spec.mode
        running = {slot_of(task) for task in self.tasks if is_running(task)}
        if is_global(mode):
            return bool(running) and running >= {slot_of(task) for task in self.tasks if is_desired(task)}
        return len(running) >= mode.replicated.replicas

    @property
    def is_premature(self) -> bool:
        """Whether Docker's display would count down before the update is over or old tasks have ended."""
        return self.looks_converged and (self.is_rolling or self.has_stopping_tasks)

    def unconverged(self) -> DockerProgress:
        """Returns a copy in which no task runs yet, which ends the display's countdown."""
        tasks = [_in_state(task, pb.TASK_STATE_STARTING) if is_running(task) else task for task in self.tasks]
        return DockerProgress(self.service, tasks, self.has_stopping_tasks)


def docker_progress(
    service: pb.Service, tasks: Sequence[pb.Task], nodes: Mapping[str, pb.Node], wall_seconds: float
) -> DockerProgress:
    """Chooses, from all tasks of a service, what the display is shown.

    A task whose port is waited for appears as Starting, like one whose health check has yet to pass. A node
    that the update of a global service has yet to reach appears with a Pending task.
    """
    revision = Revision(service, nodes.get)
    shown_tasks, outdated = [], []
    for task in tasks:
        running_seconds = wall_seconds - task.running_since.ToMicroseconds() / 1e6
        if not is_up_to_date(service, revision, task):
            outdated.append(task)
        elif is_running(task) and is_port_awaited(service, task, running_seconds):
            shown_tasks.append(_in_state(task, pb.TASK_STATE_STARTING))
        else:
            shown_tasks.append(task)
    if is_global(service.spec.mode):
        eligible = {node.id for node in nodes.values() if not exclusion_reason(service.spec, node)}
        # The display would wait forever for a node that has only tasks of the past.
        shown_tasks = [task for task in shown_tasks if is_desired(task) or task.node_id in eligible]
        if service.update_status.state in ROLLING:
            unserved_node_ids = eligible - {task.node_id for task in shown_tasks if is_desired(task)}
            waiting = (task for task in outdated if task.node_id in unserved_node_ids and is_desired(task))
            shown_tasks += (_in_state(task, pb.TASK_STATE_PENDING) for task in waiting)
    return DockerProgress(
        service, shown_tasks, any(is_end_awaited(service, task, nodes.get) for task in tasks)
    )


def _in_state(task: pb.Task, state: pb.TaskState.ValueType) -> pb.Task:
    copy = deepcopy(task)
    copy.status.state = state
    return copy
