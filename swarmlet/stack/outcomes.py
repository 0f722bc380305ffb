"""What has become of a stack's past deployments, by its services' revisions and tasks. Pure."""

from collections.abc import Iterator, Sequence

from swarmlet.api import pb
from swarmlet.api.taskstate import is_ready
from swarmlet.control.resources.revisions import number_before
from swarmlet.rules.tasks.slot_tasks import has_failed
from swarmlet.stack.history import Histories, PastDeployment, ServiceHistory
from swarmlet.stack.migrations import tasks_of

_BY_STATE = {
    pb.UPDATE_STATE_PAUSED: "failed",
    pb.UPDATE_STATE_UPDATING: "updating",
    pb.UPDATE_STATE_HELD: "held",
}
"""In the order of their precedence."""


def outcome_of(deployment: PastDeployment, histories: Histories, tasks: Sequence[pb.Task]) -> str:
    """Returns a text such as "deployed", "held" or "failed, partly rolled back"."""
    last = [(histories[name], revision) for name, revision in dict(deployment).items()]
    states = {_state_of(history, revision, tasks) for history, revision in last}
    words = [word for word in (*_BY_STATE.values(), "unfinished") if word in states][:1]
    undone = [revision not in history.deployments for history, revision in last]
    if any(undone):
        words = [*(word for word in words if word != "unfinished"), "rolled back"]
        words[-1] = words[-1] if all(undone) else "partly rolled back"
    return ", ".join(words) or "deployed"


def new_images(deployment: PastDeployment, histories: Histories) -> Iterator[pb.ServiceSpec]:
    """Yields the specs in which the deployment has given a service another image."""
    first_revisions = dict(reversed(deployment))
    for name, revision in sorted(dict(deployment).items()):
        number = number_before(first_revisions[name])
        specs = (earlier.spec for earlier in histories[name].revisions if earlier.number == number)
        before = next(specs, pb.ServiceSpec())
        if before.task_template.container_spec.image != revision.spec.task_template.container_spec.image:
            yield revision.spec


def _state_of(history: ServiceHistory, revision: pb.ServiceRevision, tasks: Sequence[pb.Task]) -> str:
    """Says how the revision's update stands or has ended; empty if it has succeeded."""
    successor = next((later for later in history.revisions if later.number > revision.number), None)
    if successor is None and (state := _BY_STATE.get(history.service.update_status.state)):
        return state
    if successor is not None and successor.is_rollback and successor.author.kind == "controller":
        return "failed"
    is_unfinished = successor is not None and successor.last_good_number
    if is_unfinished or revision.number == 1 or history.runs_once:
        # No update has left a verdict.
        own = tasks_of(history.service, revision.spec, tasks)
        has_worked = any(is_ready(task) or task.status.state == pb.TASK_STATE_COMPLETE for task in own)
        if any(map(has_failed, own)) and (is_unfinished or not has_worked):
            return "failed"
    return "unfinished" if is_unfinished else ""
