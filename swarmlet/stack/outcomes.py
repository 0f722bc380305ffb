"""What has become of a stack's past deployments, by its services' rollouts. Pure."""

from collections.abc import Iterator

from swarmlet.api import pb
from swarmlet.rules.rollouts.records import rollout_of_revision
from swarmlet.rules.rollouts.takeover import is_recorded
from swarmlet.stack.history import Histories, PastDeployment, ServiceHistory
from swarmlet.store.lineage import number_before

_BY_STATE = {
    pb.ROLLOUT_STATE_FAILED: "failed",
    pb.ROLLOUT_STATE_RUNNING: "updating",
    pb.ROLLOUT_STATE_HELD: "held",
    pb.ROLLOUT_STATE_SUPERSEDED: "unfinished",
}
"""In the order of their precedence."""


def outcome_of(deployment: PastDeployment, histories: Histories) -> str:
    """Returns a text such as "deployed", "held" or "failed, partly rolled back"."""
    last = [(histories[name], revision) for name, revision in dict(deployment).items()]
    states = {_state_of(history, revision) for history, revision in last}
    words = [word for word in (*_BY_STATE.values(), "unknown") if word in states][:1]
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


def _state_of(history: ServiceHistory, revision: pb.ServiceRevision) -> str:
    """Says how the revision's rollout stands or has ended; empty if it has succeeded."""
    if not is_recorded(history.service) and revision.number == history.revisions[-1].number:
        return "unknown"
    if (rollout := rollout_of_revision(history.service, revision.number)) is not None:
        return "failed" if rollout.reason else _BY_STATE.get(rollout.state, "")
    # Releases up to 0.12 have stored only what followed a revision.
    successor = next(
        (later for later in history.revisions if later.number > revision.number), pb.ServiceRevision()
    )
    if successor.is_rollback and successor.author.kind == "controller":
        return "failed"
    return "unfinished" if successor.last_good_number else ""
